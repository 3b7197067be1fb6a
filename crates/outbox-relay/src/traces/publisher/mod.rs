//! Records a span for each event of a publish call that has a valid, sampled `traceparent` header.
//!
//! The `Traced` wrapper around a publisher calls [`Recorder`]'s `begin` before each publish call. That prepares the
//! spans and returns a closure. The wrapper passes the call's outcomes to the closure, one for each event, and the
//! closure queues the spans for export.

use std::sync::Arc;
use std::time::SystemTime;

use opentelemetry_sdk::trace::SpanData;
use outbox_core::{Envelope, ErrorKind, Outcome, PublishError, Publisher};
use tokio::time::Instant;

use super::context::Context;
use super::exporter::SpanQueue;
use super::span::{self, SharedAttributes};
use crate::publishers::traced::Tracer;

/// Queues the spans of one publisher for export.
#[derive(Debug)]
pub(super) struct Recorder {
    /// The attributes that describe the publisher.
    pub(super) watched: SharedAttributes,
    pub(super) spans: Arc<SpanQueue>,
}

impl Tracer for Recorder {
    fn begin(&self, inner: &dyn Publisher, events: &[Envelope]) -> Option<impl FnOnce(&[Outcome]) + Send> {
        let mut call = Call::begin(self, inner, events);
        if call.traced.is_empty() {
            return None;
        }

        Some(move |outcomes: &[Outcome]| {
            call.remove_deferred(outcomes);
            call.end(outcomes);
        })
    }
}

/// The traced events of a publish call in progress.
struct Call<'a> {
    spans: &'a SpanQueue,
    traced: Vec<TracedEvent>,
    started: Instant,
}

struct TracedEvent {
    /// The event's index in the call, which is also that of its outcome.
    index: usize,
    span: SpanData,
}

impl<'a> Call<'a> {
    fn begin(recorder: &'a Recorder, inner: &dyn Publisher, events: &[Envelope]) -> Self {
        let started_at = SystemTime::now();

        let mut traced = Vec::new();
        for (index, event) in events.iter().enumerate() {
            let Some(context) = Context::of(event) else { continue };
            let span = span::begin(context, &recorder.watched, event, &inner.topic(event), started_at);
            traced.push(TracedEvent { index, span });
        }

        Self { spans: &recorder.spans, traced, started: Instant::now() }
    }

    /// Removes the spans of deferred events. The publisher held such an event back because it could not safely follow
    /// the one before it. The relay sends it again at once, and does not count an attempt.
    fn remove_deferred(&mut self, outcomes: &[Outcome]) {
        self.traced.retain(|event| !outcomes[event.index].as_ref().is_err_and(PublishError::is_deferred));
    }

    /// Queues the spans, which leaves none for a second call. An event without an outcome stays unconfirmed.
    fn end(&mut self, outcomes: &[Outcome]) {
        let duration = self.started.elapsed();

        for TracedEvent { index, mut span } in self.traced.drain(..) {
            let error = match outcomes.get(index) {
                Some(outcome) => outcome.as_ref().err().map(PublishError::kind),
                None => Some(ErrorKind::Unconfirmed),
            };
            span::end(&mut span, duration, error);
            self.spans.add(span);
        }
    }
}

/// If the publish call is cancelled or the publisher panics, the closure is dropped without being called. The outcomes
/// are then unknown, and are recorded as unconfirmed. After a normal `end`, no span is left and this does nothing.
impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.end(&[]);
    }
}

#[cfg(test)]
mod tests;
