//! Runs the doorbell's [state machine](super::state) on one listening session.
//!
//! A producer takes the *doorbell lock* in shared mode for its transaction. If it cannot, because some relay holds the
//! lock exclusively, it sends a notification when it commits. The relay cycles through these states:
//!
//! 1. `Awake`: its routes poll, until their reads find no events and they are *idle*.
//! 2. `Locking`: it tries the lock. If producers have it, the relay is `Awake` again. If another relay has it, this one
//!    goes on as if it had succeeded, because notifications reach all relays.
//! 3. `Verifying`: each route reads once more, for the commits that came before the lock and did not notify.
//! 4. `Asleep`: it waits for a notification. A periodic *fallback poll* covers a notification that was lost.
//!
//! Notifications slow producers down, so what follows one depends on the commit rate. At a low rate, the lock stays
//! held and the relay returns to `Verifying`. At a high rate, it releases the lock (`Unlocking`) and is `Awake` again.

use std::time::Duration;

use outbox_core::{Backoff, Beat, WakeCause};
use tokio::time::{Instant, sleep, timeout};

use super::hint::Hint;
use super::listener::{ListenError, Listener, Notification};
use super::notify_rate::{NotifyRate, POLLING_SAMPLE};
use super::routes::{ReadUntil, Routes};
use super::state::{Holder, Input, LockResult, State};

/// At a high commit rate, the time for which routes must stay idle before the relay tries to sleep. Sleeping between
/// frequent commits would make each of them notify.
const LINGER: Duration = Duration::from_millis(20);

/// The delay between lock attempts while producers' open transactions hold the lock. The routes read after each
/// attempt, so the delay grows while those reads are empty, and starts again when one finds events.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

/// If the listening session does not respond within this time, it may be dead, so the routes poll until it does.
const SLOW_RESPONSE: Duration = Duration::from_millis(100);

/// Does the I/O that each state calls for, and feeds the results to the state machine.
pub(super) struct Driver<'a> {
    routes: &'a Routes,
    listener: Listener,
    state: State,
    reason_for_reads: ReasonForReads,
    rate: NotifyRate,
    fallback: FallbackSchedule,
    /// The step of [`BUSY_BACKOFF`], counted from 1.
    busy_backoff_step: u32,
    /// The routes count their *nonempty* reads, those that have found events. This is that count when the driver last
    /// looked, so a higher one means new events.
    seen_nonempty_reads: u64,
}

impl<'a> Driver<'a> {
    pub(super) fn new(routes: &'a Routes, listener: Listener, fallback: Duration) -> Self {
        Self {
            routes,
            listener,
            state: State::Awake,
            reason_for_reads: ReasonForReads::Routine,
            rate: NotifyRate::default(),
            fallback: FallbackSchedule::starting_now(fallback),
            busy_backoff_step: 1,
            seen_nonempty_reads: routes.nonempty_reads(),
        }
    }

    /// Runs until the session fails, and returns its error.
    pub(super) async fn run(mut self) -> ListenError {
        loop {
            match self.next_input().await {
                Ok(input) => self.apply(input),
                Err(error) => return error,
            }
        }
    }

    async fn next_input(&mut self) -> Result<Input, ListenError> {
        match self.state {
            State::Awake => self.wait_while_awake().await,
            State::Locking => self.try_lock().await,
            State::Verifying(holder) | State::Asleep(holder) => self.wait_while_locked(holder).await,
            State::Unlocking => self.unlock().await,
        }
    }

    /// Moves to the next state, and tells the routes what it requires of them.
    fn apply(&mut self, input: Input) {
        let reason = self.reason_for_reads.next(input);
        let previous = self.state;
        let next = if self.can_handle_events_without_waking(reason) {
            previous.next(input.without_waking())
        } else {
            previous.next(input)
        };

        self.reason_for_reads = reason;
        self.state = next;

        if next.is_awake() && !previous.is_awake() {
            self.routes.start_polling(WakeCause::Doorbell);
        } else if !next.is_awake() && previous.is_awake() {
            self.routes.stop_polling();
        }

        // These two inputs look for commits that have not notified, which may belong to any route.
        let must_all_routes_read = matches!(input, Input::LockAttempted(_) | Input::FallbackPollDue);
        if must_all_routes_read && matches!(next, State::Verifying(_)) {
            self.routes.request_read_from_all(reason.read_until());
        }
    }

    /// Whether the relay can go on relying on notifications, and leave the lock held, although events arrive.
    fn can_handle_events_without_waking(&self, reason: ReasonForReads) -> bool {
        // If events appear without a notification, producers may have stopped notifying.
        if reason != ReasonForReads::CommitNotified {
            return false;
        }

        // Frequent notifications would slow producers down.
        if !self.rate.is_low() {
            return false;
        }

        // A relay that owns no buckets (shares of the outbox) reads nothing, so it has no reason to keep the lock.
        self.routes.has_buckets()
    }

    /// Waits until the routes are idle.
    ///
    /// An awake relay ignores notifications, so it cannot time them. While the commit rate is high, it estimates from
    /// the routes' reads instead whether the rate has fallen.
    async fn wait_while_awake(&mut self) -> Result<Input, ListenError> {
        self.rate.stop_measuring();
        loop {
            let count_before = self.routes.nonempty_reads();
            let linger = if self.rate.is_low() { Duration::ZERO } else { LINGER };

            tokio::select! {
                () = self.routes.until_idle(linger) => return Ok(Input::Idle),
                lost = self.listener.discard_notifications() => return Err(lost),
                () = sleep(POLLING_SAMPLE), if !self.rate.is_low() => {
                    // These routes see only their share of the events, so the estimate needs the size of that share.
                    let new_nonempty_reads = self.routes.nonempty_reads() - count_before;
                    self.rate.record_polling(new_nonempty_reads, self.routes.mean_buckets());
                }
            }
        }
    }

    async fn try_lock(&mut self) -> Result<Input, ListenError> {
        let result = poll_routes_if_slow(self.routes, self.listener.try_lock()).await?;

        // Mark the events found so far as seen, so that they do not wake the relay as soon as the lock is held.
        let seen_before = self.seen_nonempty_reads;
        self.mark_events_seen();

        if result == LockResult::HeldByProducers {
            self.rate.record_lock_conflict();

            let has_found_events = self.seen_nonempty_reads != seen_before;
            self.busy_backoff_step = if has_found_events { 1 } else { self.busy_backoff_step.saturating_add(1) };
            sleep(BUSY_BACKOFF.delay(self.busy_backoff_step)).await;
        }
        Ok(Input::LockAttempted(result))
    }

    async fn unlock(&mut self) -> Result<Input, ListenError> {
        self.listener.unlock().await?;
        Ok(Input::Unlocked)
    }

    fn has_unseen_events(&self) -> bool {
        self.routes.nonempty_reads() != self.seen_nonempty_reads
    }

    fn mark_events_seen(&mut self) {
        self.seen_nonempty_reads = self.routes.nonempty_reads();
    }

    /// Waits for the routes' reads, a notification or the fallback poll, whichever comes first. `holder` has the lock.
    async fn wait_while_locked(&mut self, holder: Holder) -> Result<Input, ListenError> {
        self.rate.start_measuring(Instant::now());
        let is_verifying = matches!(self.state, State::Verifying(_));

        tokio::select! {
            () = self.routes.until_nonempty_reads_exceed(self.seen_nonempty_reads) => Ok(self.on_events_found()),
            () = self.routes.until_idle(Duration::ZERO), if is_verifying => {
                // If a route has found events and then become idle, the branch above is ready too. `select!` picks
                // either at random, so this one must not miss the events.
                Ok(if self.has_unseen_events() { self.on_events_found() } else { Input::Idle })
            }
            notification = self.listener.recv(holder) => match notification? {
                Notification::Commit(hint) => self.on_commit(&hint).await,
                Notification::Release => {
                    // The other relay probably released the lock because of a high commit rate. Assume the same rate
                    // here, so that each relay need not measure it again.
                    self.rate.assume_high_rate();
                    Ok(Input::ReleaseNotified)
                }
            },
            // A slow destination can delay one route's read for a long time, so this also runs while verifying.
            () = sleep(self.fallback.time_until_next()) => self.on_fallback_due(holder).await,
        }
    }

    fn on_events_found(&mut self) -> Input {
        self.mark_events_seen();
        Input::EventsFound
    }

    /// Asks the routes that a commit notification concerns to read, and updates the estimate of the commit rate.
    async fn on_commit(&mut self, hint: &Hint) -> Result<Input, ListenError> {
        // Each route that reads adds to the cost of a commit, so the estimate weighs the commit by their number.
        let reader_count = self.routes.request_read_from_owners(hint);

        // One transaction can notify several times, and only its first notification counts as a new commit.
        let now = Instant::now();
        let is_new_commit = self.rate.record_commit_if_new(now, hint.transaction, reader_count);

        if is_new_commit && self.rate.is_contention_check_due(now) && self.state.holds_lock() {
            self.check_contention(now).await?;
        }
        Ok(Input::CommitNotified)
    }

    /// Finds out whether the commit rate looks low only because producers queue up to notify.
    async fn check_contention(&mut self, started: Instant) -> Result<(), ListenError> {
        if self.listener.has_notify_contention().await? {
            self.rate.assume_high_rate();
        } else {
            let finished = Instant::now();
            self.rate.record_no_contention(started, finished);
        }
        Ok(())
    }

    /// Normally starts a fallback poll, after testing the session if that has been quiet for long.
    ///
    /// If another relay has the lock, a new lock attempt takes the place of that test. It also shows whether the other
    /// relay is still the holder.
    async fn on_fallback_due(&mut self, holder: Holder) -> Result<Input, ListenError> {
        if holder == Holder::OtherRelay && self.listener.is_health_check_due() {
            return Ok(Input::HolderUnconfirmed);
        }

        poll_routes_if_slow(self.routes, self.listener.check_health_if_due()).await?;
        Ok(Input::FallbackPollDue)
    }
}

/// Why the routes have been reading since they were last idle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReasonForReads {
    /// They poll, or read in case a commit has not notified. They go on until a read is empty.
    Routine,
    /// A commit notification has arrived. Producers evidently notify, so one read to the end of the table is enough.
    CommitNotified,
}

impl ReasonForReads {
    const fn next(self, input: Input) -> Self {
        match input {
            Input::CommitNotified => Self::CommitNotified,
            Input::Idle => Self::Routine,
            _ => self,
        }
    }

    const fn read_until(self) -> ReadUntil {
        match self {
            Self::Routine => ReadUntil::Empty,
            Self::CommitNotified => ReadUntil::EndOfTable,
        }
    }
}

/// The times of the fallback polls.
///
/// A notification can wake all relays at once, after which ordinary timers would fire together. This schedule fires at
/// a fixed random offset within each interval instead.
struct FallbackSchedule {
    started: Instant,
    beat: Beat,
}

impl FallbackSchedule {
    fn starting_now(interval: Duration) -> Self {
        Self { started: Instant::now(), beat: Beat::new(interval, fastrand::f64()) }
    }

    fn time_until_next(&self) -> Duration {
        // A `Beat` calls the time until it next fires its `pause`.
        self.beat.pause(self.started.elapsed())
    }
}

/// Awaits a response from the listening session, and lets the routes poll while it is late.
///
/// Do not call this while the relay is awake. Its routes must then go on polling, and the final `stop_polling` would
/// end that.
async fn poll_routes_if_slow<T>(routes: &Routes, response: impl Future<Output = T>) -> T {
    let mut response = std::pin::pin!(response);
    if let Ok(response) = timeout(SLOW_RESPONSE, &mut response).await {
        return response;
    }

    routes.start_polling(WakeCause::Check);
    let response = response.await;
    routes.stop_polling();
    response
}
