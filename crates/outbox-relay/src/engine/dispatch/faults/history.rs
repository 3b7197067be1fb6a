//! Remembers what has failed since the last acknowledgement, to tell a broken relay from a bad event or topic.
//!
//! A relay that cannot deliver hands its events over to another relay. That helps only if the problem is this relay's,
//! such as a wrong password, because a bad event would fail everywhere. A bad event is ruled out after one failure that
//! an event is unlikely to cause, or after several events have failed.
//!
//! A requested delay is no reason to hand over, because another relay would not know of it and would send at once.
//!
//! For a consumer, each topic is a handler. One handler can be down while others work, so its outages are kept apart.

use std::sync::Arc;

use outbox_core::{ErrorKind, PublishError};
use parking_lot::Mutex;

use super::topics::Topics;
use crate::engine::health::{Fault, FaultKind, HandlerOutage};
use crate::engine::shared::SharedRoute;

/// Failures that a bad event could cause count against the relay once this many events have had one.
const FAILING_EVENTS: usize = 3;

/// What this relay has delivered, its consecutive failures since the last acknowledgement, and its handler outages.
#[derive(Debug, Default)]
pub(crate) struct DeliveryHistory {
    /// The topic of the latest acknowledgement. All outboxes of the route share it.
    last_topic: Arc<Mutex<Option<String>>>,
    /// The number of publish calls that had an acknowledgement.
    deliveries: u64,
    /// The IDs of up to [`FAILING_EVENTS`] events that have failed.
    failed_events: Vec<i64>,
    /// At least one failure is unlikely to be its event's fault.
    has_conclusive_failure: bool,
    /// At most one per handler, the oldest first.
    handler_outages: Vec<HandlerOutage>,
}

impl DeliveryHistory {
    /// Also considers the acknowledgements of the route's other outboxes.
    pub(crate) fn share_with(&mut self, route: &SharedRoute) {
        self.last_topic = Arc::clone(&route.last_topic);
    }

    /// Records a publish call with an acknowledgement on this topic.
    pub(crate) fn record_delivery(&mut self, topic: &str) {
        topic.clone_into(self.last_topic.lock().get_or_insert_default());
        self.deliveries += 1;

        self.handler_outages.retain(|outage| outage.topic != topic);
        self.forget_failures();
    }

    /// Records the failure of a call that reached its handler, so the destination as a whole works.
    pub(crate) fn record_handler_failure(&mut self, topic: &str, error: &PublishError) {
        self.forget_failures();

        let is_down =
            matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Misconfigured | ErrorKind::Unconfirmed);
        // It is no outage if the handler has asked for a delay.
        let is_outage = is_down && error.retry_delay().is_none();
        if !is_outage {
            self.handler_outages.retain(|outage| outage.topic != topic);
            return;
        }

        let is_known = self.handler_outages.iter().any(|outage| outage.topic == topic);
        if !is_known {
            self.handler_outages.push(HandlerOutage { topic: topic.to_owned(), after_deliveries: self.deliveries });
        }
    }

    pub(crate) fn handler_outages(&self) -> &[HandlerOutage] {
        &self.handler_outages
    }

    /// Records a failure that is not counted as one of the event's attempts.
    pub(crate) fn record_failure(&mut self, id: i64, error: &PublishError) {
        match error.kind() {
            ErrorKind::Throttled if error.topic().is_some() || error.retry_delay().is_some() => self.forget_failures(),
            ErrorKind::Throttled => self.has_conclusive_failure = true,
            ErrorKind::Unavailable | ErrorKind::Misconfigured if !error.is_ambiguous() => {
                self.has_conclusive_failure = true;
            }
            // The error could be the event's fault. But if nothing has ever been delivered, a mistake in a new
            // configuration, such as a wrong URL path, is more likely.
            ErrorKind::Misconfigured if !self.has_ever_delivered() => self.has_conclusive_failure = true,
            _ if self.failed_events.len() < FAILING_EVENTS && !self.failed_events.contains(&id) => {
                self.failed_events.push(id);
            }
            _ => {}
        }
    }

    pub(crate) const fn deliveries(&self) -> u64 {
        self.deliveries
    }

    pub(crate) fn has_ever_delivered(&self) -> bool {
        self.last_topic.lock().is_some()
    }

    /// Whether the failures are more than one bad event explains.
    pub(crate) fn rules_out_bad_event(&self) -> bool {
        self.has_conclusive_failure || self.failed_events.len() >= FAILING_EVENTS
    }

    /// Returns a reason to hand over, if the paused topics show one.
    pub(crate) fn fault_shown_by(&self, topics: &Topics) -> Option<Fault> {
        // If the topic that worked last is not paused, the paused ones have a problem of their own, which another relay
        // would have too.
        if self.rules_out_bad_event()
            && self.last_topic.lock().as_ref().is_none_or(|topic| topics.reason(topic).is_some())
            && let Some(cause) = topics.first_reason()
        {
            return Some(Fault { cause, kind: FaultKind::Refused, handler: None });
        }

        // A consumer's handler that is down is a reason even if the others work.
        self.handler_outages.iter().find_map(|outage| {
            let cause = topics.reason(&outage.topic)?;
            Some(Fault { cause, kind: FaultKind::Refused, handler: Some(outage.clone()) })
        })
    }

    /// Ends the streak. Handler outages remain.
    pub(crate) fn forget_failures(&mut self) {
        self.failed_events.clear();
        self.has_conclusive_failure = false;
    }
}
