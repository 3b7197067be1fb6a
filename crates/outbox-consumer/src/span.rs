//! The span of a handler's call.
//!
//! A batch handler's slice with several traces starts a new trace that links to them. Events that the handler writes
//! continue the new trace.

use outbox_core::{Envelope, ErrorKind};
use outbox_pg::unstable::EventTrace;
use tracing::Span;
use tracing::field::Empty;

/// Users' log filters may name this.
const TARGET: &str = "outbox_consumer::dispatcher";

/// Creates a span with these fields. Without trace propagation it is a root, because the relay's span never ends.
macro_rules! handle_span {
    ($($fields:tt)*) => {
        if EventTrace::IS_ENABLED {
            tracing::info_span!(
                target: TARGET, "handle", $($fields)*,
                otel.kind = "consumer", otel.status_code = Empty, error.kind = Empty
            )
        } else {
            tracing::info_span!(
                target: TARGET, parent: None, "handle", $($fields)*, otel.status_code = Empty, error.kind = Empty
            )
        }
    };
}

/// Creates the span of a call for one event, in that event's trace.
pub(crate) fn of_event(consumer: &str, event: &Envelope) -> (EventTrace, Span) {
    let trace = EventTrace::of(event);
    let span = trace.in_scope(|| {
        handle_span!(
            consumer,
            event_id = %event.event_id,
            event_type = event.event_type.as_str(),
            attempt = event.attempt,
            traceparent = event.header("traceparent")
        )
    });
    (trace, span)
}

/// Creates the span of a call for several events. It continues their trace if they have the same one, and otherwise
/// starts a trace that is linked with a span in each event's trace.
pub(crate) fn of_slice(consumer: &str, events: &[Envelope]) -> (EventTrace, Span) {
    let traceparent = shared_header(events, "traceparent");
    let trace = if traceparent.is_some() { EventTrace::of(&events[0]) } else { EventTrace::default() };

    let slice = trace.in_scope(|| {
        handle_span!(consumer, events = events.len(), event_type = events[0].event_type.as_str(), traceparent)
    });

    if traceparent.is_none() {
        for event in events.iter().filter(|event| event.header("traceparent").is_some()) {
            let (_, own) = of_event(consumer, event);
            slice.follows_from(&own);
            // Exporters limit the links of one span, usually to 128.
            own.follows_from(&slice);
        }
    }
    (trace, slice)
}

/// Returns a header's value if every event has the same.
pub(crate) fn shared_header<'a>(events: &'a [Envelope], name: &str) -> Option<&'a str> {
    let (first, others) = events.split_first()?;
    let value = first.header(name)?;

    let is_shared = others.iter().all(|other| other.header(name) == Some(value));
    if is_shared { Some(value) } else { None }
}

pub(crate) fn record_failure(span: &Span, kind: ErrorKind) {
    span.record("otel.status_code", "error").record("error.kind", kind.as_str());
}
