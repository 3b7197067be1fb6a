//! A database with a ledger, an in-memory queue, and handlers that write the ledger.

use std::time::Duration;

use outbox_consumer::{
    Consumer, ConsumerBuilder, ConsumerHealth, Context, HandlerResult, NewEvent, Payload, PgConfig, RouteConfig,
    SchemaName,
};
use outbox_pg::dead_letters::{self, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_testkit::memory::MemoryQueue;
use outbox_testkit::services::postgres::{TestDb, require_database};
use outbox_testkit::services::process::wait_until;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub(crate) const LEDGER: &str = "CREATE TABLE ledger (place serial, entry text)";
pub(crate) const ENTRIES: &str = "SELECT string_agg(entry, ' ' ORDER BY place) FROM ledger";
pub(crate) const DEAD: &str = "SELECT count(*) FROM consumer_test.dead_letters";

#[derive(serde::Deserialize, outbox_consumer::Event)]
#[event(aggregate_type = "order", event_type = "placed")]
pub(crate) struct Placed(#[event(aggregate_id)] pub(crate) u32);

pub(crate) async fn placed(event: Placed, cx: &mut Context) -> HandlerResult {
    write(cx, &event.0.to_string()).await
}

pub(crate) async fn write<S>(cx: &mut Context<S>, entry: &str) -> HandlerResult {
    sqlx::query("INSERT INTO ledger (entry) VALUES ($1)").persistent(false).bind(entry).execute(cx.db()).await?;
    Ok(())
}

/// Returns an event of the aggregate `a`, whose payload is `number`.
pub(crate) fn event(event_type: &str, number: u32) -> NewEvent {
    NewEvent::new("order", "a", event_type, Payload::raw_json(number.to_string()))
}

/// Like [`event`], for another aggregate.
pub(crate) fn event_of(order: u32, event_type: &str, number: u32) -> NewEvent {
    NewEvent::new("order", order.to_string(), event_type, Payload::raw_json(number.to_string()))
}

pub(crate) fn sequence(count: u32) -> String {
    (0..count).map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}

#[track_caller]
pub(crate) fn until(condition: impl FnMut() -> bool) {
    assert!(wait_until(Duration::from_secs(60), condition));
}

pub(crate) struct Case {
    pub(crate) db: TestDb,
    pub(crate) queue: MemoryQueue,
}

impl Case {
    pub(crate) fn new() -> Self {
        let db = require_database("consumer");
        db.psql(LEDGER).unwrap();
        Self { db, queue: MemoryQueue::new() }
    }

    pub(crate) fn database(&self) -> PgConfig {
        PgConfig::new(&self.db.url)
    }

    pub(crate) fn builder(&self) -> ConsumerBuilder {
        Consumer::builder("test", self.database(), self.queue.subscriber())
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, query: &str, expected: &str) {
        let reached = wait_until(Duration::from_secs(60), || self.db.psql(query).is_ok_and(|found| found == expected));
        let dead = "SELECT DISTINCT reason FROM consumer_test.dead_letters";
        assert!(reached, "expected {expected}, found {:?}; dead: {:?}", self.db.psql(query), self.db.psql(dead));
    }

    pub(crate) async fn redrive(&self) {
        let (mut conn, schema) = (self.database().connect().await.unwrap(), SchemaName::new("consumer_test").unwrap());
        let (all, operator) = (Selector::default(), Operator::default());
        dead_letters::redrive(&mut conn, &schema, &all, &operator, Redriven::SameId, 0, 1_000).await.unwrap();
    }
}

/// A running consumer. Any failed attempt becomes a dead letter.
pub(crate) struct Replica {
    pub(crate) health: ConsumerHealth,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Replica {
    pub(crate) fn start<S: Send + Sync + 'static>(builder: ConsumerBuilder<S>) -> Self {
        let consumer =
            builder.with_route(|route| route.with_max_attempts(1).with_lease(RouteConfig::MIN_LEASE)).build().unwrap();
        let (health, stop) = (consumer.health(), CancellationToken::new());
        let running = consumer.run(stop.clone().cancelled_owned());
        Self { health, stop, task: AbortOnDropHandle::new(tokio::spawn(async { running.await.unwrap() })) }
    }

    pub(crate) fn ready(self) -> Self {
        until(|| self.health.is_ready());
        self
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}
