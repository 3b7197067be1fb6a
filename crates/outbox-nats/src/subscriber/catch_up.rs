//! Catches up on messages that the consumer has delivered, but that nobody has acknowledged.
//!
//! The consumer repeats such a message only after a timeout, so a catch-up reads it from the stream itself.

use outbox_core::SubscribeError;

use super::api::Api;
use super::batch::{Batch, BatchKind};
use super::consumer::ConsumerInfo;
use super::durable;
use super::mode::Mode;
use super::pending::PendingRange;
use super::reread::reread;

/// A catch-up that is due.
pub(super) struct CatchUp {
    /// The consumer's current state.
    pub(super) info: ConsumerInfo,
    /// The messages to catch up on.
    pub(super) pending: PendingRange,
}

impl CatchUp {
    /// Decides whether the next batch is a catch-up: the `unfinished` one, or a new one if `mode` asks for that.
    pub(super) async fn resume_or_start(
        api: &Api<'_>,
        unfinished: Option<PendingRange>,
        mode: Mode,
    ) -> Result<Option<Self>, SubscribeError> {
        if unfinished.is_none() && !mode.starts_catch_up() {
            return Ok(None);
        }

        let info = durable::ensure(api).await?;
        let pending = if let Some(unfinished) = unfinished
            && can_resume(&unfinished, &info, mode)
        {
            Some(unfinished)
        } else if mode.starts_catch_up() {
            PendingRange::of_all_deliveries(&info, &api.config.stream, mode.reread_method())
        } else {
            None
        };
        let Some(pending) = pending else { return Ok(None) };

        let is_acknowledged = pending.ack_target.stream_seq <= info.ack_floor.stream_seq;
        if is_acknowledged {
            return Ok(None);
        }
        Ok(Some(Self { info, pending }))
    }

    /// Reads the first messages that have not been returned yet. The application must have stored the earlier batches.
    pub(super) async fn next_batch(&self, api: &Api<'_>, max: usize) -> Result<Batch, SubscribeError> {
        let Some(remaining) = self.pending.remaining(&self.info) else { return Ok(Batch::empty(BatchKind::CatchUp)) };

        let read = reread(api, &self.info, remaining, max, self.pending.method).await?;
        Ok(Batch::reread(BatchKind::CatchUp, read, remaining, &self.info))
    }
}

fn can_resume(unfinished: &PendingRange, info: &ConsumerInfo, mode: Mode) -> bool {
    let is_same_consumer = unfinished.consumer_created_at == info.created;
    // Recovery must read one message at a time, while the unfinished catch-up may be reading in bulk.
    is_same_consumer && mode != Mode::Recover
}
