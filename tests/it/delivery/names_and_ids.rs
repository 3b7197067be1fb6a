//! Large row IDs, unusual schema names and invalid configuration keys.

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

/// Each batch of 100 events includes an oversized one, so that dead-lettering is tested with large IDs too.
#[tokio::test(flavor = "multi_thread")]
async fn row_ids_up_to_i64_max_are_delivered() {
    const EVENTS: &str = "
        INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', (n % 25)::text, 'placed', to_json(repeat('x', CASE n WHEN 50 THEN 70000 ELSE 1 END))
          FROM generate_series(1, 100) AS n";
    let url = broker();
    let db = Database::shared("large_ids");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let config = config.with_rabbitmq(&url, &queue.name).with("route.0.rabbitmq.max_message_bytes", "64KiB");
    let config = config.with("relay.lease", "15s").with("relay.on_dead", "continue");
    let mut relay = config.start().await;
    let mut expected = 0;
    let firsts = [1_i64, 3_000_000_000, (1 << 53) + 1, i64::MAX - 807];
    for first in firsts.into_iter().skip(if is_full() { 0 } else { 2 }) {
        run(&mut db.connect().await, &format!("ALTER SEQUENCE outbox.events_id_seq RESTART {first}")).await;
        // Test each ID range with a relay that was running when the sequence was restarted, and with one started
        // afterwards.
        for started_here in [false, true] {
            if started_here {
                assert_eq!(relay.stop().await, Some(0));
                relay = config.start().await;
            }
            db.psql(EVENTS);
            expected += 99;
            consumer.wait_for(expected).await;
            until("the outbox is empty", || async { db.count("events").await == 0 }).await;
            let last = first + if started_here { 149 } else { 49 };
            assert_eq!(db.number("SELECT max(id) FROM outbox.dead_letters").await, last);
            until("the relay is ready", async || relay.reason().await.is_empty()).await;
            assert_eq!(consumer.count(), expected);
        }
    }
    // Use the largest possible ID.
    run(&mut db.connect().await, &format!("ALTER SEQUENCE outbox.events_id_seq RESTART {}", i64::MAX)).await;
    let before = consumer.count();
    db.psql(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', 'b', 'c', '1')",
    );
    consumer.wait_for(before + 1).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));
}

/// Every operation goes through the binary, including the migration.
#[tokio::test(flavor = "multi_thread")]
async fn schema_names_with_special_characters_work() {
    let db = Database::shared("schema_names");
    let config = RelayConfig::new(&db.url());
    run(&mut db.connect().await, "CREATE TABLE victim (alive boolean)").await;
    let schemas =
        ["My-\"o'brien $$ ż; drop table victim; --", "select", "a\"b", "o'brien $$ ż", "x; drop table victim; --"];
    for schema in schemas.into_iter().take(if is_full() { schemas.len() } else { 2 }) {
        let config = config.clone().with("database.schema", schema).with("route.0.stdout", "{}");
        let call = |arguments: &[&str]| {
            let done = config.call(arguments);
            let printed = format!("{}{}", String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
            assert!(done.status.success(), "{schema}: {arguments:?}: {printed}");
            printed
        };
        call(&["migrate", "up"]);
        call(&["migrate", "status"]);
        let event =
            ["--aggregate-type", "order", "--aggregate-id", "1", "--event-type", "placed", "--payload", "{\"n\":1}"];
        call(&[&["enqueue"][..], &event].concat());
        let relay = config.start().await;
        until("the event is on stdout", || std::future::ready(relay.output().contains("{\"n\":1}"))).await;
        let quoted = schema.replace('"', "\"\"");
        let left = format!("SELECT count(*) FROM \"{quoted}\".events");
        until("the outbox is empty", || async { db.number(&left).await == 0 }).await;
        call(&["check", "--connect"]);
        call(&["status"]);
        assert_eq!(relay.stop().await, Some(0), "{schema}");
    }
    assert_eq!(db.number("SELECT count(*) FROM victim").await, 0);
    assert_eq!(db.count("events").await, 0);
    let long = config.clone().with("database.schema", &"s".repeat(64)).with("route.0.stdout", "{}");
    assert_eq!(long.call(&["run"]).status.code(), Some(2));
}

/// `run` rejects an invalid configuration, naming the key, the problem and the closest valid key.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_config_is_rejected_before_connecting_and_misspelled_keys_get_a_suggestion() {
    let database = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    database.set_nonblocking(true).unwrap();
    let url = format!("postgres://{}/app", database.local_addr().unwrap());
    let config = RelayConfig::new(&url);
    let check = |key: &str, value: &str, parts: &[&str]| {
        let bad = config.clone().with("route.0.stdout", "{}").with(key, value);
        let done = bad.call(&["run"]);
        let printed = String::from_utf8_lossy(&done.stderr).into_owned();
        assert_eq!(done.status.code(), Some(2), "{key}: {printed}");
        assert!(parts.iter().all(|part| printed.contains(part)), "{key}: {printed}");
        assert!(database.accept().is_err(), "{key}: the relay connected before validating");
    };
    check("relay.max_atempts", "3", &["OUTBOX__RELAY__MAX_ATEMPTS", "unknown", "OUTBOX__RELAY__MAX_ATTEMPTS"]);
    check("relay.poll_interval", "50", &["POLL_INTERVAL", "has no unit", "50ms"]);
    check("route.0.rabitmq.url", "amqp://h", &["RABITMQ", "unknown", "rabbitmq"]);
    check("route.0.kafka.brokers", "h", &["kafka"]);
    check("relay.max_attempts", "0", &["max_attempts", "at least 1"]);
}
