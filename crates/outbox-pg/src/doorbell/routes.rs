//! Tracks whether the routes of a relay are idle, and signals them to read, poll or sleep.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Activity, Backoff, WakeCause, Wakeup};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::state::Input;

/// The polling interval, which grows while reads are empty.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

/// The state that the doorbell broadcasts to all routes.
#[derive(Debug, Clone, Copy)]
struct Signal {
    /// Incremented to make every route read. Only a read that starts after the increment satisfies the request.
    generation: u64,
    /// Whether the routes poll on their own.
    awake: bool,
    /// The reason for the latest increment of `generation`.
    cause: WakeCause,
    /// The read was requested for a commit notification, and later commits will notify too.
    is_notified: bool,
}

/// The activity of one route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RouteState {
    /// The route owns no buckets and does not read.
    Resting,
    /// The route is reading, has found events or has no room for more.
    Working,
    /// The route is waiting. Its last read left nothing, and started when the signal's `generation` had this value.
    Idle(u64),
}

#[derive(Debug, Clone, Copy)]
struct RouteStatus {
    state: RouteState,
    /// The number of reads that found events.
    found: u64,
}

#[derive(Debug)]
pub(super) struct Routes {
    signal: watch::Sender<Signal>,
    statuses: Mutex<Vec<RouteStatus>>,
    /// Signals every change to `statuses`.
    changes: watch::Sender<()>,
    /// Whether the listening session is open.
    listening: AtomicBool,
}

impl Routes {
    pub(super) fn new() -> Arc<Self> {
        let signal =
            watch::Sender::new(Signal { generation: 0, awake: true, cause: WakeCause::Doorbell, is_notified: false });
        let (changes, listening) = (watch::Sender::new(()), AtomicBool::new(false));
        Arc::new(Self { signal, statuses: Mutex::default(), changes, listening })
    }

    fn statuses(&self) -> MutexGuard<'_, Vec<RouteStatus>> {
        // The list remains valid even if a thread panicked while holding the mutex.
        self.statuses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, index: usize, update: impl FnOnce(&mut RouteStatus)) {
        if let Some(status) = self.statuses().get_mut(index) {
            update(status);
        }
        self.changes.send_replace(());
    }

    /// Makes all routes read now and poll afterwards.
    pub(super) fn wake(&self, cause: WakeCause) {
        self.signal.send_modify(|signal| {
            *signal = Signal { generation: signal.generation + 1, awake: true, cause, is_notified: false };
        });
    }

    pub(super) fn set_listening(&self, listening: bool) {
        self.listening.store(listening, Relaxed);
    }

    pub(super) fn is_listening(&self) -> bool {
        self.listening.load(Relaxed)
    }

    /// Stops the routes from polling.
    pub(super) fn sleep(&self) {
        self.signal.send_modify(|signal| signal.awake = false);
    }

    /// Returns a guard that switches the routes to polling when it is dropped.
    pub(super) fn wake_on_drop(self: &Arc<Self>) -> impl Drop + use<> {
        WakeOnDrop(Arc::clone(self))
    }

    /// Waits until every route has made an empty read since the latest request to read, and no route has found events
    /// for `linger`. A relay without buckets never counts as idle, because it has no reason to hold the doorbell lock.
    pub(super) async fn until_idle(&self, linger: Duration) {
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            if self.is_idle() {
                let found = self.found_count();
                sleep(linger).await;
                if self.is_idle() && self.found_count() == found {
                    return;
                }
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Makes every route start a new read, and waits until one finds events or all are idle. This is step 5 of the
    /// [doorbell argument](crate::doorbell). With `is_notified`, a complete read counts as idle even if it has events.
    pub(super) async fn read_once_more(&self, cause: WakeCause, is_notified: bool) -> Input {
        let mut changes = self.changes.subscribe();
        let found = self.found_count();
        self.signal.send_modify(|signal| {
            *signal = Signal { generation: signal.generation + 1, cause, is_notified, ..*signal };
        });
        loop {
            changes.mark_unchanged();
            if self.found_count() != found {
                return Input::EventsFound;
            }
            if self.is_idle() {
                return Input::Idle;
            }
            if changes.changed().await.is_err() {
                return Input::EventsFound;
            }
        }
    }

    /// Waits until a route finds events.
    pub(super) async fn until_events_found(&self) {
        let mut changes = self.changes.subscribe();
        let found = self.found_count();
        while self.found_count() == found {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the number of routes that own buckets.
    pub(super) fn active_count(&self) -> u32 {
        let active = self.statuses().iter().filter(|status| status.state != RouteState::Resting).count();
        u32::try_from(active).unwrap_or(u32::MAX)
    }

    fn is_idle(&self) -> bool {
        let generation = self.signal.borrow().generation;
        let statuses = self.statuses();
        let idle = |status: &RouteStatus| match status.state {
            RouteState::Resting => true,
            RouteState::Working => false,
            RouteState::Idle(read_generation) => read_generation >= generation,
        };
        statuses.iter().any(|status| status.state != RouteState::Resting) && statuses.iter().all(idle)
    }

    /// Returns the number of reads that found events, summed over all routes.
    pub(super) fn found_count(&self) -> u64 {
        self.statuses().iter().map(|status| status.found).sum()
    }
}

struct WakeOnDrop(Arc<Routes>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.set_listening(false);
        self.0.wake(WakeCause::Doorbell);
    }
}

/// The [`Wakeup`] of one route.
#[derive(Debug)]
pub(super) struct RouteWakeup {
    routes: Arc<Routes>,
    index: usize,
    signal: watch::Receiver<Signal>,
    /// The value of the signal's `generation` when the route's last read started.
    read_generation: u64,
    attempt: u32,
    /// The deadline of the current poll delay. It is stored so that a cancelled `wait` does not restart the delay.
    due: Option<Instant>,
}

impl RouteWakeup {
    pub(super) fn new(routes: &Arc<Routes>) -> Self {
        let index = {
            let mut statuses = routes.statuses();
            statuses.push(RouteStatus { state: RouteState::Resting, found: 0 });
            statuses.len() - 1
        };
        let signal = routes.signal.subscribe();
        Self { routes: Arc::clone(routes), index, signal, read_generation: 0, attempt: 1, due: None }
    }
}

#[async_trait]
impl Wakeup for RouteWakeup {
    async fn wait(&mut self) -> WakeCause {
        let read_generation = self.read_generation;
        self.routes.update(self.index, |status| status.state = RouteState::Idle(read_generation));
        let cause = loop {
            let Signal { generation, awake, cause, .. } = *self.signal.borrow_and_update();
            if generation > self.read_generation {
                self.attempt = 1;
                break cause;
            }
            if !awake {
                self.due = None;
                if self.signal.changed().await.is_err() {
                    // Unreachable in practice: `self.routes` keeps the sender alive.
                    return std::future::pending().await;
                }
                continue;
            }
            let poll = POLL_BACKOFF.delay(self.attempt);
            // Jitter of 5% in either direction keeps relays from polling in lockstep.
            let due = *self.due.get_or_insert_with(|| Instant::now() + poll.mul_f64(0.95 + 0.1 * fastrand::f64()));
            tokio::select! {
                () = sleep_until(due) => {
                    self.attempt = self.attempt.saturating_add(1);
                    break WakeCause::Poll;
                }
                // This cannot fail, because `self.routes` keeps the sender alive.
                _ = self.signal.changed() => {}
            }
        };
        self.due = None;
        cause
    }

    fn is_listening(&self) -> Option<bool> {
        Some(self.routes.is_listening())
    }

    fn is_notified(&self) -> bool {
        self.signal.borrow().is_notified
    }

    fn note(&mut self, activity: Activity) {
        let state = match activity {
            Activity::Reading => {
                self.read_generation = self.signal.borrow().generation;
                RouteState::Working
            }
            Activity::Found => {
                self.attempt = 1;
                RouteState::Working
            }
            Activity::Resting => RouteState::Resting,
        };
        let found = u64::from(activity == Activity::Found);
        self.routes.update(self.index, |status| *status = RouteStatus { state, found: status.found + found });
    }
}

impl Drop for RouteWakeup {
    fn drop(&mut self) {
        self.note(Activity::Resting);
    }
}
