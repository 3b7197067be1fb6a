//! The span of a handler's call.

use outbox_core::{Envelope, ErrorKind};
use outbox_pg::EventTrace;
use tracing::Span;
use tracing::field::Empty;

/// Users' log filters may name this.
const TARGET: &str = "outbox_consumer::dispatcher";

/// Creates the span of one call. Without trace propagation it is a root, because the relay's span never ends.
pub(crate) fn of_call(consumer: &str, event: &Envelope) -> Span {
    macro_rules! handle_span {
        ($($start:tt)*) => {
            tracing::info_span!(
                $($start)*,
                consumer,
                event_id = %event.event_id,
                event_type = event.event_type.as_str(),
                attempt = event.attempt,
                traceparent = event.header("traceparent"),
                otel.kind = EventTrace::IS_ENABLED.then_some("consumer"),
                otel.status_code = Empty,
                error.kind = Empty,
            )
        };
    }
    if EventTrace::IS_ENABLED {
        handle_span!(target: TARGET, "handle")
    } else {
        handle_span!(target: TARGET, parent: None, "handle")
    }
}

pub(crate) fn record_failure(span: &Span, kind: ErrorKind) {
    span.record("otel.status_code", "error").record("error.kind", kind.as_str());
}
