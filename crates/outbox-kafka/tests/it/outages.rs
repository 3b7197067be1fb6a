//! Broker crashes while events are in flight.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use outbox_core::{Envelope, ErrorKind, Publisher};
use outbox_fixtures::tier::workload;
use outbox_kafka::KafkaConfig;
use outbox_testkit::services::kafka::{Kafka, Options};
use outbox_testkit::services::require;

use crate::fixture::{Topic, connect, events, publish, until};

const AGGREGATES: i64 = 500;
const MAX_KILLS: usize = 3;

fn rounds() -> i64 {
    workload(8, 8, 40)
}

/// The state that the sender shares with the test.
#[derive(Default)]
struct Progress {
    confirmed: AtomicUsize,
    was_killed: AtomicBool,
    has_failed_since_kill: AtomicBool,
}

/// Publishes events while the broker is killed once, or three times with `--full`. Like the relay, the test
/// sends an aggregate's next event only after the previous one is acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broker_kills_lose_no_events_and_keep_order_on_private_broker() {
    let mut broker = tokio::task::block_in_place(|| require("kafka", Kafka::start(Options::default())));
    let topic = Topic::created(&broker.address()).await;
    let second = Duration::from_secs(1);
    let config = KafkaConfig::new(broker.address()).with_topic(&topic.name);
    let publisher = Arc::new(connect(config.with_confirm_timeout(2 * second).with_connect_timeout(second)));
    let progress = Arc::new(Progress::default());
    let sending = {
        let (publisher, progress) = (Arc::clone(&publisher), Arc::clone(&progress));
        tokio::spawn(async move { send_all(&*publisher, &progress).await })
    };
    let kills = workload(1, 1, MAX_KILLS);
    let total = usize::try_from(AGGREGATES * rounds()).unwrap();
    let mut kinds = HashSet::new();
    for kill in 1..=kills {
        until(|| async { progress.confirmed.load(Ordering::Relaxed) >= total * kill / (MAX_KILLS + 1) }).await;
        tokio::task::block_in_place(|| broker.kill9()).unwrap();
        progress.was_killed.store(true, Ordering::Relaxed);
        until(|| async { progress.has_failed_since_kill.load(Ordering::Relaxed) }).await;
        until(|| async { publisher.check().await.is_err() }).await;
        kinds.insert(publisher.check().await.unwrap_err().kind());
        tokio::task::block_in_place(|| broker.start_again()).unwrap();
    }
    let (sent, failures) = sending.await.unwrap();
    kinds.extend(failures.keys());
    // A slow broker can leave no time to send the end of a batch, which is then throttled.
    let transient = [ErrorKind::Unavailable, ErrorKind::Unconfirmed, ErrorKind::Throttled];
    assert!(kinds.iter().all(|kind| transient.contains(kind)), "unexpected kind in {kinds:?}");
    assert!(failures.values().sum::<usize>() > 0, "no publish failed during the kills");

    let arrived = topic.arrived(total).await;
    let mut seen = HashSet::new();
    let mut last_round: HashMap<String, i64> = HashMap::new();
    for message in &arrived {
        if seen.insert(message.event_id.clone()) {
            let number = sent[&message.event_id];
            let before = last_round.insert(message.headers["aggregate-id"].clone(), number);
            assert!(before.is_none_or(|before| before < number), "out of order: {number} after {before:?}");
        }
    }
    assert_eq!(seen.len(), total, "events were lost ({} duplicates)", arrived.len() - seen.len());
    println!("{total} events, {} duplicates, failures: {failures:?}", arrived.len() - total);
    publisher.close().await;
}

/// Sends one event per aggregate in each round, retrying until all are acknowledged. Returns the round of each event ID
/// and the number of failures of each kind.
async fn send_all(publisher: &dyn Publisher, progress: &Progress) -> (HashMap<String, i64>, HashMap<ErrorKind, usize>) {
    let (mut sent, mut failures) = (HashMap::new(), HashMap::new());
    for round in 1..=rounds() {
        if round == rounds() {
            until(|| async { progress.was_killed.load(Ordering::Relaxed) }).await;
        }
        let mut remaining: Vec<Envelope> = events(AGGREGATES);
        sent.extend(remaining.iter().map(|event| (event.event_id.to_string(), round)));
        while !remaining.is_empty() {
            let outcomes = publish(publisher, &remaining).await;
            let mut retries = Vec::new();
            for (event, outcome) in remaining.into_iter().zip(outcomes) {
                match outcome {
                    Ok(_) => {
                        progress.confirmed.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) => {
                        *failures.entry(error.kind()).or_default() += 1;
                        retries.push(event);
                    }
                }
            }
            remaining = retries;
            if !remaining.is_empty() {
                // Like the relay, wait for a successful health check before retrying.
                until(|| async {
                    let was_killed = progress.was_killed.load(Ordering::Relaxed);
                    progress.has_failed_since_kill.fetch_or(was_killed, Ordering::Relaxed);
                    publisher.check().await.is_ok()
                })
                .await;
            }
        }
    }
    (sent, failures)
}
