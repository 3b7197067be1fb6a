//! An administrator drops the relay's tables or revokes its privileges while it runs. The relay reports the cause,
//! backs off and resumes when access is restored.

use outbox_pg::{SchemaName, migrate};
use outbox_testkit::proxy::FaultProxy;
use tokio::time::Instant;

use crate::fixtures::database::{Database, drop_live_schema, run};
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::load;
use crate::fixtures::relay::RelayConfig;

/// Runs a relay as the existing `role`, then removes its access with the SQL in `take`. `/readyz` must report `reason`
/// and the log must contain `line`. Delivery must resume after `restore`.
async fn assert_recovers(
    db: &Database,
    role: &str,
    take: &[&str],
    (reason, line): (&str, &str),
    restore: impl AsyncFnOnce(),
) {
    let length = seconds(if is_full() { 60 } else { 3 });
    load::prepare(db).await;
    let proxy = FaultProxy::start(db.authority()).await.unwrap();
    let url = proxy.url_for(&db.url()).replace("postgres@", &format!("{role}@"));
    let config = RelayConfig::new(&url);
    // Use the default lease. A failed renewal is retried ten times per lease period, so a shorter lease would exceed
    // the limit on connection attempts that is asserted below.
    let relay = config.with("route.0.stdout", "{}").with("relay.lease", "15s").start().await;
    relay.wait_owner().await;
    let delivers = async || {
        load::commit(&mut db.connect().await, "one").await;
        until("an event is delivered", || async { db.count("events").await == 0 }).await;
    };
    delivers().await;
    for sql in take {
        run(&mut db.connect().await, sql).await;
    }
    until("the relay reports the cause", || async {
        let reported = relay.reason().await;
        reported.starts_with("database: ") && reported.contains(reason)
    })
    .await;
    let (attempts, cpu_used, begun) = (proxy.accepted(), relay.cpu_time(), Instant::now());
    pass(length).await;
    let (attempts, cpu_used, took) = (proxy.accepted() - attempts, relay.cpu_time() - cpu_used, begun.elapsed());
    relay.wait_idle().await;
    // During an outage the relay logs only every 20 s, and its first line may have shown a different error.
    until("the log reports the cause", || std::future::ready(relay.logged(line) > 0)).await;
    restore().await;
    let restored = Instant::now();
    until("the relay is ready", || async { relay.reason().await.is_empty() }).await;
    println!(
        "{reason}: {attempts} connections in {took:?}, {cpu_used:?} of CPU time, {} lines; ready after {:?}",
        relay.logged(""),
        restored.elapsed()
    );
    delivers().await;
    // Allow three connection attempts per second, plus a few fast initial retries. The connections for reads, settles
    // and the lease each reconnect at most once per second, and the doorbell's less often.
    assert!(attempts < 10 + 3 * took.as_secs(), "{attempts} connections tried in {took:?}");
    relay.assert_short_log(25);
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_recovers_after_dropped_schema_is_recreated() {
    let db = Database::shared("no_tables");
    let restore = async || migrate::up(&mut db.connect().await, &SchemaName::default()).await.map(drop).unwrap();
    assert_recovers(&db, "postgres", &[&drop_live_schema("outbox")], ("migrate up", "migrate up"), restore).await;
}

/// The role has only the privileges granted by `migrate roles`.
#[tokio::test(flavor = "multi_thread")]
async fn relay_recovers_after_connect_privilege_is_restored() {
    let db = Database::own().await;
    let mut conn = db.connect().await;
    run(&mut conn, &migrate::roles_sql(&SchemaName::default())).await;
    run(&mut conn, "CREATE ROLE humble LOGIN IN ROLE outbox_relay").await;
    let name: String = sqlx::query_scalar("SELECT current_database()::text").fetch_one(&mut conn).await.unwrap();
    let revoke = format!("REVOKE CONNECT ON DATABASE {name} FROM PUBLIC");
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'humble'";
    let restore = async || run(&mut db.connect().await, &format!("GRANT CONNECT ON DATABASE {name} TO PUBLIC")).await;
    assert_recovers(&db, "humble", &[&revoke, end], ("lacks a privilege", "permission denied for database"), restore)
        .await;
}
