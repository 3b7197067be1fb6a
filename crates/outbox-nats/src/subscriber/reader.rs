//! Forms batches without gaps from the durable consumer and the stream.
//!
//! The subscriber alternates between [`Reader::next_batch`] and, once the application has stored that batch,
//! [`Reader::acknowledge`]. An acknowledgement covers all earlier messages, so the reader sends one only when all of
//! them are stored. Every message up to the consumer's *floor*, its last acknowledged sequence, is therefore stored.
//!
//! The server hands out new messages even while earlier ones are unacknowledged, so a pull can skip messages. A batch
//! therefore comes from the first of these sources that applies:
//!
//! 1. A *rewind* reads the stream below the floor again, because the application has lost those messages.
//! 2. A *catch-up* reads skipped messages from the stream. If the floor is 10 and a pull returns 14 and 15, the reader
//!    discards the pull, returns 11 to 15 from the stream in one or more batches, and then acknowledges 15.
//! 3. A *pull* takes new messages from the consumer. If it may have skipped some, it starts a catch-up instead.

use bytes::Bytes;
use outbox_core::SubscribeError;

use super::ack::{AckTarget, Acknowledged, Confirmation, LastAck, NextAck};
use super::api::Api;
use super::consumer::ConsumerInfo;
use super::durable;
use super::pull::{self, Pulled};
use super::reread::{Method, Reread, SeqRange, reread};

const ACK: Bytes = Bytes::from_static(b"+ACK");
/// Asks the server to redeliver a message.
const NAK: Bytes = Bytes::from_static(b"-NAK");

#[derive(Default)]
pub(super) struct Reader {
    state: State,
    /// A rewind suspends `state` until it has reached the floor.
    rewind: Option<Rewind>,
    /// The last acknowledgement sent. If the very next deliveries follow it, their pull has skipped nothing.
    last_ack: Option<LastAck>,
    /// How the next batch is read.
    next_mode: Mode,
}

/// Where the reader stands on the way to its next acknowledgement.
#[derive(Default)]
enum State {
    /// No acknowledgement is due.
    #[default]
    Idle,
    /// The application has a batch, and has not reported it as stored yet.
    AwaitingStore(NextAck),
    /// The application has stored everything that it was given, but needs more batches before the acknowledgement.
    CatchingUp(NextAck),
}

impl State {
    /// Changes to `Idle`, and returns the acknowledgement that was due.
    fn take_ack(&mut self) -> Option<NextAck> {
        match std::mem::take(self) {
            Self::Idle => None,
            Self::AwaitingStore(ack) | Self::CatchingUp(ack) => Some(ack),
        }
    }

    /// Changes to `Idle`, and returns the acknowledgement of an unfinished catch-up.
    fn take_catch_up(&mut self) -> Option<NextAck> {
        match std::mem::take(self) {
            Self::CatchingUp(ack) => Some(ack),
            // The application did not store the last batch, so that batch must not be acknowledged.
            Self::AwaitingStore(_) => None,
            Self::Idle => None,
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

    pub(super) fn last_acknowledged(&self) -> Option<Acknowledged> {
        self.last_ack.as_ref().map(|last_ack| last_ack.message.clone())
    }

    /// Forgets the last acknowledgement, so that the next pull is compared with the consumer's state.
    pub(super) fn forget_last_ack(&mut self) {
        self.last_ack = None;
    }

    /// Requests [`Mode::CheckConsumer`] for the next batch, unless another mode has been requested.
    pub(super) fn request_consumer_check(&mut self) {
        if self.next_mode == Mode::Normal {
            self.next_mode = Mode::CheckConsumer;
        }
    }

    /// Requests [`Mode::StartCatchUp`] for the next batch.
    pub(super) const fn request_catch_up(&mut self) {
        self.next_mode = Mode::StartCatchUp;
    }

    /// Discards the last batch, and continues after the stream sequence `stored_through`.
    pub(super) fn start_rewind(&mut self, stored_through: u64) {
        self.rewind = Some(Rewind { stored_through, returned_through: stored_through });
        self.last_ack = None;

        // The rewind ends at the floor. The unacknowledged messages above it must then all be returned again.
        if let Some(mut ack) = self.state.take_ack() {
            ack.forget_returned_messages();
            self.state = State::CatchingUp(ack);
        }
    }

    /// Returns the next batch of at most `max` messages, which may be empty.
    pub(super) async fn next_batch(&mut self, api: &Api<'_>, max: usize) -> Result<Batch, SubscribeError> {
        let mode = std::mem::take(&mut self.next_mode);
        // The future is large, so box it.
        let result = Box::pin(self.rewind_catch_up_or_pull(api, max, mode)).await;

        self.next_mode = match (mode, &result) {
            // Recovery can keep failing, for example for lack of permission, so do not try it twice in a row.
            (Mode::Recover, Err(_)) => Mode::Normal,
            (_, Err(_)) => Mode::Recover,
            // An empty pull returns before it checks the consumer, so the next batch must do that.
            (Mode::CheckConsumer, Ok(batch)) if batch.is_empty_pull() => Mode::CheckConsumer,
            (_, Ok(_)) => Mode::Normal,
        };
        result
    }

    async fn rewind_catch_up_or_pull(
        &mut self,
        api: &Api<'_>,
        max: usize,
        mode: Mode,
    ) -> Result<Batch, SubscribeError> {
        if let Some(batch) = self.continue_rewind(api, max, mode).await? {
            return Ok(batch);
        }

        // The state is `Idle` from here until a batch covers new sequences. An error or a read without progress
        // therefore drops an unfinished catch-up. That loses nothing, because its messages stay unacknowledged.
        let unfinished = self.state.take_catch_up();
        match find_catch_up(api, unfinished, mode).await? {
            Some(CatchUp { info, ack }) => self.catch_up(api, &info, ack, max).await,
            None => self.pull(api, max, mode).await,
        }
    }

    /// Reads the next batch of a rewind. Returns `None` if there is no rewind, or if it has reached the floor and ends.
    async fn continue_rewind(
        &mut self,
        api: &Api<'_>,
        max: usize,
        mode: Mode,
    ) -> Result<Option<Batch>, SubscribeError> {
        let Some(rewind) = &mut self.rewind else { return Ok(None) };

        let info = durable::ensure(api).await?;
        if rewind.stored_through >= info.ack_floor.stream_seq {
            self.rewind = None;
            return Ok(None);
        }

        let batch = rewind.next_batch(api, &info, max, mode.reread_method()).await?;
        Ok(Some(batch))
    }

    /// Pulls from the durable consumer. If an unacknowledged message may precede the pulled ones, catches up instead.
    async fn pull(&mut self, api: &Api<'_>, max: usize, mode: Mode) -> Result<Batch, SubscribeError> {
        // Redeliveries can put a pull out of order, or repeat one of its messages.
        let mut messages = pull::pull(api, &api.config.consumer, max).await?;
        messages.sort_by_key(|pulled| pulled.stream_seq);
        messages.dedup_by_key(|pulled| pulled.stream_seq);

        // Every pulled message can be acknowledged, so only an empty pull has no target.
        let Some(target) = messages.last().and_then(AckTarget::of) else { return Ok(Batch::empty_pull()) };

        match self.take_last_ack_if_continued_by(&messages) {
            // The pull has skipped nothing, but it is time to check the consumer.
            Some(previous) if mode == Mode::CheckConsumer => {
                let info = durable::ensure(api).await?;
                let has_rival = is_another_subscriber_pulling(&info, &messages);
                let ack = NextAck::new(target, info.created, Confirmation::WaitForReply);
                Ok(Batch { has_rival, ..self.accept_pull(messages, previous.stream_seq, ack, max) })
            }
            // The usual case: the pull has skipped nothing, and needs no further round trip.
            Some(previous) => {
                let ack = NextAck::new(target, previous.consumer_created, Confirmation::FireAndForget);
                Ok(self.accept_pull(messages, previous.stream_seq, ack, max))
            }
            None => self.accept_pull_or_catch_up(api, messages, target, max).await,
        }
    }

    /// Forgets the last acknowledgement. Returns its message if `messages` are the very next deliveries.
    fn take_last_ack_if_continued_by(&mut self, messages: &[Pulled]) -> Option<Acknowledged> {
        let last_ack = self.last_ack.take()?;
        if last_ack.is_continued_by(messages) { Some(last_ack.message) } else { None }
    }

    /// Finds out from the consumer's state whether a pull has skipped messages. If so, catches up instead.
    async fn accept_pull_or_catch_up(
        &mut self,
        api: &Api<'_>,
        messages: Vec<Pulled>,
        target: AckTarget,
        max: usize,
    ) -> Result<Batch, SubscribeError> {
        // Read the consumer's state after the pull; otherwise a delivery to another subscriber in between is missed.
        let info = durable::ensure(api).await?;
        let has_rival = is_another_subscriber_pulling(&info, &messages);
        let ack = NextAck::new(target, info.created.clone(), Confirmation::WaitForReply);

        let batch = if are_the_only_unacknowledged(&messages, &info) {
            self.accept_pull(messages, info.ack_floor.stream_seq, ack, max)
        } else {
            // The catch-up reads these messages again, so free their memory first.
            drop(messages);
            self.catch_up(api, &info, ack, max).await?
        };
        Ok(Batch { has_rival, ..batch })
    }

    /// Makes a batch of pulled messages that follow the stream sequence `after` without a gap.
    fn accept_pull(&mut self, messages: Vec<Pulled>, after: u64, mut ack: NextAck, max: usize) -> Batch {
        // The consumer counts as drained only if both signs agree: it has sent fewer messages than requested, and it
        // reports that none remain.
        let drains_consumer = messages.len() < max && messages.last().is_some_and(|last| last.remaining == 0);
        let batch = Batch {
            messages,
            range: Some(SeqRange { after, through: ack.target.stream_seq }),
            consumer_created: ack.consumer_created.clone(),
            drains_consumer,
            ..Batch::default()
        };

        ack.returned_through = ack.target.stream_seq;
        self.state = State::AwaitingStore(ack);
        batch
    }

    /// Reads the next batch of a catch-up from the stream. The catch-up ends at the target of `ack`, and the
    /// application must have stored its earlier batches.
    async fn catch_up(
        &mut self,
        api: &Api<'_>,
        info: &ConsumerInfo,
        mut ack: NextAck,
        max: usize,
    ) -> Result<Batch, SubscribeError> {
        self.last_ack = None;

        // Another subscriber may have moved the floor in the meantime, even past the whole range.
        let after = ack.returned_through.max(info.ack_floor.stream_seq);
        let through = ack.target.stream_seq;
        if after >= through {
            return Ok(Batch::default());
        }

        let batch = read_from_stream(api, info, SeqRange { after, through }, max, ack.method).await?;

        self.state = match batch.range {
            Some(covered) => {
                ack.returned_through = covered.through;
                // A catch-up always waits for the reply, even if a rewind has made it out of a pull that would not.
                ack.confirmation = Confirmation::WaitForReply;
                State::AwaitingStore(ack)
            }
            // The read made no progress, so drop the acknowledgement. The server redelivers its message if that still
            // exists, which starts another catch-up.
            None => State::Idle,
        };
        Ok(batch)
    }

    /// Records that the application has stored the last batch. Tells the server, unless more batches must come first.
    pub(super) async fn acknowledge(&mut self, api: &Api<'_>) -> Result<(), SubscribeError> {
        // The messages of a rewind were acknowledged when they were first read.
        if let Some(rewind) = &mut self.rewind {
            rewind.stored_through = rewind.returned_through;
            return Ok(());
        }

        let Some(ack) = self.state.take_ack() else { return Ok(()) };
        if ack.returned_through < ack.target.stream_seq {
            // The server's acknowledgement would also cover messages that have not been returned yet.
            self.state = State::CatchingUp(ack);
            return Ok(());
        }

        self.send_ack(api, ack).await
    }

    /// Sends an acknowledgement, and records it as [`Self::last_ack`].
    async fn send_ack(&mut self, api: &Api<'_>, ack: NextAck) -> Result<(), SubscribeError> {
        let AckTarget { subject, stream_seq, first_delivery_seq } = ack.target;
        let unconfirmed_subject = match ack.confirmation {
            Confirmation::WaitForReply => {
                api.request(subject, ACK).await?;
                None
            }
            Confirmation::FireAndForget => {
                api.publish(subject.clone(), ACK).await?;
                Some(subject)
            }
        };

        // Only first deliveries follow the order of the stream. A redelivered message therefore proves nothing about
        // the pull that follows it, and is not recorded.
        self.last_ack = first_delivery_seq.map(|consumer_seq| LastAck {
            message: Acknowledged { stream_seq, consumer_seq, consumer_created: ack.consumer_created },
            unconfirmed_subject,
        });
        Ok(())
    }

    /// Brings the server up to date before the subscriber leaves. Errors are ignored, because the server redelivers
    /// unacknowledged messages after `ack_wait` anyway.
    pub(super) async fn close(mut self, api: &Api<'_>) {
        // An unconfirmed acknowledgement may have been lost. No later one will cover its messages, so repeat it.
        if let Some(subject) = self.last_ack.and_then(|last_ack| last_ack.unconfirmed_subject) {
            let _ = api.request(subject, ACK).await;
        }

        // Have the last unacknowledged message redelivered. The subscriber that gets it catches up on the earlier ones.
        if let Some(ack) = self.state.take_ack() {
            let _ = api.request(ack.target.subject, NAK).await;
        }
    }
}

/// Consecutive messages of the subscription.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) messages: Vec<Pulled>,
    /// The stream sequences that the batch covers, including those that are deleted or filtered out. `None` if the
    /// reader made no progress.
    pub(super) range: Option<SeqRange>,
    /// The creation time of the consumer to which the range applies.
    pub(super) consumer_created: String,
    /// The messages were acknowledged before, and a rewind has read them again.
    pub(super) is_rewind: bool,
    /// Another subscriber is pulling too, so this one should stand by.
    pub(super) has_rival: bool,
    /// The consumer had no further message.
    pub(super) drains_consumer: bool,
}

impl Batch {
    /// Returns the batch for a pull that has returned no message.
    fn empty_pull() -> Self {
        Self { drains_consumer: true, ..Self::default() }
    }

    const fn is_empty_pull(&self) -> bool {
        self.drains_consumer && self.messages.is_empty()
    }
}

/// A rewind in progress. It reads the stream below the floor, and leaves the consumer as it is.
struct Rewind {
    /// The stream sequence up to which the application has stored the messages.
    stored_through: u64,
    /// The stream sequence up to which the application has been given the messages.
    returned_through: u64,
}

impl Rewind {
    async fn next_batch(
        &mut self,
        api: &Api<'_>,
        info: &ConsumerInfo,
        max: usize,
        method: Method,
    ) -> Result<Batch, SubscribeError> {
        let remaining = SeqRange { after: self.stored_through, through: info.ack_floor.stream_seq };
        let batch = read_from_stream(api, info, remaining, max, method).await?;

        self.returned_through = batch.range.map_or(self.stored_through, |covered| covered.through);
        Ok(Batch { is_rewind: true, ..batch })
    }
}

/// How one batch is read.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Mode {
    #[default]
    Normal,
    /// Read the consumer's state and settings even if the pull continues the last acknowledgement, and have the server
    /// confirm the batch's acknowledgement.
    CheckConsumer,
    /// First catch up on the messages that have been delivered, to any subscriber, and not acknowledged.
    StartCatchUp,
    /// Start a new catch-up that fetches the messages one by one, even if another is unfinished. The last read failed,
    /// possibly because the client cannot parse one of them.
    Recover,
}

impl Mode {
    const fn reread_method(self) -> Method {
        match self {
            Self::Recover => Method::OneByOne,
            Self::Normal | Self::CheckConsumer | Self::StartCatchUp => Method::Bulk,
        }
    }
}

/// A catch-up that is due.
struct CatchUp {
    info: ConsumerInfo,
    /// The acknowledgement at which it ends.
    ack: NextAck,
}

/// Decides whether the next batch is a catch-up: the `unfinished` one, or a new one if `mode` asks for that.
async fn find_catch_up(
    api: &Api<'_>,
    unfinished: Option<NextAck>,
    mode: Mode,
) -> Result<Option<CatchUp>, SubscribeError> {
    let is_requested = matches!(mode, Mode::StartCatchUp | Mode::Recover);
    if unfinished.is_none() && !is_requested {
        return Ok(None);
    }

    let info = durable::ensure(api).await?;
    let ack = match unfinished {
        // An unfinished catch-up does not apply to a recreated consumer. Nor does it help to recover, because it keeps
        // its own method of reading.
        Some(ack) if ack.consumer_created == info.created && mode != Mode::Recover => Some(ack),
        _ if is_requested => NextAck::of_unacknowledged(&info, &api.config.stream, mode.reread_method()),
        _ => None,
    };

    // There is nothing to catch up on if the floor has already reached the target.
    match ack {
        Some(ack) if ack.target.stream_seq > info.ack_floor.stream_seq => Ok(Some(CatchUp { info, ack })),
        _ => Ok(None),
    }
}

/// Whether another subscriber is waiting in a pull, or has been given messages after these.
fn is_another_subscriber_pulling(info: &ConsumerInfo, messages: &[Pulled]) -> bool {
    let own_last_delivery = messages.iter().map(|pulled| pulled.consumer_seq).max().unwrap_or_default();
    info.num_waiting > 0 || info.delivered.consumer_seq > own_last_delivery
}

/// Whether the consumer has no unacknowledged message apart from these.
///
/// Equal counts are not enough. In a cluster, `info` can lag behind the deliveries, so it could be counting other
/// messages. Each of these must therefore be one that `info` counts: above its floor, and among its deliveries.
fn are_the_only_unacknowledged(messages: &[Pulled], info: &ConsumerInfo) -> bool {
    messages.len() == info.num_ack_pending
        && messages.iter().all(|pulled| {
            pulled.stream_seq > info.ack_floor.stream_seq && pulled.consumer_seq <= info.delivered.consumer_seq
        })
}

/// Reads the first messages of `range` from the stream, as a batch.
async fn read_from_stream(
    api: &Api<'_>,
    info: &ConsumerInfo,
    range: SeqRange,
    max: usize,
    method: Method,
) -> Result<Batch, SubscribeError> {
    let Reread { messages, through } = reread(api, info, range, max, method).await?;
    let covered = if through > range.after { Some(SeqRange { after: range.after, through }) } else { None };
    Ok(Batch { messages, range: covered, consumer_created: info.created.clone(), ..Batch::default() })
}
