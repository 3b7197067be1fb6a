//! A barrier that suspends calls until the test releases them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

/// The timeout, on Tokio's clock, after which waits on the memory store and publisher panic. Long enough for any retry
/// schedule under paused time.
pub const PATIENCE: Duration = Duration::from_secs(3600);

/// A barrier that blocks calls until released. Clones share the barrier.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// use outbox_core::{RouteReport, Selection, Store};
/// use outbox_testkit::memory::{Call, Fault, Hold, MemoryStore};
///
/// let store = MemoryStore::new();
/// let hold = Hold::new();
/// store.script(Call::Acquire, Fault::HoldBefore(hold.clone()));
/// let (relay, route) = (store.clone(), Selection::everything("orders"));
/// let lease = std::time::Duration::from_secs(9);
/// let call = tokio::spawn(async move { relay.acquire(&route, lease, &RouteReport::default()).await });
/// hold.reached().await;
/// assert!(!call.is_finished());
/// hold.release();
/// assert!(call.await.unwrap().unwrap().owned().is_some());
/// # });
/// ```
#[derive(Debug, Clone)]
pub struct Hold {
    state: Arc<watch::Sender<State>>,
}

#[derive(Debug, Clone, Copy)]
struct State {
    arrivals: usize,
    released: bool,
}

impl Hold {
    /// Creates a closed barrier.
    #[must_use]
    pub fn new() -> Self {
        Self { state: Arc::new(watch::Sender::new(State { arrivals: 0, released: false })) }
    }

    /// Waits until a call has reached the barrier. Returns immediately if one already has.
    ///
    /// # Panics
    /// After [`PATIENCE`].
    pub async fn reached(&self) {
        self.reached_times(1).await;
    }

    /// Waits until this many calls in total have reached the barrier.
    ///
    /// # Panics
    /// After [`PATIENCE`].
    pub async fn reached_times(&self, times: usize) {
        let mut receiver = self.state.subscribe();
        let reached = receiver.wait_for(|state| state.arrivals >= times);
        // `self` owns the sender, so the channel cannot close and only the timeout can fail.
        let in_time = tokio::time::timeout(PATIENCE, reached).await.is_ok();
        assert!(in_time, "timed out waiting for a call to reach the hold: {self:?}");
    }

    /// Releases all waiting and future calls.
    pub fn release(&self) {
        self.state.send_modify(|state| state.released = true);
    }

    /// Registers an arrival at the barrier and waits until it is released.
    pub(super) async fn pass(&self) {
        let mut receiver = self.state.subscribe();
        self.state.send_modify(|state| state.arrivals += 1);
        // This cannot fail, because `self` keeps the sender alive.
        let _ = receiver.wait_for(|state| state.released).await;
    }
}

impl Default for Hold {
    fn default() -> Self {
        Self::new()
    }
}
