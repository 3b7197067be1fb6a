//! The database's address moves to a copy, while the old server keeps its connections.

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig};
use outbox_fixtures::wait::block_until_rows;
use outbox_testkit::memory::MemoryQueue;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::Postgres;
use tokio::task::block_in_place;
use tokio_util::task::AbortOnDropHandle;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::doorbell::{DOORBELL_LOCKS, wait_asleep};
use crate::fixtures::relay::{Relay, RelayConfig};

const CLIENTS: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
const CRASH_LOCKS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND classid = 1869968483";
const ENQUEUE: &str = "SELECT outbox.enqueue('order', '1', 'moved', '{}')";

/// A database behind a proxy that stands in for a DNS name.
async fn behind_an_address() -> (Database, FaultProxy, String) {
    let db = Database::own().await;
    let address = FaultProxy::start(db.authority()).await.unwrap();
    let url = address.url_for(&db.url());
    (db, address, url)
}

/// Points `db` and the address at a promoted copy, and returns the old server.
fn move_to_copy(db: &mut Database, address: &FaultProxy) -> Postgres {
    let upstream = db.authority();
    let copy = block_in_place(|| db.server().start_standby(&upstream)).unwrap();
    block_in_place(|| copy.promote()).unwrap();
    address.set_upstream(format!("127.0.0.1:{}", copy.port()));
    db.replace_server(copy)
}

async fn expect_everything_to_follow(relay: &Relay, db: &Database, old: &Postgres) {
    db.psql(ENQUEUE);
    until("the new server's event is published", async || relay.output().contains("moved")).await;
    until("the doorbell follows", async || db.number(DOORBELL_LOCKS).await == 1).await;
    block_in_place(|| block_until_rows(&old.url(), CLIENTS, "0"));
}

async fn relay_follows(old_server_change: &[&str]) {
    let (mut db, address, url) = behind_an_address().await;
    let relay = RelayConfig::new(&url).with("route.0.stdout", "{}").with_short_lease().start_with(&[]).await;
    wait_asleep(&db).await;
    let old = move_to_copy(&mut db, &address);
    for statement in old_server_change {
        old.psql(statement).unwrap();
    }
    expect_everything_to_follow(&relay, &db, &old).await;
    until("the crash lock follows", async || db.number(CRASH_LOCKS).await == 1).await;
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_leaves_an_old_server_that_stays_writable() {
    relay_follows(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn relay_leaves_an_old_server_that_turns_read_only() {
    relay_follows(&["ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn relay_for_many_outboxes_leaves_an_old_server_that_stays_writable() {
    let (mut db, address, url) = behind_an_address().await;
    let config = RelayConfig::new(&url).with("route.0.stdout", "{}").with("outboxes.schemas", "outbox*");
    let relay = config.start_with(&[]).await;
    wait_asleep(&db).await;
    let old = move_to_copy(&mut db, &address);
    expect_everything_to_follow(&relay, &db, &old).await;
    assert_eq!(relay.stop().await, Some(0));
}

#[derive(serde::Serialize, serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "placed")]
struct Placed(#[event(aggregate_id)] i32);

async fn record(_: Placed, cx: &mut Context) -> HandlerResult {
    sqlx::query("INSERT INTO ledger DEFAULT VALUES").execute(cx.db()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn consumer_leaves_an_old_server_that_stays_writable() {
    let (mut db, address, url) = behind_an_address().await;
    db.psql("CREATE TABLE ledger ()");
    let queue = MemoryQueue::new();
    let consumer = Consumer::builder("billing", PgConfig::new(url), queue.subscriber()).handle(record).build().unwrap();
    let _running = AbortOnDropHandle::new(tokio::spawn(consumer.run(std::future::pending::<()>())));
    let handles_more = async |db: &Database| {
        let before = db.number("SELECT count(*) FROM ledger").await;
        until("new messages are handled in this database", async || {
            queue.send(&Placed(1));
            db.number("SELECT count(*) FROM ledger").await > before + 20
        })
        .await;
    };
    handles_more(&db).await;
    let _old = move_to_copy(&mut db, &address);
    handles_more(&db).await;
}
