//! Calls one destination of a fan-out, with a time limit, and counts the results.

use std::borrow::Cow;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use outbox_core::unstable::panic_text;
use outbox_core::{DestinationStats, Envelope, ErrorKind, Outcome, PublishError, Publisher};
use tokio::time::timeout;

/// A publisher, with its name and statistics.
#[derive(Debug)]
pub(super) struct Destination {
    pub(super) publisher: Arc<dyn Publisher>,
    pub(super) stats: Arc<DestinationStats>,
}

impl Destination {
    pub(super) fn new(name: String, publisher: Arc<dyn Publisher>) -> Self {
        Self { publisher, stats: Arc::new(DestinationStats::new(name)) }
    }

    pub(super) fn name(&self) -> &str {
        self.stats.name()
    }

    /// Returns the event's topic, after the destination's name.
    pub(super) fn labelled_topic(&self, event: &Envelope) -> String {
        format!("{}: {}", self.name(), self.publisher.topic(event))
    }

    pub(super) fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.publisher.capabilities().keeps_order_in_batch || self.publisher.accepts_ordered_batches(event)
    }

    pub(super) async fn publish(&self, events: &[Envelope], limit: Duration) -> Result<Answer, BatchPanic> {
        let call = async { self.publisher.publish(&self.with_own_send_keys(events)).await };
        let call = AssertUnwindSafe(call).catch_unwind();

        let mut splits = Vec::new();
        let outcomes = match timeout(limit, call).await {
            Ok(Ok(mut report)) => {
                splits.extend(report.take_splits().into_iter().map(|error| self.label(error)));
                report.into_outcomes(events.len())
            }
            // The only event must have caused the panic. It gets an ordinary failure, so that an outage of another
            // destination can take precedence over it when the errors are combined.
            Ok(Err(panic)) if events.len() == 1 => {
                let detail = format!("the publisher panicked: {}", panic_text(&*panic));
                vec![Err(PublishError::new(ErrorKind::Failed, detail))]
            }
            Ok(Err(panic)) => return Err(BatchPanic { message: self.labelled(&panic_text(&*panic)) }),
            Err(_elapsed) => {
                let error = PublishError::new(ErrorKind::Unconfirmed, "no acknowledgement within publish_timeout");
                vec![Err(error); events.len()]
            }
        };

        self.stats.record_publish(&outcomes);
        Ok(Answer { outcomes, splits })
    }

    /// Adds the destination's name to the events' send keys, because two destinations can share a topic. That takes a
    /// copy, so it is skipped if the broker has no use for the keys.
    fn with_own_send_keys<'a>(&self, events: &'a [Envelope]) -> Cow<'a, [Envelope]> {
        if !self.publisher.capabilities().deduplicates {
            return Cow::Borrowed(events);
        }

        let mut copies = events.to_vec();
        for event in &mut copies {
            event.add_send_scope(self.name());
        }
        Cow::Owned(copies)
    }

    /// Runs the health check. Its error names the destination.
    pub(super) async fn check(&self, limit: Duration) -> Result<(), PublishError> {
        let result = match timeout(limit, self.publisher.check()).await {
            Ok(result) => result,
            Err(_elapsed) => Err(PublishError::new(ErrorKind::Unavailable, format!("no response within {limit:?}"))),
        };

        self.stats.record_check(&result);
        result.map_err(|error| self.label(error))
    }

    /// Adds the destination's name to an error.
    pub(super) fn label(&self, error: PublishError) -> PublishError {
        let detail = self.labelled(&error.report());
        error.with_detail(detail)
    }

    fn labelled(&self, text: &str) -> String {
        format!("destination `{}`: {text}", self.name())
    }
}

/// What a destination's publisher has reported for one call.
#[derive(Default)]
pub(super) struct Answer {
    /// One for each event.
    pub(super) outcomes: Vec<Outcome>,
    pub(super) splits: Vec<PublishError>,
}

/// A destination's publisher has panicked on several events, so it is unknown which of them was the cause.
pub(super) struct BatchPanic {
    pub(super) message: String,
}
