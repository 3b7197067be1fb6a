//! Forms batches without gaps from the durable consumer and the stream.
//!
//! The subscriber alternates between [`Reader::next_batch`] and, once the application has stored that batch,
//! [`Reader::acknowledge`]. An acknowledgement covers all earlier messages, so the reader sends one only when all of
//! them are stored. Every message up to the consumer's floor is therefore stored.
//!
//! The server hands out new messages even while earlier ones are unacknowledged, so a pull can skip messages. A batch
//! therefore comes from the first of these reads that applies:
//!
//! 1. A rewind reads the stream below the floor again, because the application has lost those messages.
//! 2. A catch-up reads skipped messages from the stream. If the floor is 10 and a pull returns 14 and 15, the reader
//!    discards the pull, returns 11 to 15 from the stream in one or more batches, and then acknowledges 15.
//! 3. A pull takes new messages from the consumer. If it may have skipped some, it starts a catch-up instead.
//!
//! The messages 11 to 15 are then pending: the next acknowledgement will cover them.

use std::mem;

use outbox_core::SubscribeError;

use super::ack::{AckTarget, Acknowledged, Confirmation, LastAck};
use super::api::Api;
use super::batch::{Batch, BatchKind};
use super::catch_up::CatchUp;
use super::gap::{PullCheck, Verdict, check_pull};
use super::mode::Mode;
use super::pending::PendingRange;
use super::reread::SeqRange;
use super::rewind::Rewind;
use super::{durable, pull};

#[derive(Default)]
pub(super) struct Reader {
    state: State,
    /// While a rewind is in progress, it supplies the batches, and `state` does not advance.
    rewind: Option<Rewind>,
    /// The last acknowledgement sent. It can show that the next pull has skipped nothing, which saves a round trip.
    last_ack: Option<LastAck>,
    /// A request for the next read only: to check the consumer, to start a catch-up, or to recover from an error.
    next_mode: Mode,
    /// Why the last acknowledgement has failed, if it has.
    ack_error: Option<SubscribeError>,
}

/// Where the reader stands on the way to its next acknowledgement.
///
/// | From            | Event                                               | To              |
/// |-----------------|-----------------------------------------------------|-----------------|
/// | any             | A pull or a catch-up returns a batch.               | `AwaitingStore` |
/// | any             | A pull or a catch-up fails, or makes no progress.   | `Idle`          |
/// | `AwaitingStore` | The batch is stored, and ends the pending range.    | `Idle`          |
/// | `AwaitingStore` | The batch is stored, and more of the range is left. | `CatchingUp`    |
/// | `AwaitingStore` | A rewind starts.                                    | `CatchingUp`    |
#[derive(Default)]
enum State {
    /// No acknowledgement is due.
    #[default]
    Idle,
    /// The application has a batch from the pending range, and has not reported it as stored yet.
    AwaitingStore {
        pending: PendingRange,
        /// Whether the range's acknowledgement will wait for the server's reply.
        confirmation: Confirmation,
    },
    /// A catch-up is between two batches. The application needs more of the range before it may be acknowledged.
    CatchingUp(PendingRange),
}

impl State {
    fn into_pending_range(self) -> Option<PendingRange> {
        match self {
            Self::Idle => None,
            Self::AwaitingStore { pending, .. } | Self::CatchingUp(pending) => Some(pending),
        }
    }
}

impl Reader {
    pub(super) const fn is_rewinding(&self) -> bool {
        self.rewind.is_some()
    }

    /// Whether the reader has a rewind to finish, or an acknowledgement to send.
    pub(super) const fn has_unfinished_work(&self) -> bool {
        !matches!(self.state, State::Idle) || self.is_rewinding()
    }

    /// Returns the message that `last_ack` has acknowledged.
    pub(super) fn last_acknowledged(&self) -> Option<Acknowledged> {
        self.last_ack.as_ref().map(|last_ack| last_ack.message.clone())
    }

    /// Forgets the last acknowledgement, so that the next pull is compared with the consumer's state.
    pub(super) fn forget_last_ack(&mut self) {
        self.last_ack = None;
    }

    /// Makes the next pull read the consumer's state and settings, unless a catch-up has been requested.
    pub(super) fn request_consumer_check(&mut self) {
        if self.next_mode == Mode::Normal {
            self.next_mode = Mode::CheckConsumer;
        }
    }

    /// Makes the next batch catch up on the messages that have been delivered and not acknowledged.
    pub(super) const fn request_catch_up(&mut self) {
        self.next_mode = Mode::StartCatchUp;
    }

    /// Discards the last batch, and continues after the stream sequence `stored_through`.
    pub(super) fn start_rewind(&mut self, stored_through: u64) {
        self.rewind = Some(Rewind::after(stored_through));
        self.forget_last_ack();

        // The rewind ends at the floor. The unacknowledged messages above it must then all be returned again.
        if let Some(mut pending) = mem::take(&mut self.state).into_pending_range() {
            pending.restart();
            self.state = State::CatchingUp(pending);
        }
    }

    /// Returns the next batch of at most `max` messages, which may be empty.
    pub(super) async fn next_batch(&mut self, api: &Api<'_>, max: usize) -> Result<Batch, SubscribeError> {
        // Take the request out, so that it is used up even if this call is cancelled.
        let mode = mem::replace(&mut self.next_mode, Mode::Normal);
        // The future is large, so box it.
        let result = Box::pin(self.read_next_batch(api, max, mode)).await;

        self.next_mode = mode.for_next_batch(&result);
        result
    }

    /// Does the first read that applies: a rewind, a catch-up or a pull.
    async fn read_next_batch(&mut self, api: &Api<'_>, max: usize, mode: Mode) -> Result<Batch, SubscribeError> {
        if let Some(rewind) = &mut self.rewind {
            let consumer_info = durable::ensure(api).await?;
            if !rewind.has_reached_floor(&consumer_info) {
                return rewind.next_batch(api, &consumer_info, max, mode.reread_method()).await;
            }
            self.rewind = None;
        }

        // The state stays `Idle` unless the read makes progress, so an error abandons an unfinished catch-up. That
        // loses nothing, because its messages stay unacknowledged.
        let unfinished = match mem::replace(&mut self.state, State::Idle) {
            State::CatchingUp(pending) => Some(pending),
            // The application did not store the last batch, so its range must not be acknowledged.
            State::AwaitingStore { .. } => None,
            State::Idle => None,
        };

        // A catch-up is due if one is unfinished, or if `mode` requests one.
        match CatchUp::resume_or_start(api, unfinished, mode).await? {
            Some(catch_up) => self.catch_up(api, catch_up, max).await,
            None => self.pull(api, max, mode).await,
        }
    }

    /// Pulls from the durable consumer. If the pull may have skipped a message, catches up instead.
    async fn pull(&mut self, api: &Api<'_>, max: usize, mode: Mode) -> Result<Batch, SubscribeError> {
        // Redeliveries can put a pull out of order, or repeat one of its messages.
        let mut messages = pull::pull(api, &api.config.consumer, max).await?;
        messages.sort_by_key(|pulled| pulled.stream_seq);
        messages.dedup_by_key(|pulled| pulled.stream_seq);

        let Some(last) = messages.last() else { return Ok(Batch::empty(BatchKind::EmptyPull)) };
        // This needs only the reply subject, which every pulled message has.
        let Some(ack_target) = AckTarget::of(last) else { return Ok(Batch::empty(BatchKind::EmptyPull)) };

        // An acknowledgement is evidence only for the pull that directly follows it.
        let last_ack = self.last_ack.take();
        let PullCheck { verdict, consumer_created_at, has_competitor } =
            check_pull(api, &messages, last_ack, mode).await?;
        let pending = PendingRange::ending_at(ack_target, consumer_created_at);

        let batch = match verdict {
            Verdict::NoGap { after, confirmation } => {
                let range = SeqRange { after, through: pending.ack_target.stream_seq };
                let batch = Batch::pulled(messages, max, range, pending.consumer_created_at.clone());
                self.await_store(pending, range, confirmation);
                batch
            }
            Verdict::PossibleGap(info) => {
                // The catch-up reads these messages again, so free their memory first.
                drop(messages);
                self.catch_up(api, CatchUp { info: *info, pending }, max).await?
            }
        };

        // Tell the caller whether the check has seen a competing subscriber pull from this consumer.
        Ok(Batch { has_competitor, ..batch })
    }

    /// Reads the next batch of a catch-up. The state must be `Idle`.
    async fn catch_up(&mut self, api: &Api<'_>, catch_up: CatchUp, max: usize) -> Result<Batch, SubscribeError> {
        self.forget_last_ack();

        let batch = catch_up.next_batch(api, max).await?;

        // A batch without a range has made no progress. The state then stays `Idle`, which abandons the catch-up. The
        // server redelivers its last message if that still exists, which starts another catch-up.
        if let Some(range) = batch.range {
            self.await_store(catch_up.pending, range, Confirmation::WaitForReply);
        }
        Ok(batch)
    }

    /// Records that the application gets a batch that covers the part `returned` of `pending`.
    fn await_store(&mut self, mut pending: PendingRange, returned: SeqRange, confirmation: Confirmation) {
        pending.mark_returned_through(returned.through);
        self.state = State::AwaitingStore { pending, confirmation };
    }

    /// Records that the application has stored the last batch. Tells the server, unless more batches must come first.
    pub(super) async fn acknowledge(&mut self, api: &Api<'_>) -> Result<(), SubscribeError> {
        // The messages of a rewind were acknowledged when they were first read.
        if let Some(rewind) = &mut self.rewind {
            rewind.mark_batch_stored();
            return Ok(());
        }

        match mem::replace(&mut self.state, State::Idle) {
            State::AwaitingStore { pending, confirmation } if pending.is_fully_returned() => {
                let acknowledged = pending.ack_target.acknowledge(api, confirmation, pending.consumer_created_at).await;
                self.ack_error = acknowledged.as_ref().err().cloned();
                // This is `None` for a redelivered message, which shows nothing about the next pull.
                self.last_ack = acknowledged?;
            }
            // An acknowledgement would also cover the messages that have not been returned yet.
            State::AwaitingStore { pending, .. } | State::CatchingUp(pending) => {
                self.state = State::CatchingUp(pending);
                // Nothing was sent, so nothing shows that the server accepts acknowledgements again.
                if let Some(error) = &self.ack_error {
                    return Err(error.clone());
                }
            }
            State::Idle => {}
        }
        Ok(())
    }

    /// Brings the server up to date before the subscriber leaves. Errors are ignored, because the server redelivers
    /// unacknowledged messages after `ack_wait` anyway.
    pub(super) async fn close(self, api: &Api<'_>) {
        // An unconfirmed acknowledgement may have been lost, and no later one will cover its messages.
        if let Some(last_ack) = self.last_ack {
            let _ = last_ack.repeat_if_unconfirmed(api).await;
        }

        // The subscriber that gets the redelivered message catches up on the earlier ones.
        if let Some(pending) = self.state.into_pending_range() {
            let _ = pending.ack_target.request_redelivery(api).await;
        }
    }
}
