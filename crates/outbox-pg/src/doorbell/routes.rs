//! Tracks whether the routes of a relay are idle, and tells them when to read.
//!
//! Between its reads, a route waits on a `RouteWakeup`. The doorbell controls all of them through [`Routes`]. Either
//! the routes poll, or they read only when the doorbell requests it:
//!
//! - After a commit notification, it requests a read from the routes that may own the event.
//! - Before the relay sleeps, and periodically while it sleeps, it requests a read from all routes.
//!
//! A read that was already running when a request came may miss the commit in question. Each request therefore
//! increments the route's generation counter, and each read notes the generation at its start. A route counts as idle
//! only once a read of the current generation has left nothing to read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::{Buckets, Selection, WakeCause};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::hint::Hint;

/// The state that the doorbell shares with the routes of its relay. Each route has a `RouteWakeup`.
#[derive(Debug)]
pub(super) struct Routes {
    routes: Mutex<Vec<Route>>,
    /// Signals every change to a route's state or its count of reads.
    changes: watch::Sender<()>,
    /// Whether the listening session is open.
    listening: AtomicBool,
}

impl Routes {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { routes: Mutex::default(), changes: watch::Sender::new(()), listening: AtomicBool::new(false) })
    }

    /// Adds a route, which polls at first. Returns its index, and a receiver for what the doorbell asks of it.
    pub(super) fn add(&self) -> (usize, watch::Receiver<Signal>) {
        let initial = Signal { generation: 0, is_polling: true, cause: WakeCause::Doorbell, until: ReadUntil::Empty };
        let (signal_sender, signal) = watch::channel(initial);

        let mut routes = self.routes.lock();
        routes.push(Route {
            signal_sender,
            state: RouteState::Inactive,
            scope: None,
            last_notified_transaction: None,
            nonempty_reads: 0,
        });
        (routes.len() - 1, signal)
    }

    /// Makes all routes read now, for this `cause`, and poll afterwards.
    pub(super) fn start_polling(&self, cause: WakeCause) {
        for route in &*self.routes.lock() {
            route.request_read(cause, ReadUntil::Empty);
            route.set_polling(true);
        }
    }

    /// Makes all routes read now and poll afterwards, because no notifications arrive. A commit may be waiting, so the
    /// cause is `Doorbell`, which starts the reads at once. Those for a `Check` are staggered.
    pub(super) fn fall_back_to_polling(&self) {
        self.start_polling(WakeCause::Doorbell);
    }

    /// Returns a guard whose drop records that the doorbell no longer listens, and makes all routes poll.
    pub(super) fn fall_back_on_drop(self: &Arc<Self>) -> impl Drop + use<> {
        FallBackOnDrop(Arc::clone(self))
    }

    pub(super) fn stop_polling(&self) {
        for route in &*self.routes.lock() {
            route.set_polling(false);
        }
    }

    /// Makes every route start a new read, for the commits that may not have notified.
    pub(super) fn request_read_from_all(&self, until: ReadUntil) {
        for route in &*self.routes.lock() {
            route.request_read(WakeCause::Check, until);
        }
    }

    /// Makes the routes that may own a notified event start a new read. Returns how many of them are active, and so
    /// will read.
    pub(super) fn request_read_from_owners(&self, hint: &Hint) -> u32 {
        let mut reader_count = 0;
        for route in &mut *self.routes.lock() {
            if !route.must_read_for(hint) {
                continue;
            }

            route.last_notified_transaction = hint.transaction;
            route.request_read(WakeCause::Doorbell, ReadUntil::EndOfTable);
            if route.is_active() {
                reader_count += 1;
            }
        }
        reader_count
    }

    pub(super) fn set_listening(&self, listening: bool) {
        self.listening.store(listening, Relaxed);
    }

    pub(super) fn is_listening(&self) -> bool {
        self.listening.load(Relaxed)
    }

    /// Waits until the relay [may sleep](Self::may_sleep), and no route has found events for `linger`.
    pub(super) async fn wait_until_idle(&self, linger: Duration) {
        loop {
            self.wait_until(|| self.may_sleep()).await;
            if linger.is_zero() {
                return;
            }

            let count_before = self.nonempty_reads();
            sleep(linger).await;
            if self.may_sleep() && self.nonempty_reads() == count_before {
                return;
            }
        }
    }

    /// Waits until more than `count` reads have found events.
    pub(super) async fn wait_until_nonempty_reads_exceed(&self, count: u64) {
        self.wait_until(|| self.nonempty_reads() > count).await;
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.changes.subscribe();
        while !condition() {
            let _ = changes.changed().await; // cannot fail, because `self` has the sender
        }
    }

    /// Whether any route owns buckets and can read them.
    pub(super) fn is_any_active(&self) -> bool {
        self.routes.lock().iter().any(Route::is_active)
    }

    /// Whether all routes are idle, and at least one is active. A sleeping relay makes producers send notifications,
    /// which slows them down, and a relay without an active route has no use for those.
    fn may_sleep(&self) -> bool {
        let routes = self.routes.lock();
        routes.iter().any(Route::is_active) && routes.iter().all(Route::is_idle)
    }

    /// Returns the number of reads that found events, summed over all routes.
    pub(super) fn nonempty_reads(&self) -> u64 {
        self.routes.lock().iter().map(|route| route.nonempty_reads).sum()
    }

    /// Returns the number of buckets that a route of this relay owns on average.
    pub(super) fn buckets_per_route(&self) -> usize {
        let routes = self.routes.lock();
        routes.iter().map(Route::assumed_bucket_count).sum::<usize>() / routes.len().max(1)
    }

    pub(super) fn set_state(&self, index: usize, state: RouteState) {
        self.update(index, |route| route.state = state);
    }

    pub(super) fn set_scope(&self, index: usize, selection: &Selection, buckets: Buckets) {
        self.update(index, |route| route.scope = Some((selection.clone(), buckets)));
    }

    pub(super) fn record_nonempty_read(&self, index: usize) {
        self.update(index, |route| {
            route.state = RouteState::Reading;
            route.nonempty_reads += 1;
        });
    }

    /// Changes one route, and wakes the tasks that wait for a change.
    fn update(&self, index: usize, update: impl FnOnce(&mut Route)) {
        if let Some(route) = self.routes.lock().get_mut(index) {
            update(route);
        }
        self.changes.send_replace(());
    }
}

/// The doorbell's view of one route.
#[derive(Debug)]
struct Route {
    signal_sender: watch::Sender<Signal>,
    state: RouteState,
    /// The route's filter and the buckets that it owns, or `None` until it has reported them.
    scope: Option<(Selection, Buckets)>,
    /// The ID of the last producer transaction whose notification made the route read.
    last_notified_transaction: Option<u64>,
    nonempty_reads: u64,
}

impl Route {
    fn request_read(&self, cause: WakeCause, until: ReadUntil) {
        self.signal_sender.send_modify(|signal| {
            signal.generation += 1;
            signal.cause = cause;
            signal.until = until;
        });
    }

    fn set_polling(&self, is_polling: bool) {
        self.signal_sender.send_modify(|signal| signal.is_polling = is_polling);
    }

    fn is_active(&self) -> bool {
        self.state != RouteState::Inactive
    }

    fn is_idle(&self) -> bool {
        match self.state {
            RouteState::Inactive => true,
            RouteState::Reading => false,
            RouteState::Waiting { read_generation } => read_generation >= self.signal_sender.borrow().generation,
        }
    }

    /// Whether a commit notification with this hint requires a read, because its event may belong to the route.
    ///
    /// A transaction can send several notifications. Its events become visible together, so one read is enough.
    fn must_read_for(&self, hint: &Hint) -> bool {
        let is_repeat = hint.transaction.is_some() && hint.transaction == self.last_notified_transaction;
        if is_repeat {
            return false;
        }

        match &self.scope {
            Some((selection, buckets)) => hint.concerns(selection, *buckets),
            None => true,
        }
    }

    /// Returns the number of buckets that the route owns. Until it has reported them, it counts as owning all.
    fn assumed_bucket_count(&self) -> usize {
        match &self.scope {
            Some((_, buckets)) => buckets.len(),
            None => Buckets::COUNT,
        }
    }
}

/// The activity of one route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteState {
    /// The route does not read, because it owns no buckets or is reopening its reader.
    Inactive,
    /// The route is reading, has found events or has no room for more.
    Reading,
    /// The route's last read started in `read_generation`, and left nothing to read.
    Waiting { read_generation: u64 },
}

/// What the doorbell asks of one route.
#[derive(Debug, Clone, Copy)]
pub(super) struct Signal {
    /// Incremented to make the route read. Only a read that starts after the increment satisfies the request.
    pub(super) generation: u64,
    /// Whether the route polls on its own.
    pub(super) is_polling: bool,
    /// The reason for the latest request.
    pub(super) cause: WakeCause,
    /// How far the route must read for the latest request.
    pub(super) until: ReadUntil,
}

/// When a route may stop reading and wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadUntil {
    /// Only after a read that finds nothing.
    Empty,
    /// As soon as a read reaches the end of the table, even if it has found events. That is enough after a commit
    /// notification, because any commit that the read misses will notify too.
    EndOfTable,
}

struct FallBackOnDrop(Arc<Routes>);

impl Drop for FallBackOnDrop {
    fn drop(&mut self) {
        self.0.set_listening(false);
        self.0.fall_back_to_polling();
    }
}
