//! What the doorbell knows of its routes, and how it lets them read.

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

/// What routes are told.
#[derive(Debug, Clone, Copy)]
struct Signal {
    /// Grows whenever every route has to read; an answer counts from a read that began after that.
    generation: u64,
    /// Routes may poll.
    awake: bool,
    /// Why they have to read.
    cause: WakeCause,
}

/// What a route does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RouteState {
    /// It owns nothing and reads nothing.
    Resting,
    /// It reads, or has found something, or can't take more.
    Working,
    /// It waits; its last read began when this call was the latest, and found nothing.
    Idle(u64),
}

#[derive(Debug, Clone, Copy)]
struct RouteStatus {
    state: RouteState,
    /// Times that it has found something.
    found: u64,
}

#[derive(Debug)]
pub(super) struct Routes {
    signal: watch::Sender<Signal>,
    statuses: Mutex<Vec<RouteStatus>>,
    /// Moves with every change of `known`.
    changes: watch::Sender<()>,
    /// A session listens.
    listening: AtomicBool,
}

impl Routes {
    pub(super) fn new() -> Arc<Self> {
        let signal = watch::Sender::new(Signal { generation: 0, awake: true, cause: WakeCause::Doorbell });
        let (changes, listening) = (watch::Sender::new(()), AtomicBool::new(false));
        Arc::new(Self { signal, statuses: Mutex::default(), changes, listening })
    }

    fn statuses(&self) -> MutexGuard<'_, Vec<RouteStatus>> {
        // A panic while the list was locked leaves a list all the same.
        self.statuses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, index: usize, update: impl FnOnce(&mut RouteStatus)) {
        if let Some(status) = self.statuses().get_mut(index) {
            update(status);
        }
        self.changes.send_replace(());
    }

    /// Lets all routes read now, for this cause, and poll from then on.
    pub(super) fn wake(&self, cause: WakeCause) {
        self.signal.send_modify(|signal| *signal = Signal { generation: signal.generation + 1, awake: true, cause });
    }

    pub(super) fn set_listening(&self, listening: bool) {
        self.listening.store(listening, Relaxed);
    }

    pub(super) fn is_listening(&self) -> bool {
        self.listening.load(Relaxed)
    }

    /// Lets no route poll by itself.
    pub(super) fn sleep(&self) {
        self.signal.send_modify(|signal| signal.awake = false);
    }

    /// Wakes the routes for good when dropped.
    pub(super) fn wake_on_drop(self: &Arc<Self>) -> impl Drop + use<> {
        WakeOnDrop(Arc::clone(self))
    }

    /// Returns when all routes have read since the last call and for `linger` nothing was found. A process that owns
    /// nothing never is idle: it has no reason to hold the key.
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

    /// Lets each route read once, for this cause, and tells what they found together.
    pub(super) async fn read_once_more(&self, cause: WakeCause) -> Input {
        let mut changes = self.changes.subscribe();
        let found = self.found_count();
        self.signal.send_modify(|signal| (signal.generation, signal.cause) = (signal.generation + 1, cause));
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

    /// Returns when a route finds something.
    pub(super) async fn until_events_found(&self) {
        let mut changes = self.changes.subscribe();
        let found = self.found_count();
        while self.found_count() == found {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// How many of them own something, and so read.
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

    /// How often routes have found something.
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

/// Returns a wakeup source for one route.
#[derive(Debug)]
pub(super) struct RouteWakeup {
    routes: Arc<Routes>,
    index: usize,
    signal: watch::Receiver<Signal>,
    /// The latest call when the last read began.
    read_generation: u64,
    attempt: u32,
    /// When the poll that was begun ends: a dropped `wait` must not begin anew.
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
            let Signal { generation, awake, cause } = *self.signal.borrow_and_update();
            if generation > self.read_generation {
                self.attempt = 1;
                break cause;
            }
            if !awake {
                self.due = None;
                if self.signal.changed().await.is_err() {
                    // Only when the doorbell's memory is gone, which this route holds itself.
                    return std::future::pending().await;
                }
                continue;
            }
            let poll = POLL_BACKOFF.delay(self.attempt);
            // A tenth of jitter keeps many relays from polling in step.
            let due = *self.due.get_or_insert_with(|| Instant::now() + poll.mul_f64(0.95 + 0.1 * fastrand::f64()));
            tokio::select! {
                () = sleep_until(due) => {
                    self.attempt = self.attempt.saturating_add(1);
                    break WakeCause::Poll;
                }
                // The sender lives as long as the routes that this wake-up holds.
                _ = self.signal.changed() => {}
            }
        };
        self.due = None;
        cause
    }

    fn is_listening(&self) -> Option<bool> {
        Some(self.routes.is_listening())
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
