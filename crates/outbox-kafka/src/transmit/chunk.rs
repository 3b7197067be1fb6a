//! The records that are queued together, and the order that they must keep.
//!
//! An item's predecessor is the previous item of its aggregate.

use krafka::producer::DeliveryHandle;
use outbox_core::{Outcome, PublishError};

use crate::connection::ProducerKind;
use crate::encode::PackedRecord;
use crate::error::Stage;

/// Consecutive items of one call, for which the pacer has reserved space.
pub(super) struct Chunk<'a> {
    pub(super) items: &'a [Item],
    /// The size of each item, in bytes.
    pub(super) sizes: &'a [usize],
    /// The outcomes of all items of the call that precede this chunk.
    pub(super) earlier_outcomes: &'a [Outcome],
}

impl Chunk<'_> {
    /// Whether the item is its aggregate's head: it has no predecessor, or the broker has acknowledged that in an
    /// earlier chunk. Any other item may be sent only in the same batch as its predecessor.
    pub(super) fn is_head(&self, item: &Item) -> bool {
        match item.previous {
            Some(previous) => self.earlier_outcomes.get(previous).is_some_and(Result::is_ok),
            None => true,
        }
    }

    /// Returns the index of the item's predecessor in `items`, if it is part of this chunk.
    pub(super) fn predecessor(&self, item: &Item) -> Option<usize> {
        item.previous?.checked_sub(self.earlier_outcomes.len())
    }

    /// Returns the producer for the item with index `at`.
    pub(super) fn producer_kind(&self, at: usize) -> ProducerKind {
        ProducerKind::Batched.for_size(self.sizes[at])
    }

    /// Returns the stage of the item with index `at` once it is queued.
    pub(super) fn stage(&self, at: usize) -> Stage {
        match self.producer_kind(at) {
            ProducerKind::Batched => Stage::InSharedBatch,
            ProducerKind::Single | ProducerKind::Large => Stage::InOwnBatch,
        }
    }

    /// Returns the initial state of each item.
    pub(super) fn initial_states(&self) -> Vec<ItemState> {
        self.items.iter().map(|_| ItemState::NotQueued).collect()
    }

    /// Returns the total size of the items whose outcome is a success.
    pub(super) fn acknowledged_bytes(&self, outcomes: &[Outcome]) -> usize {
        outcomes.iter().zip(self.sizes).filter(|(outcome, _)| outcome.is_ok()).map(|(_, bytes)| bytes).sum()
    }
}

/// An encoded event.
pub(crate) struct Item {
    pub(crate) record: PackedRecord,
    /// If the call must keep order, the index of the aggregate's previous item within the call.
    pub(crate) previous: Option<usize>,
}

/// Whether an item of a chunk has been handed to the client.
pub(super) enum ItemState {
    /// It has not been. An item that stays in this state is deferred, for the relay to send again.
    NotQueued,
    /// The client has it, and reports its outcome through this handle.
    Queued(DeliveryHandle),
    /// It could not be queued, and was not sent.
    Failed(PublishError),
}

/// The result of handing a record to the client.
pub(super) type QueueResult = Result<DeliveryHandle, PublishError>;
