//! Decides whether an event is held back in the queue because its topic is paused or cannot take another request.

use std::sync::Arc;

use outbox_core::Publisher;

use super::calls::Calls;
use super::evidence::Evidence;
use super::hints;
use super::topics::PausedTopics;
use crate::engine::event::Event;
use crate::engine::queue::WaitReason;

/// A view of the topics' state, which the queue consults for each event that it is about to hand out.
pub(super) struct Holds<'a> {
    publisher: &'a dyn Publisher,
    topics: &'a PausedTopics,
    evidence: &'a Evidence,
    calls: &'a Calls,
}

impl<'a> Holds<'a> {
    pub(super) fn new(
        publisher: &'a dyn Publisher,
        topics: &'a PausedTopics,
        evidence: &'a Evidence,
        calls: &'a Calls,
    ) -> Self {
        Self { publisher, topics, evidence, calls }
    }

    /// Returns why the event cannot be sent to its topic now, or `None` if it can.
    pub(super) fn wait_reason(&self, event: &Event) -> Option<WaitReason> {
        if let Some(topic) = self.paused_topic(event) {
            return Some(WaitReason::TopicPaused(topic));
        }

        let slots = self.calls.slots()?;
        let topic = hints::topic_if_valid(self.publisher, event)?;
        slots.wait_reason(&topic)
    }

    /// Returns the event's topic if the topic is paused and the pause applies to this event. A pause applies either to
    /// all events of the topic, or only to those that have already failed and are not blocked. A blocked event would
    /// probably fail as a probe, and so prolong the pause.
    pub(super) fn paused_topic(&self, event: &Event) -> Option<Arc<str>> {
        // Rendering a topic allocates, so a healthy route skips it.
        if self.topics.is_empty() {
            return None;
        }

        let name = hints::topic_if_valid(self.publisher, event)?;
        let topic = self.topics.find_paused(&name)?;
        let has_failed = event.suspicion.has_failed_on_topic() || self.evidence.has_failed(event.id());
        let applies = self.topics.pauses_all_events_of(&topic) || (has_failed && !event.is_blocked());
        applies.then_some(topic)
    }
}
