//! Failover to an up-to-date or lagging replica, and a database that is temporarily read-only. Each test runs with one
//! outbox and with many.

use std::collections::HashSet;
use std::time::Duration;

use outbox_core::EventId;
use outbox_fixtures::wait::block_until_rows;
use outbox_pg::{SchemaName, migrate};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::postgres::{self, Postgres};
use tokio::task::block_in_place;
use tokio::time::Instant;
use uuid::Uuid;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, seconds, until};
use crate::fixtures::load::{self, Background, Load};
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::{Relay, RelayConfig};

const WINDOW: usize = 100;

/// A relay that reaches the database through a redirectable proxy, which simulates a virtual IP or DNS name.
struct Scenario {
    db: Database,
    address: FaultProxy,
    config: RelayConfig,
    consumer: Consumer,
    /// The schemas of the outboxes beside `outbox`, which has the writers.
    tenants: Vec<String>,
    _queue: Queue,
}

impl Scenario {
    async fn start(outboxes: usize) -> Self {
        let url = broker();
        let db = Database::own().await;
        let address = FaultProxy::start(db.authority()).await.unwrap();
        let queue = Queue::declared(&url).await;
        let config = RelayConfig::new(&address.url_for(&db.url())).with_rabbitmq(&url, &queue.name);
        let config = config.with("relay.window", &WINDOW.to_string());
        let consumer = queue.consume().await;
        load::prepare(&db).await;
        let tenants: Vec<String> = (1..outboxes).map(|number| format!("outbox_{number}")).collect();
        let mut conn = db.connect().await;
        for tenant in &tenants {
            migrate::up(&mut conn, &SchemaName::new(tenant).unwrap()).await.unwrap();
        }
        let config = if tenants.is_empty() { config } else { config.with("outboxes.schemas", "outbox*") };
        Self { db, address, config, consumer, tenants, _queue: queue }
    }

    async fn relay(&self) -> Relay {
        let relay = self.config.start().await;
        if self.tenants.is_empty() {
            relay.wait_owner().await;
        }
        wait_ready(&relay).await;
        relay
    }

    /// Commits an event to every outbox, and waits until all of them have arrived.
    async fn deliver_one_each(&self) {
        let (mut conn, mut written) = (self.db.connect().await, HashSet::new());
        for schema in self.tenants.iter().map(String::as_str).chain(["outbox"]) {
            let id = Uuid::now_v7();
            let write = format!(
                "INSERT INTO ledger VALUES ('{id}', '{id}', 1);
                 SELECT {schema}.enqueue('order', '{id}', 'changed', '1', event_id => '{id}')"
            );
            run(&mut conn, &write).await;
            written.insert(EventId::from_uuid(id));
        }
        until("every outbox delivers", async || written.is_subset(&self.consumer.events().into_iter().collect())).await;
    }

    /// Starts a standby that replicates from `upstream`.
    fn standby(&mut self, upstream: &str) -> Postgres {
        block_in_place(|| self.db.server().start_standby(upstream)).unwrap()
    }

    /// Redirects the proxy to another server and closes the existing connections.
    fn redirect_to(&self, port: u16) {
        self.address.set_upstream(format!("127.0.0.1:{port}"));
        self.address.cut();
    }

    async fn wait_for_more(&self, messages: usize) {
        self.consumer.wait_for(self.consumer.count() + messages).await;
    }

    async fn drained(&self, relay: &Relay) {
        self.deliver_one_each().await;
        until("the outbox is empty", || async { self.db.count("events").await == 0 }).await;
        wait_ready(relay).await;
        assert!(relay.is_alive());
        assert_eq!((self.db.count("retries").await, self.db.count("dead_letters").await), (0, 0));
    }
}

async fn wait_ready(relay: &Relay) {
    until("the relay is ready", async || relay.probe("/readyz").await.0 == 200).await;
}

/// Waits until `/readyz` gives this reason. One of many outboxes is listed with it, and may leave the relay ready.
async fn wait_for_reason(relay: &Relay, reason: &str) {
    until(reason, async || {
        let body = relay.probe("/readyz").await.1;
        if body.get("outboxes").is_some() {
            return body.to_string().contains(reason);
        }
        let text = relay.reason().await;
        text.starts_with("database: ") && text.contains(reason)
    })
    .await;
}

macro_rules! tests {
    ($outboxes:expr; $($(#[$attribute:meta])* $test:ident;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $test() {
            Box::pin(super::$test($outboxes)).await;
        }
    )*};
}

mod one_outbox {
    tests! {
        1;
        switchover_to_up_to_date_replica_loses_no_events;
        events_with_reused_row_ids_are_delivered_after_failover_to_a_replica_that_lacks_the_lease;
        relay_started_on_replica_delivers_after_promotion;
        delivery_resumes_after_the_primary_freezes;
        #[ignore = "runs with --full"]
        events_with_reused_row_ids_are_delivered_after_failover_to_a_lagging_replica;
        #[ignore = "runs with --full"]
        read_only_database_pauses_delivery_until_writable;
    }
}

mod many_outboxes {
    tests! {
        if super::is_full() { 40 } else { 8 };
        delivery_resumes_after_the_primary_freezes;
        #[ignore = "runs with --full"]
        switchover_to_up_to_date_replica_loses_no_events;
        #[ignore = "runs with --full"]
        events_with_reused_row_ids_are_delivered_after_failover_to_a_replica_that_lacks_the_lease;
        #[ignore = "runs with --full"]
        relay_started_on_replica_delivers_after_promotion;
        #[ignore = "runs with --full"]
        events_with_reused_row_ids_are_delivered_after_failover_to_a_lagging_replica;
        #[ignore = "runs with --full"]
        read_only_database_pauses_delivery_until_writable;
    }
}

/// Waiting for a call on an old connection to time out would take over 30 s, and no setting lengthens that timeout. One
/// quicker failover shows that the relay does not wait for it; a stalled machine may need several.
async fn delivery_resumes_after_the_primary_freezes(outboxes: usize) {
    until("delivery resumes before the old connections time out", async || {
        Box::pin(fail_over_from_frozen_primary(outboxes)).await < seconds(28)
    })
    .await;
}

/// The old primary keeps its connections open and never responds again. Returns how long delivery took to resume.
async fn fail_over_from_frozen_primary(outboxes: usize) -> Duration {
    let mut scenario = Scenario::start(outboxes).await;
    scenario.config = scenario.config.clone().with_short_lease();
    let upstream = scenario.db.authority();
    let primary = FaultProxy::start(&upstream).await.unwrap();
    scenario.address.set_upstream(primary.addr().to_string());
    let standby = scenario.standby(&upstream);
    let relay = scenario.relay().await;
    // Most outboxes sleep, so only their watcher can notice the failover.
    load::commit(&mut scenario.db.connect().await, "before").await;
    scenario.consumer.wait_for(1).await;

    primary.set_mode(Mode::Blackhole);
    block_in_place(|| scenario.db.server().stop(postgres::Mode::Fast)).unwrap();
    scenario.address.set_upstream(format!("127.0.0.1:{}", standby.port()));
    let _old = scenario.db.replace_server(standby);
    block_in_place(|| scenario.db.server().promote()).unwrap();
    let promoted = Instant::now();
    scenario.deliver_one_each().await;
    let resumed = promoted.elapsed();
    println!("all {outboxes} outboxes had delivered {resumed:?} after the promotion");
    scenario.drained(&relay).await;
    let verdict = load::history(&scenario.db).await.judge(scenario.consumer.events());
    assert!(verdict.holds(), "{verdict}");
    resumed
}

/// A planned switchover. The address points to the replica before its promotion, and the relay must not read from it
/// until then.
async fn switchover_to_up_to_date_replica_loses_no_events(outboxes: usize) {
    let mut scenario = Scenario::start(outboxes).await;
    let upstream = scenario.db.authority();
    let standby = scenario.standby(&upstream);
    let relay = scenario.relay().await;
    let url = scenario.address.url_for(&scenario.db.url());
    let writers = Background::start(&url, if is_full() { 6 } else { 3 });
    scenario.wait_for_more(2 * WINDOW).await;

    block_in_place(|| scenario.db.server().stop(postgres::Mode::Fast)).unwrap();
    scenario.redirect_to(standby.port());
    wait_for_reason(&relay, "the server is a replica").await;
    let checked = String::from_utf8(scenario.config.call(&["check", "--connect"]).stdout).unwrap();
    assert!(checked.contains(": error: the server is a replica") && checked.contains("the primary"), "{checked}");
    let _old = scenario.db.replace_server(standby);
    block_in_place(|| scenario.db.server().promote()).unwrap();
    let promoted = Instant::now();
    scenario.wait_for_more(1).await;
    println!("delivery resumed {:?} after the promotion", promoted.elapsed());

    scenario.wait_for_more(WINDOW).await;
    writers.stop().await;
    scenario.drained(&relay).await;
    let history = load::history(&scenario.db).await;
    assert_eq!(relay.stop().await, Some(0));
    let consumer = &scenario.consumer;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates <= WINDOW, "{verdict}");
}

/// Whether the relay's lease was replicated to the standby.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Replicated,
    Unknown,
}

async fn events_with_reused_row_ids_are_delivered_after_failover_to_a_lagging_replica(outboxes: usize) {
    fail_over_with_reused_ids(outboxes, Owner::Replicated).await;
}

async fn events_with_reused_row_ids_are_delivered_after_failover_to_a_replica_that_lacks_the_lease(outboxes: usize) {
    fail_over_with_reused_ids(outboxes, Owner::Unknown).await;
}

/// Fails over to a lagging replica. Unreplicated events are lost with their business data, and their row IDs are
/// reused. Every event on the new primary must be delivered, even if its row ID matches one that the relay has queued,
/// has in flight or has delivered.
async fn fail_over_with_reused_ids(outboxes: usize, owner: Owner) {
    let mut scenario = Scenario::start(outboxes).await;
    let link = FaultProxy::start(scenario.db.authority()).await.unwrap();
    let standby = scenario.standby(&link.addr().to_string());
    let unit: usize = if is_full() { 500 } else { 100 };
    load::fill(&scenario.db, i64::try_from(unit).unwrap(), 50).await;
    let early = match owner {
        Owner::Replicated => Some(scenario.relay().await),
        Owner::Unknown => None,
    };
    if owner == Owner::Replicated {
        until("the outbox is empty", || async { scenario.db.count("events").await == 0 }).await;
    }
    // Wait until the standby has replayed all WAL written so far. Lease renewals keep adding more.
    let end = scenario.db.psql("SELECT pg_current_wal_lsn()");
    let caught_up = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'::pg_lsn");
    block_in_place(|| block_until_rows(&standby.url(), &caught_up, "t"));
    link.apply(Mode::Closed).await;
    let relay = match early {
        Some(relay) => relay,
        None => scenario.relay().await,
    };

    // These writes reach only the old primary. The writers on the new primary use the same aggregates.
    // Their number is bounded, so that the new primary's sequence can overtake the old one's.
    let load = Load { writers: 8, batch: 2, pause_ms: 0..4, ..Load::ordinary(5 * unit) };
    let writers = load::spawn(&scenario.db.url(), &load);
    scenario.wait_for_more(3 * unit).await;
    block_in_place(|| scenario.db.server().kill9()).unwrap();
    scenario.address.apply(Mode::Closed).await;
    drop(writers);
    let mut old = scenario.db.replace_server(standby);
    block_in_place(|| scenario.db.server().promote()).unwrap();
    // Events still in the new primary's outbox were already delivered, but their deletion was not replicated.
    let back = usize::try_from(scenario.db.count("events").await).unwrap();
    assert_eq!(back, if owner == Owner::Replicated { 0 } else { unit });
    let first = scenario.db.number("SELECT nextval('outbox.events_id_seq')").await;

    // Advance the new primary's ID sequence beyond the old primary's before the relay connects. The relay then
    // cannot notice the failover by a lower sequence value, only by the server's identity.
    load::finish(load::spawn(&scenario.db.url(), &Load { events: 8 * unit, batch: 10, ..load.clone() })).await;
    let port = scenario.db.server().port();
    scenario.redirect_to(port);
    scenario.address.apply(Mode::Pass).await;
    let redirected = Instant::now();
    scenario.wait_for_more(1).await;
    println!("delivery resumed {:?} after the address moved to the new primary", redirected.elapsed());
    load::finish(load::spawn(&scenario.db.url(), &Load { events: unit, ..load })).await;
    scenario.drained(&relay).await;
    assert_eq!(relay.stop().await, Some(0));

    block_in_place(|| old.start_again()).unwrap();
    let last = block_in_place(|| old.psql("SELECT last_value FROM outbox.events_id_seq")).unwrap();
    let reused = last.parse::<i64>().unwrap() - first;
    assert!(reused > i64::try_from(unit).unwrap(), "only {reused} IDs were reused");
    assert!(scenario.db.number("SELECT last_value FROM outbox.events_id_seq").await > first + reused);
    let history = load::history(&scenario.db).await;
    let consumer = &scenario.consumer;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    println!("{reused} IDs were reused, {back} events reappeared: {verdict}");
    assert_eq!((verdict.lost, verdict.order_violations, verdict.contradictory), (0, 0, 0), "{verdict}");
    assert!(verdict.duplicates <= back + WINDOW, "{verdict}");
    // Any delivered event that the new primary lacks must have been committed on the old one.
    let text = block_in_place(|| old.psql("SELECT event_id FROM ledger")).unwrap();
    let committed: HashSet<EventId> = text.lines().map(|id| EventId::from_uuid(id.parse().unwrap())).collect();
    let here = scenario.db.psql("SELECT event_id FROM ledger");
    let here: HashSet<EventId> = here.lines().map(|id| EventId::from_uuid(id.parse().unwrap())).collect();
    let unknown = consumer.events().into_iter().filter(|id| !here.contains(id) && !committed.contains(id));
    assert_eq!(unknown.count(), 0, "an uncommitted event was delivered");
    assert!(verdict.invented > unit, "{verdict}");
}

/// Administrators and cloud providers make a database read-only when its disk is nearly full.
async fn read_only_database_pauses_delivery_until_writable(outboxes: usize) {
    let scenario = Scenario::start(outboxes).await;
    let relay = scenario.relay().await;
    let mut conn = scenario.db.connect().await;
    let url = scenario.address.url_for(&scenario.db.url());
    let writers = Background::start(&url, if is_full() { 6 } else { 3 });
    for (set, reset) in [
        // `ALTER SYSTEM` affects existing sessions, whereas `ALTER DATABASE` affects only new ones.
        ("ALTER SYSTEM SET default_transaction_read_only = on", "ALTER SYSTEM RESET default_transaction_read_only"),
        (
            "ALTER DATABASE postgres SET default_transaction_read_only = on",
            "ALTER DATABASE postgres RESET default_transaction_read_only",
        ),
    ] {
        scenario.wait_for_more(2 * WINDOW).await;
        run(&mut conn, set).await;
        run(&mut conn, "SELECT pg_reload_conf()").await;
        scenario.address.cut();
        wait_for_reason(&relay, "the database is read-only").await;
        assert_eq!(relay.probe("/livez").await.0, 200);
        until("no lease is left", || async {
            scenario.db.number("SELECT count(*) FROM outbox.relays WHERE lease_end > now()").await == 0
        })
        .await;
        let pending = scenario.db.psql("SELECT event_id FROM outbox.events");
        let published = scenario.consumer.events().into_iter().filter(|id| pending.contains(&id.to_string())).count();
        assert!(published <= 2 * WINDOW, "the relay published {published} events that it could not delete");
        run(&mut conn, "SET default_transaction_read_only = off").await;
        run(&mut conn, reset).await;
        run(&mut conn, "SELECT pg_reload_conf()").await;
        let writable = Instant::now();
        scenario.wait_for_more(1).await;
        println!("delivery resumed {:?} after writes were allowed again", writable.elapsed());
    }
    writers.stop().await;
    scenario.drained(&relay).await;
    let history = load::history(&scenario.db).await;
    assert_eq!(relay.stop().await, Some(0));
    let consumer = &scenario.consumer;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates <= 2 * WINDOW, "{verdict}");
}

async fn relay_started_on_replica_delivers_after_promotion(outboxes: usize) {
    let mut scenario = Scenario::start(outboxes).await;
    load::fill(&scenario.db, 100, 10).await;
    let upstream = scenario.db.authority();
    let standby = scenario.standby(&upstream);
    scenario.redirect_to(standby.port());
    let relay = scenario.config.start().await;
    wait_for_reason(&relay, "the server is a replica").await;
    block_in_place(|| scenario.db.server().stop(postgres::Mode::Fast)).unwrap();
    let _old = scenario.db.replace_server(standby);
    block_in_place(|| scenario.db.server().promote()).unwrap();
    scenario.consumer.wait_for(100).await;
    scenario.drained(&relay).await;
    assert_eq!(relay.stop().await, Some(0));
    let verdict = load::history(&scenario.db).await.judge(scenario.consumer.events());
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
}
