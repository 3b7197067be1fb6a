//! Injects deliberate defects. The history checker must detect each one, and must pass the same scenario without it.
//!
//! Most scenarios use dedicated servers, because other activity can mask a missed event. Some defects cannot be
//! injected from outside and are covered by model tests instead. `outbox-pg/src/reader/cursor/tests` covers deriving
//! the low watermark from a snapshot and forgetting settled IDs too early. `outbox-pg/src/doorbell/state/tests.rs`
//! covers notifying other relays before the doorbell lock is released.

mod store;

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, Receipt, Store};
use outbox_relay::{OnDead, RouteConfig, RouteHealth};
use outbox_testkit::history::Verdict;
use sqlx::{Connection as _, PgConnection};
use tokio::task::JoinHandle;

use self::store::{Bug, FaultyStore, Gate};
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::embedded::{config, quiet_relay};
use crate::fixtures::load;
use crate::fixtures::recorder::Recorder;

/// How long to wait before concluding that an event will not arrive.
const GRACE_PERIOD: Duration = Duration::from_millis(300);

/// An in-process relay. Dropping it aborts its task, which simulates a crash.
struct Running {
    health: RouteHealth,
    task: JoinHandle<()>,
}

impl Running {
    fn start(config: RouteConfig, store: Arc<dyn Store>, publisher: Arc<dyn Publisher>) -> Self {
        let relay = quiet_relay(store).publish(config, publisher).build().unwrap();
        let health = relay.health().routes()[0].clone();
        let task = tokio::spawn(async move { relay.run(std::future::pending()).await.unwrap() });
        Self { health, task }
    }

    async fn owns(&self) {
        until("the relay owns its share", || async { self.health.status().owner }).await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A publisher that does not respond while its gate is closed.
#[derive(Debug)]
struct Gated {
    recorder: Arc<Recorder>,
    gate: Gate,
    /// Whether to acknowledge events immediately, although they are sent only when the gate opens.
    acks_early: bool,
    /// The error kind to inject, and the number of calls that still fail.
    fails: Option<(ErrorKind, AtomicUsize)>,
    capabilities: Capabilities,
}

impl Gated {
    fn new(recorder: &Arc<Recorder>) -> Self {
        let (recorder, gate, capabilities) = (Arc::clone(recorder), Gate::open(), Capabilities::CAUTIOUS);
        Self { recorder, gate, acks_early: false, fails: None, capabilities }
    }
}

#[async_trait]
impl Publisher for Gated {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("gated")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if self.acks_early {
            let (recorder, gate, events) = (Arc::clone(&self.recorder), self.gate.clone(), events.to_vec());
            let taken = events.len();
            tokio::spawn(async move {
                gate.pass().await;
                recorder.publish(&events).await
            });
            let mut report = PublishReport::unfilled(taken);
            (0..taken).for_each(|index| report.set(index, Ok(Receipt::confirmed())));
            return report;
        }
        self.gate.pass().await;
        let failing = self
            .fails
            .as_ref()
            .filter(|(_, left)| left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok());
        let Some((kind, _)) = failing else { return self.recorder.publish(events).await };
        // Fail the first event of the batch and publish the rest.
        let passed = self.recorder.publish(&events[1..]).await;
        let mut report = PublishReport::unfilled(events.len());
        report.set(0, Err(PublishError::new(*kind, "planted")));
        for (index, outcome) in passed.into_outcomes(events.len() - 1).into_iter().enumerate() {
            report.set(index + 1, outcome);
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

async fn scenario() -> (Database, Arc<Recorder>) {
    let db = Database::own().await;
    load::prepare(&db).await;
    (db, Recorder::new())
}

/// For defects that do not depend on the reader, which other activity on the server cannot mask.
async fn shared_scenario() -> (Database, Arc<Recorder>) {
    let db = Database::shared("defects");
    load::prepare(&db).await;
    (db, Recorder::new())
}

/// Waits until `relay` is the only live relay and owns every bucket. An expired lease may remain, because its row is
/// deleted only when a relay joins or acquires buckets.
async fn owns_all(relay: &Running, db: &Database) {
    relay.owns().await;
    let all = "SELECT count(*) FROM (SELECT FROM outbox.buckets AS b JOIN outbox.relays AS r ON r.id = b.owner
                WHERE r.lease_end > now() GROUP BY b.owner HAVING count(*) = 64) AS owners
                WHERE (SELECT count(*) FROM outbox.relays WHERE lease_end > now()) = 1";
    until("one relay owns all buckets", || async { db.number(all).await == 1 }).await;
}

async fn commit(conn: &mut PgConnection, aggregate: &str) {
    let mut tx = conn.begin().await.unwrap();
    load::write(&mut tx, aggregate).await.unwrap();
    tx.commit().await.unwrap();
}

/// Waits for `arrivals` distinct events and any stragglers, then runs the history checker.
async fn verdict(db: &Database, recorder: &Recorder, arrivals: usize) -> Verdict {
    recorder.wait_distinct(arrivals).await;
    pass(GRACE_PERIOD).await;
    let verdict = load::history(db).await.judge(recorder.arrivals());
    println!("{verdict}");
    verdict
}

/// An open transaction holds an aggregate's first event while another aggregate's event is delivered. That transaction
/// and the aggregate's next event then both commit between two reads.
async fn late_commit(bug: Bug) -> Verdict {
    let (db, recorder) = scenario().await;
    let store = FaultyStore::new(&db.url(), bug);
    let relay = Running::start(config(), Arc::<FaultyStore>::clone(&store), Arc::<Recorder>::clone(&recorder));
    relay.owns().await;
    let (mut first, mut second) = (db.connect().await, db.connect().await);
    let mut late = first.begin().await.unwrap();
    load::write(&mut late, "late").await.unwrap();
    commit(&mut db.connect().await, "other").await;
    recorder.wait_distinct(1).await;
    let closed = store.reads.write().await;
    late.commit().await.unwrap();
    commit(&mut second, "late").await;
    drop(closed);
    let arrivals = if bug == Bug::NoLookBack { 2 } else { 3 };
    verdict(&db, &recorder, arrivals).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn checker_detects_missing_or_delayed_look_back() {
    let control = late_commit(Bug::None).await;
    assert!(control.holds() && control.committed == 3, "{control}");
    assert_eq!(late_commit(Bug::NoLookBack).await.lost, 1);
    assert_eq!(late_commit(Bug::LookBackByTimer).await.order_violations, 1);
    assert_eq!(late_commit(Bug::OtherSnapshot).await.order_violations, 1);
}

/// The relay crashes after the publisher has accepted events but before it has sent them.
async fn crash_before_acknowledgement(acks_early: bool) -> Verdict {
    let (db, recorder) = scenario().await;
    let mut dying = Gated::new(&recorder);
    dying.acks_early = acks_early;
    dying.gate.set_open(false);
    let relay = Running::start(config(), FaultyStore::new(&db.url(), Bug::None), Arc::new(dying));
    relay.owns().await;
    for number in 0..5 {
        commit(&mut db.connect().await, &format!("a{number}")).await;
    }
    if acks_early {
        until("all events are settled", || async { db.count("events").await == 0 }).await;
    } else {
        until("all events are in flight", || async { relay.health.gauges().in_flight == 5 }).await;
    }
    drop(relay);
    let next = Running::start(config(), FaultyStore::new(&db.url(), Bug::None), Arc::<Recorder>::clone(&recorder));
    owns_all(&next, &db).await;
    verdict(&db, &recorder, if acks_early { 0 } else { 5 }).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn checker_detects_premature_acknowledgement() {
    let control = crash_before_acknowledgement(false).await;
    assert!(control.holds() && control.committed == 5, "{control}");
    assert_eq!(crash_before_acknowledgement(true).await.lost, 5);
}

/// Two relays share the route. One never gets acknowledgements and then crashes. By then the other relay's cursor has
/// moved past the crashed relay's events, so it must rescan the buckets that it takes over.
async fn crash_of_peer(bug: Bug) -> Verdict {
    let (db, recorder) = scenario().await;
    // Keep the default lease. A survivor that lost its lease would rescan its buckets.
    let survivor = Running::start(config(), FaultyStore::new(&db.url(), bug), Arc::<Recorder>::clone(&recorder));
    survivor.owns().await;
    let silent = Gated::new(&recorder);
    silent.gate.set_open(false);
    let dying = Running::start(config(), FaultyStore::new(&db.url(), Bug::None), Arc::new(silent));
    dying.owns().await;
    let halves = "SELECT count(*) FROM (SELECT FROM outbox.buckets GROUP BY owner HAVING count(*) = 32) AS owners";
    until("each relay owns half of the buckets", || async { db.number(halves).await == 2 }).await;
    // Commit all events at once, so that the stalled relay sends its events in one or two publish calls. Its calls
    // never return, and it makes at most 16 concurrently.
    let mut conn = db.connect().await;
    let mut tx = conn.begin().await.unwrap();
    for number in 0..40 {
        load::write(&mut tx, &format!("a{number}")).await.unwrap();
    }
    tx.commit().await.unwrap();
    until("the survivor has delivered its own events", || async {
        let held = dying.health.gauges().in_flight;
        held > 0 && recorder.distinct() as u64 + held == 40
    })
    .await;
    drop(dying);
    owns_all(&survivor, &db).await;
    let arrivals = if bug == Bug::NoCatchUp { recorder.distinct() } else { 40 };
    verdict(&db, &recorder, arrivals).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn checker_detects_events_lost_by_a_relay_that_does_not_rescan_after_a_takeover() {
    let control = crash_of_peer(Bug::None).await;
    assert!(control.holds() && control.committed == 40, "{control}");
    assert!(crash_of_peer(Bug::NoCatchUp).await.lost > 0);
}

/// A relay freezes before writing back a dead letter. Another relay takes over and is about to publish the same event.
async fn late_write_back(bug: Bug) -> Verdict {
    let (db, recorder) = scenario().await;
    let mut config = config().with_on_dead(OnDead::Continue);
    config.lease = RouteConfig::MIN_LEASE;
    let frozen = FaultyStore::new(&db.url(), bug);
    let mut rejecting = Gated::new(&recorder);
    rejecting.fails = Some((ErrorKind::Rejected, AtomicUsize::new(1)));
    let rejecting = Arc::new(rejecting);
    let first = Running::start(config.clone(), Arc::<FaultyStore>::clone(&frozen), Arc::<Gated>::clone(&rejecting));
    first.owns().await;
    frozen.write_backs.set_open(false);
    commit(&mut db.connect().await, "a").await;
    let left = || rejecting.fails.as_ref().map_or(0, |(_, left)| left.load(Relaxed));
    until("the event is rejected", || async { left() == 0 }).await;
    frozen.renewals.set_open(false);
    let second = Gated::new(&recorder);
    second.gate.set_open(false);
    let gate = second.gate.clone();
    let second = Running::start(config, FaultyStore::new(&db.url(), Bug::None), Arc::new(second));
    until("the second relay has the event in flight", || async { second.health.gauges().in_flight == 1 }).await;
    frozen.write_backs.set_open(true);
    let arrivals = if bug == Bug::NoFencing {
        until("the late write-back is done", || async { db.count("dead_letters").await == 1 }).await;
        0
    } else {
        pass(GRACE_PERIOD).await;
        1
    };
    // The second relay crashes before the broker receives the event.
    drop(second);
    gate.set_open(false);
    drop(first);
    let third = Running::start(
        crate::fixtures::embedded::config(),
        FaultyStore::new(&db.url(), Bug::None),
        Arc::<Recorder>::clone(&recorder),
    );
    owns_all(&third, &db).await;
    verdict(&db, &recorder, arrivals).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn checker_detects_unfenced_write_back() {
    let control = late_write_back(Bug::None).await;
    assert!(control.holds() && control.committed == 1, "{control}");
    assert_eq!(late_write_back(Bug::NoFencing).await.lost, 1);
}

/// The ID sequence restarts while an acknowledged event is about to be deleted.
async fn reused_ids(bug: Bug) -> Verdict {
    let (db, recorder) = shared_scenario().await;
    let store = FaultyStore::new(&db.url(), bug);
    let relay = Running::start(config(), Arc::<FaultyStore>::clone(&store), Arc::<Recorder>::clone(&recorder));
    relay.owns().await;
    store.settles.set_open(false);
    commit(&mut db.connect().await, "a").await;
    recorder.wait_distinct(1).await;
    let closed = store.reads.write().await;
    let mut conn = db.connect().await;
    run(&mut conn, "TRUNCATE outbox.events RESTART IDENTITY").await;
    commit(&mut conn, "b").await;
    store.settles.set_open(true);
    let arrivals = if bug == Bug::SettlesById {
        until("the settle is done", || async { db.count("events").await == 0 }).await;
        1
    } else {
        pass(GRACE_PERIOD).await;
        2
    };
    drop(closed);
    verdict(&db, &recorder, arrivals).await
}

#[tokio::test(flavor = "multi_thread")]
async fn checker_detects_settle_that_matches_row_id_but_not_event_id() {
    let control = reused_ids(Bug::None).await;
    assert!(control.holds() && control.committed == 2, "{control}");
    assert_eq!(reused_ids(Bug::SettlesById).await.lost, 1);
}

/// The first of an aggregate's two events fails. If the publisher falsely declares that it keeps order within a batch,
/// the second event overtakes the first.
async fn failed_head(keeps_order_in_batch: bool) -> Verdict {
    let (db, recorder) = shared_scenario().await;
    let store = FaultyStore::new(&db.url(), Bug::None);
    let closed = store.reads.write().await;
    let mut failing = Gated::new(&recorder);
    failing.fails = Some((ErrorKind::Failed, AtomicUsize::new(1)));
    failing.capabilities.keeps_order_in_batch = keeps_order_in_batch;
    let relay = Running::start(config(), Arc::<FaultyStore>::clone(&store), Arc::new(failing));
    relay.owns().await;
    commit(&mut db.connect().await, "a").await;
    commit(&mut db.connect().await, "a").await;
    drop(closed);
    verdict(&db, &recorder, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn checker_detects_later_event_overtaking_a_retry() {
    let control = failed_head(false).await;
    assert!(control.holds() && control.committed == 2, "{control}");
    assert_eq!(failed_head(true).await.order_violations, 1);
}
