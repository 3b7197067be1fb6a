//! Decides which events share a request, as in a consumer's transaction or a webhook's batch.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use outbox_core::{Envelope, Publisher};

use crate::RouteConfig;
use crate::config::Grouping;
use crate::engine::event::Event;

/// The first event of a group. It decides which others may join.
pub(crate) struct Leader<'a> {
    pub(crate) topic: Arc<str>,
    /// Whether the group goes to a batch handler, which receives all its events in one call.
    pub(crate) is_for_batch_handler: bool,
    pub(crate) grouping: &'a Grouping,
    /// Whether the request has one address, such as a URL.
    is_for_one_topic: bool,
    envelope: Envelope,
    publisher: &'a dyn Publisher,
    config: &'a RouteConfig,
}

impl<'a> Leader<'a> {
    /// Returns `None` if the event must be sent alone, or if the publisher or the rules panic.
    pub(crate) fn of(event: &Event, publisher: &'a dyn Publisher, config: &'a RouteConfig) -> Option<Self> {
        let grouping = config.grouping.as_ref()?;

        let leader = catch_unwind(AssertUnwindSafe(|| {
            if !is_groupable(event, publisher) {
                return None;
            }

            let requests = publisher.capabilities().calls.requests();
            Some(Self {
                topic: publisher.topic(&event.envelope).into(),
                is_for_batch_handler: grouping.rules.starts_slice(&event.envelope),
                grouping,
                is_for_one_topic: requests.is_some_and(|limits| limits.events_per_request.is_some()),
                envelope: event.envelope.clone(),
                publisher,
                config,
            })
        }));
        leader.unwrap_or(None)
    }

    /// Whether the event may join the group. It may not if the publisher or the rules panic.
    pub(crate) fn accepts(&self, event: &Event) -> bool {
        let accepts = catch_unwind(AssertUnwindSafe(|| {
            let topic = self.publisher.topic(&event.envelope);
            is_groupable(event, self.publisher)
                && self.accepts_topic(&topic)
                && self.grouping.rules.may_share(&self.envelope, &event.envelope)
        }));
        accepts.unwrap_or(false)
    }

    /// A request counts only against its leader's topic. A topic with its own concurrency limit therefore shares no
    /// request with another topic.
    fn accepts_topic(&self, topic: &str) -> bool {
        if topic == &*self.topic {
            return true;
        }
        if self.is_for_one_topic {
            return false;
        }

        let own_limits = &self.config.topic_concurrency;
        !own_limits.contains_key(topic) && !own_limits.contains_key(&*self.topic)
    }
}

/// Whether the event may be in any group. One that has failed by itself would probably fail its group too.
fn is_groupable(event: &Event, publisher: &dyn Publisher) -> bool {
    !event.is_waiting()
        && event.evidence().is_none()
        && event.defect.is_none()
        && event.suspicion.allows_batching()
        && publisher.accepts_ordered_batches(&event.envelope)
}
