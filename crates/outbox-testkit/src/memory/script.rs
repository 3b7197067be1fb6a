//! Scripted outcomes for the memory publisher.

use outbox_core::{ErrorKind, PublishError};

use super::Hold;

/// The action that a [`MemoryPublisher`](super::MemoryPublisher) takes for one event.
#[derive(Debug, Clone)]
pub enum Scripted {
    /// The event is delivered and confirmed.
    Confirm,
    /// The event is confirmed as a duplicate and not delivered.
    ConfirmDuplicate,
    /// The event is not delivered and fails with this error.
    Fail(PublishError),
    /// The event is delivered but fails with this error. `Unconfirmed` simulates a lost acknowledgement.
    DeliverAndFail(PublishError),
    /// The event is not delivered and gets no outcome.
    Forget,
    /// The event is delivered but gets no outcome.
    DeliverAndForget,
    /// The publish call waits for the hold, then applies the inner action. Later events in the same call also wait;
    /// other calls do not.
    Hold(Hold, Box<Self>),
    /// The publish call panics after delivering the earlier events of the batch.
    Panic,
}

impl Scripted {
    /// [`Fail`](Self::Fail) with an error of this kind.
    #[must_use]
    pub fn fail(kind: ErrorKind) -> Self {
        Self::Fail(PublishError::new(kind, "as the test says"))
    }

    /// [`DeliverAndFail`](Self::DeliverAndFail) with an error of this kind.
    #[must_use]
    pub fn deliver_and_fail(kind: ErrorKind) -> Self {
        Self::DeliverAndFail(PublishError::new(kind, "as the test says"))
    }

    /// Waits for the hold's release, then continues with `then`.
    #[must_use]
    pub fn hold(hold: &Hold, then: Self) -> Self {
        Self::Hold(hold.clone(), Box::new(then))
    }
}
