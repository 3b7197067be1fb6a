//! A store that rejects writes to individual rows or returns too few results.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Acquisition, Buckets, Condition, Confirmed, ErrorKind, EventId, Lane, Ownership, Promotion, Renewal, RetryState,
    RouteReport, Routes, Selection, Store, StoreError, StoreErrorKind, WriteBack, WriteBackStatus,
};
use outbox_relay::{Relay, Rest};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::engine::fixture::{MILLI, SECOND, config, dead_lettering, elapse, event, insert, quiet_relay};

/// A predicate that decides whether the store accepts a write-back.
type AcceptsWrite = Box<dyn Fn(&WriteBack) -> bool + Send + Sync>;

/// Wraps the memory store and fails every statement that touches a row chosen by the test.
struct RejectingStore {
    store: MemoryStore,
    accepts: Mutex<AcceptsWrite>,
    /// A row that can't be deleted.
    undeletable: Mutex<Option<i64>>,
    deletions: AtomicUsize,
    statements: Mutex<Vec<Vec<i64>>>,
    /// The results of `write_back` and `retry_states` are truncated to this length.
    max_results: usize,
    /// The number of upcoming `promote` calls that find only rejected scheduled events.
    rejected_promotions: AtomicUsize,
}

impl std::fmt::Debug for RejectingStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RejectingStore").finish_non_exhaustive()
    }
}

impl RejectingStore {
    fn new(store: &MemoryStore, accepts: impl Fn(&WriteBack) -> bool + Send + Sync + 'static) -> Self {
        let accepts = Mutex::new(Box::new(accepts) as AcceptsWrite);
        let (undeletable, deletions, statements) = (Mutex::default(), AtomicUsize::new(0), Mutex::default());
        let rejected_promotions = AtomicUsize::new(0);
        Self {
            store: store.clone(),
            accepts,
            undeletable,
            deletions,
            statements,
            max_results: usize::MAX,
            rejected_promotions,
        }
    }
}

#[async_trait]
impl Store for RejectingStore {
    async fn acquire(
        &self,
        route: &Selection,
        lease: Duration,
        report: &RouteReport,
    ) -> Result<Acquisition, StoreError> {
        self.store.acquire(route, lease, report).await
    }

    async fn take_more(&self, ownership: &Ownership) -> Result<Acquisition, StoreError> {
        self.store.take_more(ownership).await
    }

    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        self.store.give_back(ownership, buckets).await
    }

    async fn renew(
        &self,
        ownership: &Ownership,
        condition: &Condition,
        report: &RouteReport,
    ) -> Result<Renewal, StoreError> {
        self.store.renew(ownership, condition, report).await
    }

    async fn release(&self, ownership: &Ownership) -> Result<(), StoreError> {
        self.store.release(ownership).await
    }

    async fn open_lane(&self, ownership: &Ownership) -> Result<Box<dyn Lane>, StoreError> {
        self.store.open_lane(ownership).await
    }

    async fn open_unrouted_lane(&self, routes: &Routes) -> Result<Box<dyn Lane>, StoreError> {
        self.store.open_unrouted_lane(routes).await
    }

    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError> {
        self.deletions.fetch_add(1, Relaxed);
        let undeletable = *self.undeletable.lock().expect("the mutex is not poisoned");
        if undeletable.is_some_and(|id| confirmed.iter().any(|event| event.id == id)) {
            return Err(StoreError::new(StoreErrorKind::Failed, "a foreign key refers to it"));
        }
        self.store.settle(route, confirmed).await
    }

    async fn promote(&self, route: &str) -> Result<Promotion, StoreError> {
        if self.rejected_promotions.try_update(Relaxed, Relaxed, |calls| calls.checked_sub(1)).is_ok() {
            let refusal = Some(StoreError::new(StoreErrorKind::Failed, "a custom check constraint"));
            return Ok(Promotion { events: 0, more: true, refusal });
        }
        self.store.promote(route).await
    }

    async fn write_back(
        &self,
        ownership: &Ownership,
        changes: &[WriteBack],
    ) -> Result<Vec<WriteBackStatus>, StoreError> {
        self.statements
            .lock()
            .expect("the mutex is not poisoned")
            .push(changes.iter().map(|change| change.id).collect());
        if !changes.iter().all(|change| (self.accepts.lock().expect("the mutex is not poisoned"))(change)) {
            return Err(StoreError::new(StoreErrorKind::Failed, "the table refuses it"));
        }
        let mut statuses = self.store.write_back(ownership, changes).await?;
        statuses.truncate(self.max_results);
        Ok(statuses)
    }

    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        self.store.forget_deaths(ownership, buckets).await
    }

    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> Result<Vec<RetryState>, StoreError> {
        let mut states = self.store.retry_states(route, waiting).await?;
        states.truncate(self.max_results);
        Ok(states)
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_write_back_delays_only_its_event() {
    let store = MemoryStore::new();
    let rejecting = Arc::new(RejectingStore::new(&store, |change| change.id != 300));
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::fail(ErrorKind::Rejected)));
    insert(&store, 1..=500);
    let config = dead_lettering().with_poll_interval(SECOND);
    let relay = quiet_relay(Arc::<RejectingStore>::clone(&rejecting))
        .publish(config, Arc::<MemoryPublisher>::clone(&publisher))
        .build()
        .unwrap();
    let (health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
    let task = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    store.wait_until(|view| view.dead_letters().len() == 499).await;
    elapse(SECOND).await;
    assert_eq!(health.status().not_ready(), None, "one rejected row is not an outage");
    assert_eq!(health.gauges().refused_write_backs, 1);
    let statements = rejecting.statements.lock().unwrap().len();
    assert!(statements < 60, "{statements} statements for one bad row of 500");

    // The rejected row does not delay later events and is retried with a growing backoff.
    insert(&store, ["later"]);
    store.wait_until(|view| view.dead_letters().len() == 500).await;
    let before = rejecting.statements.lock().unwrap().len();
    elapse(600 * SECOND).await;
    let statements = rejecting.statements.lock().unwrap().len() - before;
    assert!((5..60).contains(&statements), "{statements} statements in ten minutes");
    *rejecting.accepts.lock().unwrap() = Box::new(|_| true);
    store.wait_until(|view| view.dead_letters().len() == 501).await;
    assert_eq!(store.view(|view| view.pending()), 0);
    shutdown.cancel();
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn undeletable_row_does_not_delay_other_events() {
    let store = MemoryStore::new();
    let rejecting = Arc::new(RejectingStore::new(&store, |_| true));
    *rejecting.undeletable.lock().unwrap() = Some(300);
    let publisher = Arc::new(MemoryPublisher::new());
    insert(&store, 1..=500);
    let mut config = config();
    config.window = 100;
    let relay = quiet_relay(Arc::<RejectingStore>::clone(&rejecting))
        .publish(config, Arc::<MemoryPublisher>::clone(&publisher))
        .build()
        .unwrap();
    let (health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
    let task = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    store.wait_until(|view| view.pending() == 1).await;
    assert_eq!(health.status().not_ready(), None, "one rejected row is not an outage");
    insert(&store, 501..=700);
    store.wait_until(|view| view.pending() == 1).await;
    elapse(SECOND).await;
    let before = rejecting.deletions.load(Relaxed);
    elapse(60 * SECOND).await;
    assert!(rejecting.deletions.load(Relaxed) - before <= 61, "the deletion is retried once per second");
    *rejecting.undeletable.lock().unwrap() = None;
    store.wait_until(|view| view.pending() == 0).await;
    publisher.view(|view| assert_eq!((view.delivered().len(), view.copies()), (700, 0)));
    shutdown.cancel();
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn error_text_that_the_database_rejects_is_replaced_with_a_short_ascii_message() {
    let store = MemoryStore::new();
    let rejecting = Arc::new(RejectingStore::new(&store, |change| !change.error.contains("as the test says")));
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, nth| match (event.id, nth) {
        (1, _) => Scripted::fail(ErrorKind::Rejected),
        (2, 1) => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    }));
    insert(&store, ["a", "b", "c"]);
    let relay =
        quiet_relay(rejecting).publish(dead_lettering(), Arc::<MemoryPublisher>::clone(&publisher)).build().unwrap();
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    store.wait_until(|view| view.pending() == 0).await;
    assert_eq!(publisher.delivered_ids(), [3, 2]);
    store.view(|view| {
        assert_eq!(view.dead_letters().len(), 1);
        let letter = &view.dead_letters()[0];
        assert!(letter.kind == "rejected" && letter.reason.is_ascii() && letter.reason.len() < 100, "{letter:?}");
    });
    shutdown.cancel();
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_rejected_write_back() {
    let store = MemoryStore::new();
    let rejecting = Arc::new(RejectingStore::new(&store, |_| false));
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::fail(ErrorKind::Rejected)));
    insert(&store, ["a"]);
    let relay = quiet_relay(Arc::<RejectingStore>::clone(&rejecting)).publish(config(), publisher).build().unwrap();
    let (health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
    let task = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    elapse(5 * SECOND).await;
    assert_eq!(health.gauges().refused_write_backs, 1);
    let asked = tokio::time::Instant::now();
    shutdown.cancel();
    task.await.unwrap().unwrap();
    assert!(asked.elapsed() < 2 * SECOND, "{:?}", asked.elapsed());
    assert_eq!(store.view(|view| view.pending()), 1, "the next relay sends it");
}

// A truncated result must not drop events from memory, because they would never be sent again.
#[tokio::test(start_paused = true)]
async fn no_event_is_lost_when_the_store_returns_too_few_write_back_results() {
    let store = MemoryStore::new();
    let mut rejecting = RejectingStore::new(&store, |_| true);
    rejecting.max_results = 1;
    let rejecting = Arc::new(rejecting);
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, nth| match nth {
        1 => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    }));
    insert(&store, 0..10);
    let mut config = config();
    (config.retry_initial, config.retry_max) = (10 * SECOND, 10 * SECOND);
    let relay = quiet_relay(Arc::<RejectingStore>::clone(&rejecting))
        .publish(config, Arc::<MemoryPublisher>::clone(&publisher))
        .build()
        .unwrap();
    let (health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
    let task = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    elapse(5 * SECOND).await;
    let reason = health.status().not_ready().unwrap_or_default();
    assert!(reason.contains("1 results for"), "the missing results are reported: {reason}");
    store.wait_until(|view| view.pending() == 0).await;
    assert_eq!(publisher.view(|view| (view.delivered().len(), view.copies())), (10, 0));
    assert!(rejecting.statements.lock().unwrap().iter().any(|ids| ids.len() > 1));
    shutdown.cancel();
    task.await.unwrap().unwrap();
}

/// The first 20 `promote` calls find only scheduled events that the database rejects. With 100 skipped per call, that
/// simulates 2,000 such events.
#[tokio::test(start_paused = true)]
async fn scheduled_event_behind_thousands_of_rejected_ones_is_promoted_in_seconds() {
    let store = MemoryStore::new();
    let mut rejecting = RejectingStore::new(&store, |_| true);
    *rejecting.rejected_promotions.get_mut() = 20;
    let rejecting = Arc::new(rejecting);
    store.schedule(&event("a"), SECOND);
    // Each relay needs its own publisher, because it closes the publisher when it stops.
    let relay = || {
        let (store, publisher) = (Arc::<RejectingStore>::clone(&rejecting), Arc::new(MemoryPublisher::new()));
        let relay = Relay::builder(store).publish(config(), Arc::<MemoryPublisher>::clone(&publisher)).build().unwrap();
        (relay, publisher)
    };
    let shutdown = CancellationToken::new();
    let (first, publisher) = relay();
    let task = tokio::spawn(first.run(shutdown.clone().cancelled_owned()));
    elapse(25 * SECOND).await;
    assert_eq!(publisher.view(|view| view.delivered().len()), 1);
    shutdown.cancel();
    task.await.unwrap().unwrap();

    // `run_until_idle` gets past rejected scheduled events without the usual delay between `promote` calls.
    rejecting.rejected_promotions.store(20, Relaxed);
    store.schedule(&event("b"), MILLI);
    elapse(MILLI).await;
    let begun = Instant::now();
    let (second, publisher) = relay();
    assert_eq!(second.run_until_idle(std::future::pending()).await.unwrap(), Rest::Idle);
    assert_eq!(publisher.view(|view| view.delivered().len()), 1);
    assert!(begun.elapsed() < 5 * SECOND, "{:?}", begun.elapsed());
}
