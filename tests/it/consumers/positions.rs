//! Replicas that share a subscription, and holes in a stream that are not gaps.

use std::time::{Duration, Instant, SystemTime};

use futures_util::{FutureExt as _, StreamExt as _};
use outbox_consumer::{Consumer, ConsumerHealth, Context, HandlerResult, PgConfig};
use outbox_core::{Envelope, NewEvent, Payload, Subscriber};
use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_relay::url;
use outbox_testkit::subscriber_suite::Subscription as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};

const RECEIVED: &str = "SELECT count(*) FROM inbox.processed_events";

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "account", event_type = "changed")]
struct Changed(#[event(aggregate_id)] i32);

struct Replica {
    health: ConsumerHealth,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Replica {
    async fn start(db: &Database, subscriber: Box<dyn Subscriber>) -> Self {
        let builder = Consumer::builder("ledger", PgConfig::new(db.url()), subscriber).ignore("account", "other");
        let consumer = builder.handle(async |_: Changed, _: &mut Context| HandlerResult::Ok(())).build().unwrap();
        let (health, stop) = (consumer.health(), CancellationToken::new());
        let task = tokio::spawn(consumer.run(stop.clone().cancelled_owned()).map(Result::unwrap));
        until("the replica is ready", async || health.is_ready()).await;
        Self { health, stop, task: AbortOnDropHandle::new(task) }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

async fn send(broker: &Connected, event_type: &str) {
    let event = NewEvent::new("account", "1", event_type, Payload::raw_json("1"));
    broker.publish(&[Envelope::new(1, uuid::Uuid::now_v7().into(), event).with_created_at(SystemTime::now())]).await;
}

async fn connected(broker: &str) -> Connected {
    let subscription = Subscription::provision(broker).await;
    Connected(subscription.clone(), subscription.publisher())
}

async fn wait_received(db: &Database, count: i64) {
    until("the events are stored", async || db.number(RECEIVED).await == count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nats_replicas_need_few_temporary_consumers() {
    let (broker, db) = (connected("nats").await, Database::shared("churn"));
    let client = Box::pin(async_nats::connect(&broker.0.url)).await.unwrap();
    let mut created =
        client.subscribe(format!("$JS.EVENT.ADVISORY.CONSUMER.CREATED.{}.*", broker.0.name)).await.unwrap();
    let started = Instant::now();
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(Replica::start(&db, broker.0.subscriber()).await);
    }
    for _ in 0..300 {
        send(&broker, "changed").await;
        pass(Duration::from_millis(2)).await;
    }
    wait_received(&db, 300).await;
    // Each stall of a replica for its `ack_wait` of 3 s takes one. Concurrent pulls would take over 100.
    let limit = 20 + usize::try_from(started.elapsed().as_secs()).unwrap();
    let count = std::iter::from_fn(|| created.next().now_or_never()).count();
    assert!((1..limit).contains(&count), "{count} consumers were created");
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_stop_leaves_no_sqs_poll_that_takes_messages() {
    until("a replica stops within its grace period", async || {
        let (broker, db) = (connected("sqs").await, Database::shared("sqs_stop"));
        let url = broker.0.urls()[1].replace("visibility_timeout=6s", "visibility_timeout=10m");
        let subscriber = || url::subscriber(&format!("{url}&access_key_id=demo&secret_access_key=demo")).unwrap();
        let replica = Replica::start(&db, subscriber()).await;

        let asked = Instant::now();
        replica.stop.cancel();
        pass(Duration::from_millis(100)).await;
        let (stopped_after, ()) = tokio::join!(replica.stop().map(|()| asked.elapsed()), send(&broker, "changed"));

        // Shutdown waits 2 s for the poll. A replica that has stalled for that long may abandon it, but not every time.
        if stopped_after >= Duration::from_secs(2) {
            return false;
        }

        let _successor = Replica::start(&db, subscriber()).await;
        wait_received(&db, 1).await;
        true
    })
    .await;
}

/// Starts a consumer on a stream that has lost its first messages, and restarts it after all have been deleted.
async fn deletion_of_nothing_unread_is_no_gap(broker: &str, option: &str) {
    let (broker, db) = (connected(broker).await, Database::shared("no_gap"));
    let url = format!("{}{}", broker.0.urls()[1], option.replace("NAME", &broker.0.name));
    let subscriber = || url::subscriber(&url).unwrap();
    send(&broker, "other").await;
    broker.delete_all().await;
    send(&broker, "other").await;
    for received in 1..=2 {
        let replica = Replica::start(&db, subscriber()).await;
        send(&broker, "other").await;
        send(&broker, "changed").await;
        wait_received(&db, received).await;
        assert!(!replica.health.metrics().contains(r#"code="messages_lost",severity="error"} 1"#));
        replica.stop().await;
        broker.delete_all().await;
    }
    assert_eq!(db.psql("SELECT count(*) > 0, count(gap_until) FROM consumer_ledger.positions"), "t|0");
    assert_eq!(db.psql("SELECT filter FROM consumer_ledger.audit"), "", "nothing was skipped");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_kafka_group_has_no_gap() {
    Box::pin(deletion_of_nothing_unread_is_no_gap("kafka", "&start_from_now=true")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filtered_nats_consumer_has_no_gap() {
    Box::pin(deletion_of_nothing_unread_is_no_gap("nats", "&filter_subject=NAME.*.changed")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn new_nats_consumer_has_no_gap() {
    Box::pin(deletion_of_nothing_unread_is_no_gap("nats", "&start_from_now=true")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_redis_group_has_no_gap() {
    Box::pin(deletion_of_nothing_unread_is_no_gap("redis", "&start_from_now=true")).await;
}
