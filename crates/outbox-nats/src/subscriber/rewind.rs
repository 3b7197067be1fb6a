//! Reads the batches of a rewind.
//!
//! A rewind reads the stream itself, up to the consumer's floor. It leaves the consumer as it is.

use outbox_core::SubscribeError;

use super::api::Api;
use super::batch::{Batch, BatchKind};
use super::consumer::ConsumerInfo;
use super::reread::{Method, SeqRange, reread};

/// A rewind in progress.
pub(super) struct Rewind {
    /// The stream sequence up to which the application has stored the messages.
    stored_through: u64,
    /// The stream sequence up to which the application has been given the messages.
    returned_through: u64,
}

impl Rewind {
    /// Starts a rewind after the stream sequence `stored_through`.
    pub(super) const fn after(stored_through: u64) -> Self {
        Self { stored_through, returned_through: stored_through }
    }

    pub(super) const fn has_reached_floor(&self, info: &ConsumerInfo) -> bool {
        self.stored_through >= info.ack_floor.stream_seq
    }

    /// Reads the first messages that the application has not stored. The rewind must not have reached the floor.
    pub(super) async fn next_batch(
        &mut self,
        api: &Api<'_>,
        info: &ConsumerInfo,
        max: usize,
        method: Method,
    ) -> Result<Batch, SubscribeError> {
        let remaining = SeqRange { after: self.stored_through, through: info.ack_floor.stream_seq };
        let read = reread(api, info, remaining, max, method).await?;
        let batch = Batch::reread(BatchKind::Rewind, read, remaining, info);

        self.returned_through = batch.range.map_or(self.stored_through, |covered| covered.through);
        Ok(batch)
    }

    pub(super) const fn mark_batch_stored(&mut self) {
        self.stored_through = self.returned_through;
    }
}
