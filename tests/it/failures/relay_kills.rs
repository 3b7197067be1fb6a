//! Relays killed with `SIGKILL`, and a relay that starts before its broker.

use std::time::Duration;

use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::load;
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::{RelayConfig, relays};

#[tokio::test(flavor = "multi_thread")]
async fn killed_relay_loses_nothing_and_duplicates_at_most_one_window() {
    let (window, kills): (usize, usize) = if is_full() { (500, 20) } else { (20, 3) };
    let events_per_kill = if is_full() { 3_000 } else { 400 };
    let url = broker();
    let db = Database::shared("kills");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let config = config.with_rabbitmq(&url, &queue.name).with("relay.window", &window.to_string());
    load::prepare(&db).await;
    let writers = load::trickle(&db.url(), Duration::from_millis(if is_full() { 10 } else { 200 }), 40);
    for kill in 1..=kills {
        let before = consumer.count();
        load::fill(&db, i64::try_from(events_per_kill).unwrap(), 300).await;
        let relay = config.start().await;
        // Wait until delivery is under way, so that the kill happens with events in flight.
        consumer.wait_for(before + events_per_kill / 4).await;
        relay.kill9().await;
        db.expire_leases().await;
        let duplicates = consumer.duplicates();
        assert!(duplicates <= (kill - 1) * window * relays(), "{duplicates} duplicates before kill {kill}");
        // After two crashes in a row, every successor publishes its first window one event at a time, which takes
        // a round trip each. The first kills cover that path, so later successors start at full speed.
        if kill > 3 {
            run(&mut db.connect().await, "UPDATE outbox.buckets SET deaths = 0").await;
        }
    }
    let relay = config.start().await;
    writers.stop().await;
    let history = load::history(&db).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));
    let committed = db.number("SELECT count(*) FROM ledger").await;
    until("all events are consumed", || async {
        history.judge(consumer.events()).delivered == usize::try_from(committed).unwrap()
    })
    .await;
    let verdict = history.judge(consumer.events());
    assert!(verdict.holds(), "{verdict}");
    assert!(verdict.committed >= events_per_kill * kills, "{verdict}");
    assert!(verdict.duplicates <= kills * window * relays(), "{verdict}");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0), "a kill must use no attempts");
    println!("{kills} kills: {verdict}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn relay_waits_for_stopped_private_broker_at_startup() {
    let mut node = block_in_place(|| require("amqp", RabbitMq::start()));
    let db = Database::shared("broker_late");
    let config = RelayConfig::new(&db.url());
    let mut queue = Queue::declared(&node.url()).await;
    block_in_place(|| node.stop()).unwrap();
    load::prepare(&db).await;
    load::fill(&db, 100, 10).await;
    let relay = config.with_rabbitmq(&node.url(), &queue.name).start().await;
    until("the relay reports why it is not ready", || async {
        relay.reason().await.starts_with("destination: ") && !relay.reason().await.contains("not checked")
    })
    .await;
    assert_eq!(relay.probe("/livez").await.0, 200);
    block_in_place(|| node.start_again()).unwrap();
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    until("the relay is ready", || async { relay.reason().await.is_empty() }).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    queue.reconnect().await;
    let consumer = queue.consume().await;
    consumer.wait_for(100).await;
    assert_eq!(relay.stop().await, Some(0));
    let verdict = load::history(&db).await.judge(consumer.events());
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
}
