//! Decides which events share a request, on a route whose publisher handles them in one transaction. Pure.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use outbox_core::{Envelope, Publisher};

use crate::RouteConfig;
use crate::config::Grouping;
use crate::engine::event::Event;

/// The first event of a request that may have more.
pub(super) struct Leader<'a> {
    pub(super) topic: Arc<str>,
    pub(super) starts_slice: bool,
    pub(super) grouping: &'a Grouping,
    envelope: Envelope,
    publisher: &'a dyn Publisher,
    config: &'a RouteConfig,
}

impl<'a> Leader<'a> {
    /// Returns `None` if the event must be sent alone.
    pub(super) fn of(event: &Event, publisher: &'a dyn Publisher, config: &'a RouteConfig) -> Option<Self> {
        let grouping = config.grouping.as_ref()?;
        let leader = || {
            is_groupable(event, publisher).then(|| Self {
                topic: publisher.topic(&event.envelope).into(),
                starts_slice: grouping.rules.starts_slice(&event.envelope),
                grouping,
                envelope: event.envelope.clone(),
                publisher,
                config,
            })
        };
        catch_unwind(AssertUnwindSafe(leader)).ok()?
    }

    /// A request counts only against its leader's topic, so a topic with a limit of its own shares none with another.
    pub(super) fn admits(&self, event: &Event) -> bool {
        let has_limit = |topic: &str| self.config.topic_concurrency.contains_key(topic);
        let admits = || {
            let topic = self.publisher.topic(&event.envelope);
            is_groupable(event, self.publisher)
                && (*topic == *self.topic || !(has_limit(&topic) || has_limit(&self.topic)))
                && self.grouping.rules.may_share(&self.envelope, &event.envelope)
        };
        catch_unwind(AssertUnwindSafe(admits)).unwrap_or(false)
    }
}

/// An event that has failed before would probably fail its group too.
fn is_groupable(event: &Event, publisher: &dyn Publisher) -> bool {
    event.attempts == 0
        && event.defect.is_none()
        && event.suspicion.allows_batching()
        && publisher.can_batch_in_order(&event.envelope)
}
