//! How handlers connect, and the settings of their transactions.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use outbox_consumer::{Consumer, Context, HandlerResult, NewEvent, PasswordSource, Payload, PgConfig, SchemaName};
use outbox_fixtures::tier::workload;
use outbox_fixtures::wait::{block_until, block_until_rows};
use outbox_testkit::memory::MemoryQueue;
use outbox_testkit::services::postgres::{Mode, Options, Pooler, Postgres};
use outbox_testkit::services::process::free_port;
use outbox_testkit::services::require;
use sqlx::Executor as _;

use crate::fixture::{Case, ENTRIES, LEDGER, Placed, Replica, event, placed, sequence, write};

fn server(options: Options) -> Postgres {
    let server = require("pg", Postgres::start(options));
    server.psql(LEDGER).unwrap();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_events_survive_a_crash_with_synchronous_commit_off() {
    let options = Options::default().with_setting("synchronous_commit", "off").with_setting("wal_writer_delay", "10s");
    let (mut server, queue) = (server(options), MemoryQueue::new());
    let start =
        || Replica::start(Consumer::builder("test", PgConfig::new(server.url()), queue.subscriber()).handle(placed));
    let _replica = start().ready();
    (0..30).for_each(|number| drop(queue.send(&event("placed", number))));
    block_until("every message is acknowledged", || queue.unacknowledged() == 0);
    server.restart(Mode::Immediate).unwrap();
    block_until_rows(&server.url(), ENTRIES, &sequence(30));
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_skip_a_host_that_is_down_and_follow_a_rotated_password() {
    let (server, queue) = (server(Options::default()), MemoryQueue::new());
    let rules = "host all app 127.0.0.1/32 password\nhost all postgres 127.0.0.1/32 trust\n";
    std::fs::write(server.psql("SHOW hba_file").unwrap(), rules).unwrap();
    server.psql("CREATE USER app SUPERUSER PASSWORD 'one'; SELECT pg_reload_conf()").unwrap();
    let password = Arc::new(Mutex::new("one"));
    let current = Arc::clone(&password);
    let source =
        PasswordSource::new(move |_| std::future::ready(Ok::<_, String>((*current.lock().unwrap()).to_owned())));
    let url = format!("postgres://app@127.0.0.1:{},127.0.0.1:{}/postgres", free_port().unwrap(), server.port());
    let database = PgConfig::new(url).with_password_source(source);
    let _replica = Replica::start(Consumer::builder("test", database, queue.subscriber()).handle(placed));
    queue.send(&event("placed", 0));
    block_until_rows(&server.url(), ENTRIES, &sequence(1));

    *password.lock().unwrap() = "two";
    server.psql("ALTER USER app PASSWORD 'two'").unwrap();
    server.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'").unwrap();
    queue.send(&event("placed", 1));
    block_until_rows(&server.url(), ENTRIES, &sequence(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_attempt_fails_behind_a_transaction_pooler() {
    async fn forward(received: Placed, cx: &mut Context) -> HandlerResult {
        cx.outbox().enqueue(&event("billed", received.0)).await?;
        Ok(())
    }
    let (server, queue) = (server(Options::default()), MemoryQueue::new());
    let pooler = require("pgbouncer", Pooler::start(&format!("127.0.0.1:{}", server.port()), &|_| {}));
    let database = PgConfig::new(pooler.url_of("postgres"));
    outbox_pg::migrate::up(&mut database.connect().await.unwrap(), &SchemaName::default()).await.unwrap();
    let count: u32 = workload(80, 80, 300);
    for number in 0..count {
        queue.send(&NewEvent::new("order", (number % 20).to_string(), "placed", Payload::raw_json("1")));
    }
    let _replica = Replica::start(Consumer::builder("test", database, queue.subscriber()).handle(forward));
    block_until_rows(&server.url(), "SELECT count(*) FROM outbox.events", &count.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_keeps_a_stricter_timeout_and_may_set_the_isolation_level() {
    async fn show(_: Placed, cx: &mut Context) -> HandlerResult {
        cx.db().execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").await?;
        let timeout: String = sqlx::query_scalar("SHOW statement_timeout").fetch_one(cx.db()).await?;
        write(cx, &timeout).await
    }
    let case = Case::new();
    for (own, entries) in [("20s", "20s"), ("1h", "20s 1min")] {
        case.query(&format!("ALTER DATABASE {} SET statement_timeout = '{own}'", case.db.name));
        let replica = Replica::start(case.builder().handle(show));
        case.queue.send(&event("placed", 0));
        case.wait_for(ENTRIES, entries);
        replica.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn serialization_failures_use_an_attempt_only_if_they_persist() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    async fn conflict(event: Placed, cx: &mut Context) -> HandlerResult {
        if CALLS.fetch_add(1, SeqCst) < event.0 {
            cx.db().execute("DO $$ BEGIN RAISE serialization_failure; END $$").await?;
        }
        placed(event, cx).await
    }
    let case = Case::new();
    let _replica = Replica::dead_lettering(case.builder().handle(conflict));

    // The repetitions have a time limit, after which the failure counts as persistent.
    block_until("an event succeeds after two failures", || {
        CALLS.store(0, SeqCst);
        case.queue.send(&event("placed", 2));
        case.wait_until_drained();
        case.query(ENTRIES) == "2"
    });

    case.queue.send(&event("placed", 1_000));
    case.wait_for("SELECT count(*) FROM consumer_test.dead_letters WHERE payload::text = '1000'", "1");
    assert_eq!(case.query(ENTRIES), "2");
}
