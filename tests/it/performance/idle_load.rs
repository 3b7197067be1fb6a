//! Measures the transaction rate of many idle relays, using PostgreSQL's statistics.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use outbox_testkit::services::postgres;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::load;
use crate::fixtures::relay::{Relay, RelayConfig};

/// Counts the database's transactions. Each poll, lease renewal and metrics query is one.
const TRANSACTIONS: &str =
    "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = current_database()";

/// Returns transactions per second. Sessions report their statistics at least every ten seconds.
async fn rate(db: &Database, watched: Duration) -> f64 {
    let begun = Instant::now();
    let before = db.number(TRANSACTIONS).await;
    pass(watched).await;
    let done = db.number(TRANSACTIONS).await - before;
    // The count is far below 2^53, so the conversion is exact.
    #[allow(clippy::cast_precision_loss)]
    let done = done as f64;
    let rate = done / begun.elapsed().as_secs_f64();
    println!("{rate:.1} transactions a second");
    rate
}

/// Uses the default lease and sweep intervals.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn idle_relays_keep_transaction_rate_low() {
    let (count, watched) = if is_full() { (50, seconds(60)) } else { (10, seconds(15)) };
    let db = Database::own_with(postgres::Options::default().with_setting("max_connections", "600")).await;
    let config = RelayConfig::new(&db.url());
    let config =
        config.with("route.0.stdout", "{}").with("relay.lease", "15s").with("relay.full_sweep_interval", "60s");
    load::prepare(&db).await;
    let mut relays: Vec<Relay> = Vec::new();
    while relays.len() < count {
        relays.extend(join_all((0..10).map(|_| config.start())).await);
    }
    let owners =
        "SELECT count(DISTINCT owner) FROM outbox.buckets WHERE (SELECT count(owner) FROM outbox.buckets) = 64";
    until("each relay owns buckets", || async { db.number(owners).await == i64::try_from(count).unwrap() }).await;
    // Idle sessions may take ten seconds to report the transactions from their startup.
    pass(seconds(11)).await;
    // Limits on the transactions per second of all relays together. The idle limit allows 1.2 per relay for 50
    // relays but 1.5 for 10, because relays renew their leases more often in a smaller group.
    let (max_idle, max_active) = if is_full() { (60.0, 300.0) } else { (15.0, 60.0) };
    // A relay polls by design while its server responds slowly, so wait for a period in which none does.
    until("idle relays stay within their budget", async || rate(&db, watched).await < max_idle).await;
    let _trickle = load::trickle(&db.url(), seconds(1), 1_000);
    until("one event a second stays within its budget", async || rate(&db, watched).await < max_active).await;
}
