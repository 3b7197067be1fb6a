//! Consumers with different names: on one subscription, and on a new one that rebuilds a projection.

use outbox_consumer::{Consumer, ConsumerHealth, Context, PgConfig, RunError};
use outbox_core::{Envelope, NewEvent, Payload, Subscriber};
use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_pg::inbox::Inbox;
use outbox_pg::unstable::Replicas;
use outbox_testkit::subscriber_suite::Subscription as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{guarded, until};
use crate::fixtures::polling::until_rows;

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "account", event_type = "changed")]
struct Changed(#[event(aggregate_id)] i32);

/// A consumer that appends each event to the table `seen`, under its name.
struct Running {
    health: ConsumerHealth,
    stop: CancellationToken,
    task: AbortOnDropHandle<Result<(), RunError>>,
}

impl Running {
    fn start(name: &'static str, db: &Database, subscriber: impl Subscriber) -> Self {
        let record = async move |event: Changed, cx: &mut Context| {
            let insert = sqlx::query("INSERT INTO seen (consumer, number) VALUES ($1, $2)");
            insert.bind(name).bind(event.0).execute(cx.db()).await.map(drop)
        };
        let consumer = Consumer::builder(name, PgConfig::new(db.url()), subscriber).handle(record).build().unwrap();
        let (health, stop) = (consumer.health(), CancellationToken::new());
        let task = AbortOnDropHandle::new(tokio::spawn(consumer.run(stop.clone().cancelled_owned())));
        Self { health, stop, task }
    }

    fn is_refused(&self) -> bool {
        self.health.problem().is_some_and(|problem| problem.contains("consumer `first` receives"))
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

async fn setup(broker: &str) -> (Subscription, Database) {
    let (subscription, db) = (Subscription::provision(broker).await, Database::shared("subscriptions"));
    db.psql("CREATE TABLE seen (place bigserial, consumer text, number int)");
    (subscription, db)
}

async fn publish(subscription: &Subscription, numbers: std::ops::RangeInclusive<i64>) {
    let destination = Connected(subscription.clone(), subscription.publisher());
    for number in numbers {
        let event = NewEvent::new("account", "1", "changed", Payload::raw_json(number.to_string()));
        let event = Envelope::new(number, uuid::Uuid::now_v7().into(), event);
        destination.publish(&[event.with_created_at(std::time::SystemTime::now())]).await;
    }
}

async fn until_seen(db: &Database, consumer: &str, expected: &str) {
    let seen = format!("SELECT string_agg(number::text, ' ' ORDER BY place) FROM seen WHERE consumer = '{consumer}'");
    until_rows(&db.url(), &seen, expected).await;
}

/// Starts `second` after `first` has stopped. A replica that stalls while it stops leaves its claim behind, so a refusal
/// repeats both steps.
async fn replace_first(subscription: &Subscription, db: &Database) -> Running {
    loop {
        let second = Running::start("second", db, subscription.subscriber());
        until("the claim is decided", async || second.health.is_ready() || second.is_refused()).await;
        if !second.is_refused() {
            return second;
        }
        second.stop().await;

        db.psql("DELETE FROM inbox.replicas");
        let first = Running::start("first", db, subscription.subscriber());
        until("the first consumer receives", async || first.health.is_ready()).await;
        first.stop().await;
    }
}

async fn second_name_receives_only_if_it_starts_after_the_first_has_stopped(broker: &str) {
    let (subscription, db) = setup(broker).await;
    let first = Running::start("first", &db, subscription.subscriber());
    until("the first consumer receives", async || first.health.is_ready()).await;
    let second = Running::start("second", &db, subscription.subscriber());
    until("the second consumer says why it waits", async || second.is_refused()).await;
    publish(&subscription, 1..=6).await;
    until_seen(&db, "first", "1 2 3 4 5 6").await;
    first.stop().await;
    second.stop().await;
    let _replacement = guarded("a replacement is accepted", replace_first(&subscription, &db)).await;
    publish(&subscription, 7..=8).await;
    until_seen(&db, "second", "7 8").await;
}

/// The recipe in `docs/reference/consumer.md`: a new name and a new subscription, which starts at the oldest message.
async fn new_name_and_subscription_receive_the_past_and_the_future(broker: &str) {
    let (subscription, db) = setup(broker).await;
    let subscriber = |name: &str| {
        let [_, url] = subscription.urls();
        let own = |option: &str| match option.split_once('=') {
            Some((key @ ("group" | "consumer"), value)) => format!("{key}={value}-{name}"),
            _ => option.to_owned(),
        };
        outbox_relay::url::subscriber(&url.split('&').map(own).collect::<Vec<_>>().join("&")).unwrap()
    };
    let old = Running::start("totals", &db, subscriber("totals"));
    publish(&subscription, 1..=3).await;
    until_seen(&db, "totals", "1 2 3").await;
    let _new = Running::start("totals_v2", &db, subscriber("totals_v2"));
    publish(&subscription, 4..=5).await;
    until_seen(&db, "totals", "1 2 3 4 5").await;
    old.stop().await;
    db.psql("DROP SCHEMA consumer_totals CASCADE; DELETE FROM inbox.processed_events WHERE consumer = 'totals'");
    publish(&subscription, 6..=6).await;
    until_seen(&db, "totals_v2", "1 2 3 4 5 6").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_name_does_not_take_over_while_the_owner_restarts() {
    let db = Database::shared("claims");
    let (mut conn, inbox) = (db.connect().await, Inbox::default());
    inbox.create(&mut conn).await.unwrap();
    let [owner, restarted, other] = [(); 3].map(|()| Replicas::new(&inbox));
    outbox_pg::unstable::ConsumerMigrations::new(Inbox::default(), Default::default()).apply(&mut conn).await.unwrap();
    assert_eq!(owner.claim(&mut conn, "first", "queue", false).await.unwrap(), None);
    assert_eq!(other.claim(&mut conn, "second", "queue", false).await.unwrap().unwrap(), "first");
    owner.release(&mut conn).await.unwrap();
    assert_eq!(other.claim(&mut conn, "second", "queue", true).await.unwrap().unwrap(), "first");
    assert_eq!(restarted.claim(&mut conn, "first", "queue", false).await.unwrap(), None);
    db.psql("UPDATE inbox.replicas SET seen_at = now() - interval '2 hours'");
    assert_eq!(other.claim(&mut conn, "second", "queue", true).await.unwrap(), None);
    assert_eq!(db.psql("SELECT consumer FROM inbox.replicas"), "second");
}

macro_rules! on_brokers {
    ($scenario:ident: $($(#[$tier:meta])* $test:ident = $broker:literal),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$tier])*
        async fn $test() {
            Box::pin($scenario($broker)).await;
        }
    )*};
}

on_brokers!(second_name_receives_only_if_it_starts_after_the_first_has_stopped:
    #[ignore = "runs with --full"]
    shared_subscription_is_refused_on_rabbitmq = "rabbitmq",
    shared_subscription_is_refused_on_nats = "nats",
    #[ignore = "runs with --full"]
    shared_subscription_is_refused_on_kafka = "kafka",
    #[ignore = "runs with --full"]
    shared_subscription_is_refused_on_redis = "redis",
    #[ignore = "runs with --full"]
    shared_subscription_is_refused_on_sqs = "sqs"
);

on_brokers!(new_name_and_subscription_receive_the_past_and_the_future:
    projection_is_rebuilt_on_nats = "nats",
    #[ignore = "runs with --full"]
    projection_is_rebuilt_on_kafka = "kafka",
    #[ignore = "runs with --full"]
    projection_is_rebuilt_on_redis = "redis"
);
