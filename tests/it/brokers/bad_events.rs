//! For each broker and each kind of invalid event, one bad event in a batch of 100 is dead-lettered with a reason that
//! names the violated limit. The other 99 are delivered.

use std::time::Instant;

use outbox_core::{EventId, Headers, NewEvent, Payload};
use outbox_pg::Outbox;
use outbox_testkit::history::History;
use sqlx::Connection as _;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{
    Destination, KafkaTopic, NatsStream, RabbitMqQueue, RedisStream, SnsTopic, SqsKind, SqsQueue, WebhookEndpoint, key,
};
use crate::fixtures::relay::RelayConfig;

/// The index of the bad event in each batch.
const BAD: i64 = 37;

/// The name of the header used in topic templates, and its value in valid events.
const PART: (&str, &str) = ("part", "it-");

/// The parts of an event that a test case can make invalid.
struct Draft {
    payload: Payload,
    headers: Headers,
}

/// A function that makes an event invalid, and the substrings that its dead-letter reason must contain.
type Bad = (fn(&mut Draft), &'static [&'static str]);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn only_events_invalid_for_rabbitmq_are_dead_lettered() {
    let queue = RabbitMqQueue::shared().await;
    let kinds: [Bad; 4] = [
        (oversize, &["70000 bytes", "65536"]),
        (|event| set(event, &"n".repeat(300), "v"), &["header name", "300 bytes"]),
        (|event| set(event, PART.0, &"s".repeat(300)), &["the topic has", "255"]),
        (without_part, &["needs header `part`"]),
    ];
    assert_only_bad_events_are_dead_lettered(queue, &[("topic", "{header:part}")], &kinds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_events_invalid_for_nats_are_dead_lettered() {
    let stream = NatsStream::shared().await;
    let kinds: [Bad; 4] = [
        (oversize, &["70000 bytes", "65536"]),
        (|event| set(event, "padding", &"p".repeat(65_536)), &["headers take", "65535"]),
        (|event| set(event, PART.0, &"s".repeat(4_100)), &["bytes, the broker allows 4000"]),
        (without_part, &["needs header `part`"]),
    ];
    let topic = format!("{}.{{header:part}}", stream.name_when_missing());
    assert_only_bad_events_are_dead_lettered(stream, &[("topic", &topic)], &kinds).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn only_events_invalid_for_kafka_are_dead_lettered() {
    let topic = KafkaTopic::shared();
    let kinds: [Bad; 4] = [
        (oversize, &["70000 bytes", "65536"]),
        (|event| set(event, "padding", &"p".repeat(70_000)), &["with key and headers", "65536"]),
        (|event| set(event, PART.0, &"s".repeat(300)), &["the topic has", "249"]),
        (without_part, &["needs header `part`"]),
    ];
    let template = format!("{{header:part}}{}", topic.name_when_missing().strip_prefix(PART.1).unwrap());
    assert_only_bad_events_are_dead_lettered(topic, &[("topic", &template)], &kinds).await;
}

/// SQS has no topic template, and the publisher encodes unsupported group IDs and attributes, so only payloads can be
/// invalid.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn only_events_invalid_for_sqs_are_dead_lettered() {
    let kinds: [Bad; 2] = [(oversize, &["70000", "65536"]), (|event| event.payload = bytes(0), &["empty"])];
    for kind in [SqsKind::Fifo, SqsKind::Standard] {
        let queue = SqsQueue::shared(kind);
        assert_only_bad_events_are_dead_lettered(queue, &[], &kinds).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn only_events_invalid_for_sns_are_dead_lettered() {
    let topic = SnsTopic::shared(SqsKind::Fifo);
    let kinds: [Bad; 2] = [(oversize, &["70000", "65536"]), (|event| event.payload = bytes(0), &["empty"])];
    assert_only_bad_events_are_dead_lettered(topic, &[], &kinds).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn only_events_invalid_for_redis_are_dead_lettered() {
    let stream = RedisStream::shared();
    let kinds: [Bad; 3] = [
        (oversize, &["70000 body bytes", "65536"]),
        (|event| set(event, PART.0, &"s".repeat(1_100)), &["the topic has", "1024"]),
        (without_part, &["needs header `part`"]),
    ];
    let template = format!("{{header:part}}{}", stream.name_when_missing().strip_prefix(PART.1).unwrap());
    assert_only_bad_events_are_dead_lettered(stream, &[("stream", &template)], &kinds).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn only_events_invalid_for_a_webhook_are_dead_lettered() {
    let endpoint = WebhookEndpoint::own().await;
    let kinds: [Bad; 5] = [
        (oversize, &["70000 bytes", "65536"]),
        (|event| set(event, "bad name", "v"), &["\"bad name\"", "8 bytes"]),
        (|event| set(event, "padding", &"p".repeat(20_000)), &["16384"]),
        (|event| set(event, PART.0, &"s".repeat(8_100)), &["8000"]),
        (without_part, &["needs header `part`"]),
    ];
    let url = format!("{}/{{header:part}}", endpoint.url());
    assert_only_bad_events_are_dead_lettered(endpoint, &[("url", &url)], &kinds).await;
}

fn oversize(event: &mut Draft) {
    event.payload = bytes(70_000);
}

fn without_part(event: &mut Draft) {
    event.headers.remove(PART.0);
}

fn bytes(count: usize) -> Payload {
    Payload::bytes(vec![b'x'; count], "text/plain")
}

fn set(event: &mut Draft, name: &str, value: &str) {
    event.headers.insert(name.to_owned(), value.to_owned());
}

/// Tests each of `kinds`, and then headers that are not a JSON object, which only raw SQL can insert.
async fn assert_only_bad_events_are_dead_lettered(
    mut destination: impl Destination,
    keys: &[(&str, &str)],
    kinds: &[Bad],
) {
    let db = Database::shared(&format!("bad_{}", destination.kind()));
    let config = RelayConfig::new(&db.url());
    destination.provision().await;
    let config = config.with("relay.lease", "15s").with("relay.on_dead", "continue");
    let mut config = destination.configure(config).with(&key(&destination, "max_message_bytes"), "64KiB");
    for (name, value) in keys {
        config = config.with(&key(&destination, name), value);
    }
    let started = Instant::now();
    let relay = config.start().await;
    let mut history = History::default();
    let nested: Bad = (|_| {}, &["headers must be a JSON object", "line 1"]);
    for (round, (invalidate, reasons)) in kinds.iter().chain([&nested]).enumerate() {
        let invalid_by_sql = round == kinds.len();
        let bad = commit(&db, &mut history, round, *invalidate, invalid_by_sql).await;
        until("the outbox is empty", || async { db.count("events").await == 0 }).await;
        let sql = format!("SELECT reason_kind, attempts, reason FROM outbox.dead_letters WHERE event_id = '{bad}'");
        let dead = db.psql(&sql);
        let kind = if invalid_by_sql { "undecodable" } else { "rejected" };
        assert!(dead.starts_with(&format!("{kind}|0|")), "{reasons:?}: {dead}");
        assert!(reasons.iter().all(|part| dead.contains(part)), "{reasons:?}: {dead}");
        assert_eq!(
            db.count("dead_letters").await,
            i64::try_from(round + 1).unwrap(),
            "only the bad event is dead-lettered"
        );
        assert!(relay.reason().await.is_empty(), "a bad event must not affect readiness");
    }
    assert_eq!(db.count("retries").await, 0);
    let log_limit = 40 + usize::try_from(started.elapsed().as_secs()).unwrap();
    assert!(relay.logged("") < log_limit, "{:?}", relay.log());
    assert_eq!(relay.stop().await, Some(0));
    let verdict = history.judge(destination.arrived().await);
    assert_eq!(verdict.committed, 99 * (kinds.len() + 1));
    assert_eq!((verdict.lost, verdict.invented, verdict.duplicates), (0, 0, 0), "{verdict}");
    assert!(verdict.order_violations == 0 || !destination.guarantees_order(), "{verdict}");
}

/// Commits 100 events for ten aggregates in one transaction. Returns the bad event, which is not added to `history`.
async fn commit(
    db: &Database,
    history: &mut History,
    round: usize,
    invalidate: fn(&mut Draft),
    invalid_by_sql: bool,
) -> EventId {
    let before = 100 * i64::try_from(round).unwrap();
    let mut bad = None;
    let mut events = Vec::new();
    for number in 0..100 {
        let id = EventId::from_uuid(Uuid::now_v7());
        let aggregate = format!("a{}", number % 10);
        let headers = Headers::from([(PART.0.to_owned(), PART.1.to_owned())]);
        let mut draft = Draft { payload: Payload::raw_json(number.to_string()), headers };
        if number == BAD {
            invalidate(&mut draft);
            bad = Some(id);
        } else {
            history.committed(id, &aggregate, before + number);
        }
        let event = NewEvent::new("order", aggregate, "order.changed", draft.payload).with_event_id(id);
        events.push(draft.headers.iter().fold(event, |event, (name, value)| event.with_header(name, value)));
    }
    let bad = bad.unwrap();
    let mut conn = db.connect().await;
    let mut tx = conn.begin().await.unwrap();
    Outbox::default().enqueue_many(&mut tx, &events).await.unwrap();
    if invalid_by_sql {
        let sql = "UPDATE outbox.events SET headers = '[\"part\"]' WHERE event_id = $1";
        let updated = sqlx::query(sql).bind(bad).execute(&mut *tx).await.unwrap();
        assert_eq!(updated.rows_affected(), 1);
    }
    tx.commit().await.unwrap();
    bad
}
