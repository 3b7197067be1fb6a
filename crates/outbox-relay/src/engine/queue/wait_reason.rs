//! The reasons for which the dispatch stage can make an event wait for its topic.

use std::sync::Arc;

use super::state::State;

/// Why an event cannot be sent to its topic now. Its key waits in the `State` of the same name.
#[derive(Debug)]
#[expect(clippy::enum_variant_names, reason = "the names are those of the states")]
pub(in crate::engine) enum WaitReason {
    /// The topic is paused, or has stopped responding to its requests. `Queue::wake_paused` ends the wait.
    TopicPaused(Arc<str>),
    /// The topic has reached its limit of concurrent requests. `Queue::wake_one` ends the wait.
    TopicBusy(Arc<str>),
    /// Like `TopicBusy`, but the requests take long, so the waiting events may be dropped from memory meanwhile.
    TopicSlow(Arc<str>),
}

impl WaitReason {
    pub(super) fn into_state(self) -> State {
        match self {
            Self::TopicPaused(topic) => State::TopicPaused(topic),
            Self::TopicBusy(topic) => State::TopicBusy(topic),
            Self::TopicSlow(topic) => State::TopicSlow(topic),
        }
    }
}
