//! Takeover after crash detection through the liveness lock. Leases last an hour in these tests, so none expires.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Acquisition, Capabilities, Condition, Envelope, Ownership, PublishError, PublishReport, Publisher, RouteReport,
    Selection, Store as _,
};
use outbox_pg::{PgConfig, PgStore, SchemaName, migrate};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::postgres::{self, Pooler};
use outbox_testkit::services::process::Identity;
use outbox_testkit::services::require;
use sqlx::{Connection as _, PgConnection};
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{seconds, until};
use crate::fixtures::recorder::Recorder;
use crate::fixtures::relay::RelayConfig;
use crate::fixtures::{embedded, load};

const LEASE: Duration = seconds(3_600);

const LOCKS: &str = "pg_locks WHERE locktype = 'advisory' AND classid = 1869968483
                     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
const MARKERS: &str = "SELECT count(*) FROM outbox.relays WHERE condition->>'liveness' IS NOT NULL";

fn store(config: &PgConfig) -> PgStore {
    PgStore::new(config, "test").unwrap().with_crash_detection()
}

async fn wait_for(db: &Database, query: &str, expected: i64) {
    let mut connection = db.connect().await;
    until(&format!("{query} returns {expected}"), async || number(&mut connection, query).await == expected).await;
}

/// Simulates a relay on the route, but renews its lease only when the test calls `renew`. Dropping it closes its
/// connections, as a crash does.
struct Member {
    store: PgStore,
    ownership: Ownership,
}

impl Member {
    async fn join(store: PgStore) -> Self {
        let joined = store.acquire(&Selection::everything("orders"), LEASE, &RouteReport::default()).await.unwrap();
        let Acquisition::Owned(ownership) = joined else { panic!("{joined:?}") };
        let member = Self { store, ownership };
        member.renew().await;
        member
    }

    async fn with_marker(db: &Database, config: &PgConfig) -> Self {
        let member = Self::join(store(config)).await;
        let marked = format!("{MARKERS} AND id = '{}'", member.ownership.owner);
        until("the relay has a marker", async || {
            member.renew().await;
            db.number(&marked).await == 1
        })
        .await;
        member
    }

    async fn renew(&self) {
        assert!(
            self.store.renew(&self.ownership, &Condition::default(), &RouteReport::default()).await.unwrap().is_held()
        );
    }
}

/// Asserts that crash detection evicts none of the existing relays. It crashes an additional relay and waits for its
/// eviction, by which time any other relay that looked crashed would have been evicted too.
async fn assert_no_member_is_evicted(db: &Database, url: &str) {
    let (config, members) = (PgConfig::new(url), db.count("relays").await);
    let observer = Member::with_marker(db, &config).await;
    let crashed = Member::with_marker(db, &config).await.ownership.owner;
    until("the crashed relay is evicted", async || {
        observer.renew().await;
        db.number(&format!("SELECT count(*) FROM outbox.relays WHERE id = '{crashed}'")).await == 0
    })
    .await;
    observer.store.release(&observer.ownership).await.unwrap();
    assert_eq!(db.count("relays").await, members);
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_of_a_killed_relay_resumes_delivery_without_waiting_for_the_lease_to_expire() {
    let db = Database::shared("crash_kill");
    let config = RelayConfig::new(&db.url());
    let config = config.with("route.0.stdout", "{}").with("relay.lease", "1h");
    let mut relay = config.start_with(&[]).await;
    // Replace the killed relay twice. The second replacement has a different route configuration, so it starts on
    // standby.
    for successor in [config.clone(), config.with("route.0.name", "renamed")] {
        wait_for(&db, MARKERS, 1).await;
        relay.kill9().await;
        let event = db.psql("SELECT outbox.enqueue('order', '1', 'placed', '1')");
        relay = successor.start_with(&[]).await;
        wait_for(&db, "SELECT count(*) FROM outbox.events", 0).await;
        assert!(relay.output().contains(&event));
    }
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_relay_with_crash_detection_disabled_keeps_its_lease() {
    let db = Database::shared("crash_disabled");
    let config = RelayConfig::new(&db.url());
    let config = config.with("route.0.stdout", "{}").with("route.0.name", "orders").with("relay.lease", "1h");
    // The other members would evict a relay that only prints.
    let config = config.with("route.0.destination_id", "log");
    let relay = config.with("relay.crash_detection", "false").start_with(&[]).await;
    wait_for(&db, "SELECT count(renewed_at) FROM outbox.relays", 1).await;
    relay.kill9().await;
    assert_no_member_is_evicted(&db, &db.url()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_is_not_evicted_if_it_regains_its_liveness_lock_or_renews_its_lease() {
    let db = Database::shared("crash_reconnect");
    let _reconnecting = Member::with_marker(&db, &PgConfig::new(db.url())).await;
    let backend = db.number(&format!("SELECT pid::bigint FROM {LOCKS}")).await;
    db.psql(&format!("SELECT pg_terminate_backend({backend})"));
    wait_for(&db, &format!("SELECT count(*) FROM {LOCKS} AND pid <> {backend}"), 1).await;

    let proxy = FaultProxy::start(db.authority()).await.unwrap();
    let renewing = Member::with_marker(&db, &PgConfig::new(db.url()).with_listen_url(proxy.url_for(&db.url()))).await;
    proxy.set_mode(Mode::Refuse);
    wait_for(&db, &format!("SELECT count(*) FROM {LOCKS}"), 1).await;
    renewing.renew().await;
    assert_no_member_is_evicted(&db, &db.url()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn database_restart_is_not_mistaken_for_a_relay_crash() {
    let options = postgres::Options::default().with_setting("synchronous_commit", "on");
    let mut db = Database::own_with(options).await;
    run(&mut db.connect().await, &migrate::roles_sql(&SchemaName::default())).await;
    db.psql("CREATE ROLE unprivileged LOGIN IN ROLE outbox_relay");
    let url = db.url().replace("postgres@", "unprivileged@");

    // A dropped `Member` simulates a live relay that loses its connections in the database restart below and has not
    // reconnected yet.
    drop(Member::with_marker(&db, &PgConfig::new(&url)).await);
    block_in_place(|| db.server().restart(postgres::Mode::Fast)).unwrap();
    assert_no_member_is_evicted(&db, &url).await;

    // After a backend crash, the server ends all sessions but keeps its start time. That must not cause evictions
    // either.
    drop(Member::with_marker(&db, &PgConfig::new(&url)).await);
    let (mut victim, mut bystander) = (db.connect().await, db.connect().await);
    let backend = number(&mut victim, "SELECT pg_backend_pid()::bigint").await;
    Identity::of(backend.try_into().unwrap()).unwrap().signal("KILL").unwrap();
    until("the server ends all sessions", async || bystander.ping().await.is_err()).await;
    until("the server has recovered", async || PgConnection::connect(&url).await.is_ok()).await;
    assert_no_member_is_evicted(&db, &url).await;
    assert_eq!(db.number(MARKERS).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_detection_falls_back_to_lease_expiry_behind_a_transaction_pooler() {
    let db = Database::shared("crash_pooler");
    let pooler = block_in_place(|| Pooler::start(&db.authority(), &|line| println!("{line}")));
    let pooler = require("pgbouncer", pooler);
    let url = pooler.url_of(db.url().rsplit('/').next().unwrap());
    let config = RelayConfig::new(&url);
    let config = config.with("route.0.stdout", "{}").with("route.0.name", "orders").with("relay.lease", "1h");
    let relay = config.start_with(&[]).await;
    until("the pooler is detected", async || relay.logged("crash detection is unavailable") == 1).await;
    wait_for(&db, "SELECT count(renewed_at) FROM outbox.relays", 1).await;
    assert_eq!(db.number(&format!("SELECT count(*) FROM {LOCKS}")).await, 0);
    relay.kill9().await;

    // Crash detection works again if `listen_url` bypasses the pooler.
    let _direct = Member::with_marker(&db, &PgConfig::new(url).with_listen_url(db.url())).await;
    assert_no_member_is_evicted(&db, &db.url()).await;
}

/// A publisher whose calls wait until `open` is set to `true`.
#[derive(Debug)]
struct Gate {
    open: watch::Sender<bool>,
    recorder: Arc<Recorder>,
}

#[async_trait]
impl Publisher for Gate {
    fn capabilities(&self) -> Capabilities {
        self.recorder.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.recorder.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.open.subscribe().wait_for(|open| *open).await.unwrap();
        self.recorder.publish(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn evicting_a_live_relay_causes_duplicates_but_no_reordering() {
    let db = Database::shared("crash_overlap");
    load::prepare(&db).await;
    load::fill(&db, 3_000, 10).await;
    let (recorder, mut running) = (Recorder::new(), JoinSet::new());
    let mut start_publishing = async |url: String| {
        let gate = Arc::new(Gate { open: watch::Sender::new(false), recorder: Arc::clone(&recorder) });
        let mut config = embedded::config();
        config.lease = LEASE;
        config.publish_timeout = LEASE;
        let relay = embedded::quiet_relay(Arc::new(store(&PgConfig::new(url))))
            .publish(config, Arc::<Gate>::clone(&gate))
            .build()
            .unwrap();
        let health = relay.health().routes()[0].clone();
        running.spawn(relay.run(std::future::pending()));
        until("the relay is publishing", async || gate.open.receiver_count() > 0).await;
        (gate, health)
    };
    let proxy = FaultProxy::start(db.authority()).await.unwrap();
    let (evicted, health) = start_publishing(proxy.url_for(&db.url())).await;
    wait_for(&db, MARKERS, 1).await;
    proxy.set_mode(Mode::Refuse);
    let (successor, _) = start_publishing(db.url()).await;

    // Both relays now consider themselves the owner of every aggregate.
    evicted.open.send_replace(true);
    recorder.wait_distinct(1).await;
    successor.open.send_replace(true);
    proxy.set_mode(Mode::Pass);
    wait_for(&db, "SELECT count(*) FROM outbox.events", 0).await;
    until("the relay notices its eviction", async || health.counters().lease_losses > 0).await;
    let verdict = load::history(&db).await.judge(recorder.arrivals());
    assert!(verdict.holds() && verdict.duplicates > 0, "{verdict}");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
}
