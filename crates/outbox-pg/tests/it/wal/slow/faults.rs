//! Tests of WAL capture under crashes, freezes, lost responses and backpressure.

use std::time::Duration;

use outbox_core::EventId;
use outbox_fixtures::tier::workload;
use outbox_fixtures::wait::until;
use outbox_pg::PgConfig;
use outbox_pg::wal::CaptureState;
use outbox_testkit::history::History;
use outbox_testkit::proxy::Mode;
use outbox_testkit::services::postgres::Mode as Shutdown;
use sqlx::{AssertSqlSafe, Executor as _};

use crate::wal::fixture::{Fixture, NEVER, Running, insert};

#[tokio::test]
async fn batch_whose_commit_completes_after_a_reconnect_is_not_captured_twice() {
    let mut pg = Fixture::initialized().await;
    pg.sql(
        "CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON outbox.events INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION gate()",
    )
    .await;
    let gate = pg.session("SELECT pg_advisory_lock(1)").await;
    let (proxy, url) = pg.proxy().await;
    (pg.database.url, pg.config.idle_checkpoint) = (url, NEVER);
    let _capture = pg.capture();
    pg.sql(&insert("a")).await;
    pg.until("pg_stat_activity WHERE wait_event = 'advisory'").await;

    proxy.cut();
    pg.until("pg_stat_activity WHERE wait_event = 'transactionid'").await;
    drop(gate);
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;
}

#[tokio::test]
async fn relay_that_lost_the_replication_slot_cannot_insert_captured_events() {
    let pg = Fixture::initialized().await;
    let (proxy, url) = pg.proxy().await;
    let lock = pg.session("BEGIN; LOCK outbox.events IN SHARE MODE").await;
    let _capture = Running::start(&pg.database, &pg.config.clone().with_url(url).with_idle_checkpoint(NEVER));
    pg.sql(&insert("a")).await;
    pg.until("pg_stat_activity WHERE wait_event = 'relation'").await;

    proxy.apply(Mode::Blackhole).await;
    let accepted = proxy.accepted();
    pg.sql("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots").await;
    pg.until_slot_is_free().await;
    drop(lock);
    until("a reconnect", async || proxy.accepted() > accepted).await;
    assert_eq!(pg.event_types().await, "");
    proxy.set_mode(Mode::Pass);
    pg.expect("a").await;
}

#[tokio::test]
async fn capture_does_not_report_data_loss_when_its_replication_connection_reaches_the_wrong_server() {
    let (pg, other) = (Fixture::initialized().await, Fixture::initialized().await);
    other.sql(&insert("foreign")).await;
    pg.sql("SELECT pg_drop_replication_slot('app')").await;
    let (proxy, url) = other.proxy().await;
    let capture = Running::start(&pg.database, &pg.config.clone().with_url(url));
    until("a third attempt", async || proxy.accepted() > 4).await;
    assert_eq!((pg.admin().status().await.unwrap().state, capture.health.halted()), (CaptureState::On, None));
    assert_eq!(pg.event_types().await, "");
}

#[tokio::test]
async fn transaction_is_not_captured_while_it_waits_for_a_synchronous_standby() {
    let mut pg = Fixture::initialized().await;
    pg.set("synchronous_standby_names", "absent").await;
    // The checkpointer applies `synchronous_standby_names`. A restart and a checkpoint ensure that it has done so.
    pg.server.restart(Shutdown::Fast).unwrap();
    pg.sql("CHECKPOINT").await;
    pg.config.idle_checkpoint = NEVER;
    let _capture = pg.capture();
    let mut producer = pg.session("").await;

    let (committed, ()) = tokio::join!(producer.execute(AssertSqlSafe(insert("a"))), async {
        pg.until("pg_stat_activity WHERE query = 'ROLLBACK'").await;
        assert_eq!(pg.sql("SELECT is_called FROM outbox.events_id_seq").await, "f", "no insert was attempted");
        pg.set("synchronous_standby_names", "").await;
    });
    committed.unwrap();
    pg.expect("a").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn idle_capture_releases_wal_and_does_not_block_shutdown() {
    let mut pg = Fixture::initialized().await;
    pg.sql("CREATE TABLE unrelated AS SELECT generate_series(1, 10000)").await;
    let end = pg.sql("SELECT pg_current_wal_flush_lsn()").await;
    let status = pg.admin().status().await.unwrap();
    assert!(status.retained_bytes >= status.lag_bytes && status.lag_bytes > Some(100_000), "{status:?}");

    let capture = pg.capture();
    let released = format!("SELECT restart_lsn >= '{end}' FROM pg_replication_slots");
    until("released WAL", async || {
        pg.sql("CHECKPOINT").await;
        pg.sql(&released).await == "t"
    })
    .await;
    drop(capture);
    pg.until_slot_is_free().await;

    // Disable idle checkpoints. Such a write would fail during the shutdown and close the stream, which would hide a
    // stream that blocks the shutdown.
    (pg.config.idle_checkpoint, pg.config.lease) = (NEVER, Duration::from_secs(3));
    let _capture = pg.capture();
    pg.until("pg_stat_replication WHERE flush_lsn IS NULL AND reply_time > backend_start + interval '1 s'").await;
    pg.server.restart(Shutdown::Fast).unwrap();
    pg.sql(&insert("a")).await;
    pg.expect("a").await;
}

#[tokio::test]
#[ignore = "streams 100 MB"]
async fn capture_blocked_by_a_table_lock_stops_reading_but_keeps_its_replication_slot() {
    let mut pg = Fixture::initialized().await;
    (pg.config.max_batch_bytes, pg.config.lease) = (1_000_000, Duration::from_secs(3));
    pg.sql("INSERT INTO outboxevent (type, payload) SELECT n, to_jsonb(repeat('x', 100000)) FROM generate_series(1, 1000) n").await;
    let lock = pg.session("BEGIN; LOCK outbox.events IN SHARE MODE").await;
    let _capture = pg.capture();
    pg.until(
        "pg_stat_replication r JOIN pg_stat_activity a USING (pid)
          WHERE a.wait_event = 'WalSenderWriteData' AND r.reply_time > r.backend_start + interval '10 s'",
    )
    .await;
    drop(lock);
    pg.caught_up().await;
    let batches = "SELECT sum(n), max(n) FROM (SELECT count(*) AS n FROM outbox.events GROUP BY xmin::text) AS batches";
    assert_eq!(pg.sql(batches).await, "1000|10");
}

#[tokio::test]
async fn three_relays_capture_each_event_exactly_once_despite_injected_faults() {
    chaos(4).await;
}

#[tokio::test]
#[ignore = "waits for many leases"]
async fn three_relays_capture_each_event_exactly_once_despite_many_injected_faults() {
    chaos(20).await;
}

/// Each round interrupts the slot's holder while it copies a transaction of many batches.
async fn chaos(rounds: usize) {
    let events: usize = workload(150, 150, 300);
    let mut pg = Fixture::initialized().await;
    let config = pg.config.clone().with_batch_size(7).with_lease(Duration::from_secs(3));
    let proxies = [pg.proxy().await, pg.proxy().await, pg.proxy().await];
    let start = |index: usize| {
        Running::start(&PgConfig::new(format!("{}?application_name={index}", proxies[index].1)), &config)
    };
    let mut relays = [0, 1, 2].map(start);
    let id = |text: &str| EventId::from_uuid(text.parse().unwrap());
    let mut history = History::default();
    for round in 0..rounds {
        proxies.iter().for_each(|(proxy, _)| proxy.set_mode(Mode::Latency(Duration::from_millis(2))));
        let (first, last) = (round * events + 1, (round + 1) * events);
        let write = format!("INSERT INTO outboxevent (type) SELECT generate_series({first}, {last}) RETURNING id");
        pg.sql(&format!("BEGIN; {write}; ROLLBACK")).await.lines().for_each(|line| history.rolled_back(id(line)));
        for (line, place) in pg.sql(&write).await.lines().zip(first..) {
            history.committed(id(line), "order", place.try_into().unwrap());
        }
        pg.until(&format!("outbox.events WHERE event_type = '{first}'")).await;
        let query = "SELECT application_name FROM pg_stat_activity JOIN pg_replication_slots ON active_pid = pid";
        let mut holder = 0;
        until("a holder", async || pg.sql(query).await.parse().map(|index| holder = index).is_ok()).await;
        let proxy = &proxies[holder].0;
        match round % 4 {
            0 => relays[holder] = start(holder),
            1 => proxy.set_mode(Mode::Blackhole),
            2 => {
                proxy.set_mode(Mode::CutReplies);
                tokio::task::yield_now().await;
                proxy.apply(Mode::Refuse).await;
            }
            _ => pg.server.restart(Shutdown::Immediate).unwrap(),
        }
        pg.until(&format!("outbox.events WHERE event_type = '{last}'")).await;
    }
    pg.caught_up().await;
    let verdict = history.judge(pg.sql("SELECT event_id FROM outbox.events ORDER BY id").await.lines().map(id));
    assert!(verdict.holds_with(0), "{verdict:?}");
    assert_eq!(pg.sql("SELECT count(*) FROM outbox.events GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1").await, "7");
    assert_eq!(relays.map(|relay| relay.health.halted()), [None, None, None]);
}
