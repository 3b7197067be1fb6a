//! Shows an embedded relay's publish calls in the application's own traces, as `tracing` spans.

use std::sync::Arc;

use outbox_core::{Envelope, Outcome, Publisher};
use outbox_pg::unstable::EventTrace;
use tracing::Span;
use tracing::field::Empty;

use crate::publishers::traced::{Traced, Tracer};

/// Adds a span for each event with a `traceparent`, if the application propagates traces.
pub(super) fn with_spans(inner: Arc<dyn Publisher>, route: &str) -> Arc<dyn Publisher> {
    if EventTrace::IS_ENABLED {
        Arc::new(Traced { inner, tracer: RouteSpans { route: route.to_owned() } })
    } else {
        inner
    }
}

/// Opens the spans of one route.
#[derive(Debug)]
struct RouteSpans {
    route: String,
}

impl Tracer for RouteSpans {
    fn begin(&self, _: &dyn Publisher, events: &[Envelope]) -> Option<impl FnOnce(&[Outcome]) + Send> {
        let mut spans = Vec::new();
        for (index, event) in events.iter().enumerate() {
            if event.header("traceparent").is_some() {
                let span = EventTrace::of(event).in_scope(|| self.span(event));
                spans.push((index, span));
            }
        }

        if spans.is_empty() {
            return None;
        }

        // The spans end when this closure drops them, once the outcomes are known.
        Some(move |outcomes: &[Outcome]| {
            for (index, span) in spans {
                if let Err(error) = &outcomes[index]
                    && !error.is_deferred()
                {
                    span.record("otel.status_code", "error").record("error.kind", error.kind().as_str());
                }
            }
        })
    }
}

impl RouteSpans {
    fn span(&self, event: &Envelope) -> Span {
        tracing::info_span!(
            "publish",
            route = self.route.as_str(),
            event_id = %event.event_id,
            event_type = event.event_type.as_str(),
            otel.kind = "producer",
            otel.status_code = Empty,
            error.kind = Empty,
        )
    }
}
