//! Runs the doorbell's state machine on one listening session, so that an idle relay can sleep instead of polling.
//!
//! A producer that cannot take the doorbell lock notifies of its commit. A relay that gives the lock up
//! notifies of that. Notifications slow producers down, so they suit only a low commit rate.
//!
//! | State | What the relay does | Input → next state |
//! |---|---|---|
//! | `Awake` | Its routes poll until they are idle. | `Idle` → `Locking` |
//! | `Locking` | It tries the lock. | `LockAttempted` → `Verifying` if any relay now has the lock, else `Awake` |
//! | `Verifying` | Its routes make the reads that it has requested. | `Idle` → `Asleep` |
//! | `Asleep` | It waits for a notification, or for the fallback poll. | See below |
//! | `Unlocking` | It releases the lock. Its routes already poll again. | `Unlocked` → `Awake` |
//!
//! Both `Verifying` and `Asleep` also take these inputs:
//!
//! | Input | Next state |
//! |---|---|
//! | `EventsAtLowRate`, `FallbackPollDue` | `Verifying`, with the lock still held |
//! | `EventsFound`, `CommitNotified` | `Unlocking` if this relay has the lock, else `Awake` |
//! | `ReleaseNotified` | `Awake`, if another relay has the lock |
//! | `HolderUnconfirmed` | `Locking`, if another relay has the lock |

use std::time::Duration;

use outbox_core::{Backoff, WakeCause};
use tokio::time::{Instant, sleep, timeout};

use super::fallback::FallbackSchedule;
use super::hint::Hint;
use super::listener::{ListenError, Listener, Notification};
use super::notify_rate::{NotifyRate, POLLING_SAMPLE};
use super::routes::{ReadUntil, Routes};
use super::state::{Holder, Input, LockResult, State};
use super::unseen_events::UnseenEvents;

/// At a high commit rate, the time for which routes must stay idle before the relay tries to sleep. Sleeping between
/// frequent commits would make each of them notify.
const LINGER: Duration = Duration::from_millis(20);

/// The delay after a lock attempt that producers' open transactions have blocked. It grows while the routes find no
/// events between attempts.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

/// If the listening session does not respond within this time, it may be dead, so the routes poll until it does.
const SLOW_RESPONSE: Duration = Duration::from_millis(100);

/// Does the I/O that each state calls for, and passes the result to the state machine as an `Input`.
pub(super) struct Driver<'a> {
    routes: &'a Routes,
    listener: Listener,
    state: State,
    rate: NotifyRate,
    fallback: FallbackSchedule,
    /// Tells whether the routes have read events since this driver last called `take`.
    unseen_events: UnseenEvents<'a>,
    /// Whether a commit notification has arrived since the routes were last idle, which shows that producers notify.
    is_notified_since_idle: bool,
    /// The step of [`BUSY_BACKOFF`], counted from 1.
    busy_backoff_step: u32,
}

impl<'a> Driver<'a> {
    pub(super) fn new(routes: &'a Routes, listener: Listener, fallback: Duration) -> Self {
        Self {
            routes,
            listener,
            state: State::Awake,
            rate: NotifyRate::default(),
            fallback: FallbackSchedule::starting_now(fallback),
            unseen_events: UnseenEvents::new(routes),
            is_notified_since_idle: false,
            busy_backoff_step: 1,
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
            State::Locking => self.attempt_lock().await,
            State::Verifying(holder) | State::Asleep(holder) => self.wait_while_locked(holder).await,
            State::Unlocking => self.unlock().await,
        }
    }

    /// Moves to the next state. The routes poll for as long as the relay is awake.
    fn apply(&mut self, input: Input) {
        let was_awake = self.state.is_awake();
        self.state = self.state.next(input);
        let is_awake = self.state.is_awake();

        if is_awake && !was_awake {
            self.routes.start_polling(WakeCause::Doorbell);
        } else if was_awake && !is_awake {
            self.routes.stop_polling();
        }
    }

    /// Waits until the routes are idle. While the commit rate is high, this also keeps checking whether it has fallen.
    async fn wait_while_awake(&mut self) -> Result<Input, ListenError> {
        // An awake relay discards notifications, so it cannot time them.
        self.rate.stop_measuring();

        loop {
            let is_rate_high = !self.rate.is_low();
            let linger = if is_rate_high { LINGER } else { Duration::ZERO };
            let reads_before = self.routes.nonempty_reads();

            tokio::select! {
                () = self.routes.wait_until_idle(linger) => return Ok(self.on_idle()),
                error = self.listener.discard_notifications() => return Err(error),
                () = sleep(POLLING_SAMPLE), if is_rate_high => self.sample_rate(reads_before),
            }
        }
    }

    /// Estimates the commit rate from how many reads have found events since that count was `reads_before`.
    fn sample_rate(&mut self, reads_before: u64) {
        let reads = self.routes.nonempty_reads() - reads_before;

        // This relay sees only the commits in its own buckets, so their number matters.
        self.rate.record_polling(reads, self.routes.buckets_per_route());
    }

    async fn attempt_lock(&mut self) -> Result<Input, ListenError> {
        let result = poll_routes_if_slow(self.routes, self.listener.try_lock()).await?;

        // Take the events found so far, or they would wake the relay as soon as the lock is held.
        let has_found_events = self.unseen_events.take();

        match result {
            // The commits before the lock was taken have not notified.
            LockResult::Acquired | LockResult::HeldByRelay => self.request_read_from_all_routes(),
            // The relay returns to `Awake`, so its routes read again before the next attempt.
            LockResult::HeldByProducers => {
                self.rate.record_lock_conflict();
                self.back_off(has_found_events).await;
            }
        }
        Ok(Input::LockAttempted(result))
    }

    async fn back_off(&mut self, has_found_events: bool) {
        self.busy_backoff_step = if has_found_events { 1 } else { self.busy_backoff_step.saturating_add(1) };
        sleep(BUSY_BACKOFF.delay(self.busy_backoff_step)).await;
    }

    /// Makes every route look for earlier commits that have not notified.
    fn request_read_from_all_routes(&self) {
        // If producers are known to notify now, a route may stop at the end of the table, even if that read has found
        // events: any later commit will notify. Otherwise it must read again until a read finds nothing.
        let until = if self.is_notified_since_idle { ReadUntil::EndOfTable } else { ReadUntil::Empty };
        self.routes.request_read_from_all(until);
    }

    async fn unlock(&mut self) -> Result<Input, ListenError> {
        self.listener.unlock().await?;
        Ok(Input::Unlocked)
    }

    /// Waits for the routes' reads, a notification or the fallback poll, whichever comes first. `holder` has the lock.
    async fn wait_while_locked(&mut self, holder: Holder) -> Result<Input, ListenError> {
        self.rate.start_measuring(Instant::now());

        tokio::select! {
            () = self.unseen_events.wait_until_any_exist() => Ok(self.on_events_found()),
            () = self.routes.wait_until_idle(Duration::ZERO), if self.state.is_verifying() => {
                // A route may have found events and then become idle. `select!` then picks either branch at random.
                Ok(if self.unseen_events.exist() { self.on_events_found() } else { self.on_idle() })
            }
            notification = self.listener.recv(holder) => self.on_notification(notification?).await,
            // A slow destination can delay one route's read for a long time, so this also runs while verifying.
            () = sleep(self.fallback.time_until_next()) => self.on_fallback_due(holder).await,
        }
    }

    fn on_events_found(&mut self) -> Input {
        self.unseen_events.take();
        if self.can_rely_on_notifications() { Input::EventsAtLowRate } else { Input::EventsFound }
    }

    fn on_idle(&mut self) -> Input {
        self.is_notified_since_idle = false;
        Input::Idle
    }

    async fn on_notification(&mut self, notification: Notification) -> Result<Input, ListenError> {
        match notification {
            Notification::Commit(hint) => self.on_commit(&hint).await,
            Notification::Release => {
                // The other relay probably released the lock because of a high commit rate. Assume the same rate here,
                // so that each relay need not measure it again.
                self.rate.assume_high_rate();
                Ok(Input::ReleaseNotified)
            }
        }
    }

    /// Asks the routes that may own the commit's event to read, and updates the estimate of the commit rate.
    async fn on_commit(&mut self, hint: &Hint) -> Result<Input, ListenError> {
        self.is_notified_since_idle = true;

        // Each route that reads adds to the cost of a commit, so the estimate weighs the commit by their number.
        let reader_count = self.routes.request_read_from_owners(hint);

        // One transaction can notify several times, and only its first notification counts as a new commit.
        let now = Instant::now();
        let is_new_commit = self.rate.record_commit_if_new(now, hint.transaction, reader_count);

        // Only the lock's holder can stop the notifications, so only it checks whether they hold producers up.
        let is_own_lock = self.state.holds_lock();
        if is_own_lock && is_new_commit && self.rate.is_contention_check_due(now) {
            self.check_contention(now).await?;
        }

        Ok(if self.can_rely_on_notifications() { Input::EventsAtLowRate } else { Input::CommitNotified })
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

    /// Whether the routes can do without polling, although events have arrived.
    fn can_rely_on_notifications(&self) -> bool {
        // If events appear without a notification, producers may have stopped notifying.
        if !self.is_notified_since_idle {
            return false;
        }

        // Frequent notifications would slow producers down.
        if !self.rate.is_low() {
            return false;
        }

        // A relay without a share of the outbox reads nothing, so it has no reason to keep the lock.
        self.routes.is_any_active()
    }

    /// Tests the session if it has been quiet for long, and makes the routes read in case a notification was lost.
    async fn on_fallback_due(&mut self, holder: Holder) -> Result<Input, ListenError> {
        if self.listener.is_health_check_due() {
            match holder {
                Holder::ThisRelay => poll_routes_if_slow(self.routes, self.listener.check_health()).await?,
                // A new lock attempt tests the session and shows whether that relay still has the lock. The routes
                // read after that attempt.
                Holder::OtherRelay => return Ok(Input::HolderUnconfirmed),
            }
        }

        self.request_read_from_all_routes();
        Ok(Input::FallbackPollDue)
    }
}

/// Awaits a response from the listening session, and lets the routes poll while it is late.
///
/// This stops their polling afterwards, so it is only for the states without any: `Locking`, `Verifying` and `Asleep`.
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
