//! The promoted standby still queues an event whose handler committed on the old primary.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig};
use outbox_fixtures::wait::{block_until, block_until_rows, guard};
use outbox_testkit::memory::MemoryQueue;
use outbox_testkit::proxy::{self, FaultProxy};
use outbox_testkit::services::postgres::{Mode, Options, Postgres};
use outbox_testkit::services::require;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use tokio_util::task::AbortOnDropHandle;

use crate::fixture::{ENTRIES, LEDGER, Placed, event, write};

const QUEUED: &str = "SELECT count(*) FROM consumer_test.events";

struct Gate {
    passes: Semaphore,
    calls: AtomicU32,
}

async fn gated(event: Placed, cx: &mut Context<Arc<Gate>>) -> HandlerResult {
    cx.state().calls.fetch_add(1, SeqCst);
    cx.state().passes.acquire().await?.forget();
    write(cx, &event.0.to_string()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn event_whose_handling_is_lost_is_handled_again_before_its_successor() {
    let mut primary = require("pg", Postgres::start(Options::default()));
    primary.psql(LEDGER).unwrap();
    let start_proxy = async || FaultProxy::start(format!("127.0.0.1:{}", primary.port())).await.unwrap();
    let (replication, relay, handlers) = (start_proxy().await, start_proxy().await, start_proxy().await);
    let standby = block_in_place(|| primary.start_standby(&replication.addr().to_string()).unwrap());
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .acquire_timeout(guard())
        .connect_lazy(&handlers.url_for(&primary.url()))
        .unwrap();
    let (queue, gate) = (MemoryQueue::new(), Arc::new(Gate { passes: Semaphore::new(0), calls: AtomicU32::new(0) }));
    [1, 2].into_iter().for_each(|number| drop(queue.send(&event("placed", number))));
    let database = PgConfig::new(relay.url_for(&primary.url()));
    let builder = Consumer::builder_with_state("test", database, queue.subscriber(), Arc::clone(&gate));
    let consumer = builder.with_pool(pool.clone()).handle(gated).build().unwrap();
    let route = consumer.health().relay().relay().routes()[0].clone();
    let _running = AbortOnDropHandle::new(tokio::spawn(consumer.run(std::future::pending::<()>())));
    block_in_place(|| {
        block_until("the first event is being handled", || gate.calls.load(SeqCst) >= 1);
        block_until_rows(&standby.url(), QUEUED, "2");
    });

    // The first event commits on the primary alone. The second then waits for the pool's only connection.
    replication.hold_replies();
    relay.set_mode(proxy::Mode::Blackhole);
    let (connection, ()) = tokio::join!(biased; pool.acquire(), async { gate.passes.add_permits(1_000) });
    block_in_place(|| {
        assert_eq!(primary.psql(ENTRIES).unwrap(), "1");
        primary.stop(Mode::Immediate).unwrap();
        replication.cut();
        standby.promote().unwrap();
    });

    // The handlers reach the new primary before the relay does.
    for proxy in [&handlers, &relay] {
        proxy.set_upstream(format!("127.0.0.1:{}", standby.port()));
    }
    drop(connection);
    // After a slow promotion, the relay's lease has run out and it calls no handler. It still counts as the owner, but
    // reports that it cannot reach the database.
    let is_cut_off = || route.status().store_error.is_some();
    block_in_place(|| block_until("the second event is offered", || gate.calls.load(SeqCst) >= 2 || is_cut_off()));
    drop(pool.acquire().await.unwrap());
    relay.cut();
    relay.set_mode(proxy::Mode::Pass);
    block_in_place(|| block_until_rows(&standby.url(), QUEUED, "0"));
    assert_eq!(standby.psql(ENTRIES).unwrap(), "1 2");
}
