//! Tests that WAL capture reports the cause when it cannot make progress.

use std::time::{Duration, Instant};

use outbox_fixtures::wait::until;
use outbox_pg::operator::Operator;
use outbox_pg::wal::Start;
use outbox_testkit::proxy::Mode;
use outbox_testkit::services::postgres::Mode as Shutdown;
use outbox_testkit::services::postgres::require_major;

use crate::wal::fixture::{Fixture, NEVER, Running, TABLE, insert, logical};

/// How long `status` looks for the reason of a halt, and then waits for the server to release the slot.
const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until both the task's health and the stored status report the cause.
async fn reports(pg: &Fixture, capture: &Running, cause: &str) {
    until(cause, async || {
        capture.health.problem().is_some_and(|error| error.to_string().contains(cause))
            && pg.admin().status().await.unwrap().problem.is_some_and(|problem| problem.contains(cause))
    })
    .await;
}

async fn recovers(pg: &Fixture, capture: &Running) {
    until("no problem", async || {
        capture.health.problem().is_none() && pg.admin().status().await.unwrap().problem.is_none()
    })
    .await;
}

#[tokio::test]
async fn unavailable_replication_connection_is_reported() {
    let mut pg = Fixture::initialized().await;
    assert!(pg.admin().status().await.unwrap().problem.unwrap().contains("no relay is reading"));
    let (proxy, url) = pg.proxy().await;
    pg.config = pg.config.with_url(url);
    proxy.apply(Mode::Refuse).await;
    let capture = pg.capture();
    reports(&pg, &capture, "replication connection").await;
    proxy.set_mode(Mode::Pass);
    recovers(&pg, &capture).await;

    pg.sql("ALTER SYSTEM SET max_wal_senders = 0").await;
    pg.server.restart(Shutdown::Immediate).unwrap();
    reports(&pg, &capture, "max_wal_senders").await;
}

#[tokio::test]
async fn absent_synchronized_standby_is_reported_on_postgres_17() {
    let pg = Fixture::initialized().await;
    require_major(&pg.server.url(), 17);
    let (first, second) = (pg.capture(), pg.capture());
    pg.sql("SELECT pg_create_physical_replication_slot('standby')").await;
    pg.set("synchronized_standby_slots", "standby").await;
    for capture in [&first, &second] {
        reports(&pg, capture, "standby in synchronized_standby_slots").await;
    }
    let findings = pg.admin().check().await.unwrap();
    assert!(findings.iter().any(|finding| finding.to_string().starts_with("error: capture is waiting")));
    pg.set("synchronized_standby_slots", "").await;
    recovers(&pg, &first).await;
}

#[tokio::test]
async fn missing_source_column_is_named_by_the_status_and_accept_commands() {
    let pg = Fixture::initialized().await;
    let capture = pg.capture();
    pg.sql(&format!("ALTER TABLE outboxevent DROP payload; {}", insert("a"))).await;
    reports(&pg, &capture, "has no column").await;
    let error = pg.admin().accept(&Operator::default()).await.unwrap_err().to_string();
    assert!(error.contains("has no column payload"), "{error}");
}

#[tokio::test]
async fn status_gives_the_reason_for_a_halt_that_no_relay_has_reported() {
    let pg = Fixture::initialized().await;
    let rename = |from, to| format!("ALTER TABLE outboxevent RENAME {from} TO {to};");
    pg.sql(&insert("good")).await;
    pg.sql(&[rename("aggregateid", "other"), insert("older"), rename("other", "aggregateid")].concat()).await;
    pg.sql("CHECKPOINT").await;
    // The second call shows that the first has released the slot.
    until("two calls in a row give the reason", async || {
        pg.until_slot_is_free().await;
        let started = Instant::now();
        let statuses = [pg.admin().status().await.unwrap(), pg.admin().status().await.unwrap()];
        let is_explained = statuses.iter().all(|status| {
            !status.slot_active
                && status.problem.as_ref().is_some_and(|text| text.contains("no column \"aggregateid\""))
        });
        assert!(is_explained || started.elapsed() >= REHEARSAL_TIMEOUT, "{statuses:?}");
        is_explained
    })
    .await;
    let _capture = pg.capture();
    pg.expect("good").await;
}

#[tokio::test]
async fn idle_session_timeout_ends_neither_a_waiting_init_nor_capture() {
    let mut pg = Fixture::with(logical(), TABLE).await;
    pg.config = pg.config.with_idle_checkpoint(NEVER);
    pg.publish().await;
    pg.sql("CREATE ROLE relay LOGIN SUPERUSER; ALTER ROLE relay SET idle_session_timeout = '1s'").await;
    pg.database.url = pg.database.url.replacen("postgres@", "relay@", 1);
    let outlasts_the_timeout = "pg_stat_activity WHERE usename = 'relay' AND backend_type = 'client backend'
                                   AND state = 'idle' AND state_change < now() - interval '2 s'";
    let writer = pg.session(&format!("BEGIN; {}", insert("open"))).await;
    let finish_writer = async {
        pg.until(outlasts_the_timeout).await;
        drop(writer);
    };
    let (admin, operator) = (pg.admin(), Operator::default());
    assert_eq!(tokio::join!(admin.init(&Start::Now, &operator, drop), finish_writer).0, Ok(Some(0)));
    let capture = pg.capture();
    recovers(&pg, &capture).await;
    pg.until(outlasts_the_timeout).await;
}
