//! Delivery to RabbitMQ of unusual events, of events inserted with plain SQL, and to a full queue.

use std::collections::BTreeMap;

use lapin::types::AMQPValue;
use outbox_fixtures::tier::workload;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::load;
use crate::fixtures::queue::{Message, Queue, broker};
use crate::fixtures::relay::RelayConfig;

/// The events are inserted with plain SQL, bypassing the library's validation.
#[tokio::test(flavor = "multi_thread")]
async fn unusual_events_arrive_unchanged_or_are_dead_lettered() {
    let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
    let mut json: BTreeMap<&str, String> =
        ["null", "\"\"", "0", "[]", "{}", " {\"a\" : 1.0, \"a\":2}", "\"\\u0000\"", "1E400"]
            .iter()
            .map(|text| (*text, (*text).to_owned()))
            .collect();
    json.insert("nested 200", nested(200));
    json.insert("nested 5000", nested(5000));
    let url = broker();
    let db = Database::shared("odd_events");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let mut conn = db.connect().await;
    run(&mut conn, "BEGIN").await;
    for (name, text) in &json {
        let sql = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                   VALUES ('json', $1, 'odd', $2::json)";
        sqlx::query(sql).bind(name).bind(text).execute(&mut conn).await.unwrap();
    }
    // U+00E9 and `e` followed by U+0301 look identical but are different aggregate IDs.
    for key in ["\u{e9}", "e\u{301}", "👩‍👩‍👧", "\u{5e9}\u{5dc}\u{5d5}\u{5dd}", " ", "a.b#*/%"] {
        let sql = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                   VALUES ('key', $1, 'odd ☃ type', '1')";
        sqlx::query(sql).bind(key).execute(&mut conn).await.unwrap();
    }
    run(
        &mut conn,
        r#"INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload_bytes, content_type) VALUES
             ('bytes', 'empty', 'odd', '', NULL), ('bytes', 'one', 'odd', '\x00', 'a/b');
           INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers) VALUES
             ('headers', 'array', 'odd', '1', '["a"]'), ('headers', 'nested', 'odd', '1', '[{"b":1}]'),
             ('headers', 'fine', 'odd', '1', '{"a":"ü"}');
           COMMIT"#,
    )
    .await;
    for refused in ["NULL", "'{}', '\\x00'"] {
        let columns = if refused == "NULL" { "payload" } else { "payload, payload_bytes" };
        let sql = format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, {columns}) VALUES ('a', 'b', 'c', {refused})"
        );
        assert!(sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&mut conn).await.is_err(), "exactly one payload");
    }
    let relay = config
        .with_rabbitmq(&url, &queue.name)
        .with("relay.lease", "15s")
        .with("relay.on_dead", "continue")
        .start()
        .await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    let expected = json.len() + 6 + 2 + 1;
    consumer.wait_for(expected).await;
    assert!(relay.reason().await.is_empty());
    assert_eq!(relay.stop().await, Some(0));
    let messages = consumer.messages();
    assert_eq!(messages.len(), expected);
    let of =
        |kind: &str| messages.iter().filter(|message| message.headers["aggregate-type"] == kind).collect::<Vec<_>>();
    let bodies: BTreeMap<&str, String> = of("json").iter().map(|message| (id(message), text(message))).collect();
    assert_eq!(bodies, json);
    assert_eq!(of("key").len(), 6);
    let keys: Vec<&str> = of("key").iter().map(|message| id(message)).collect();
    assert!(keys.contains(&"\u{e9}") && keys.contains(&"e\u{301}") && keys.contains(&"a.b#*/%"), "{keys:?}");
    let bytes: BTreeMap<&str, &[u8]> = of("bytes").iter().map(|message| (id(message), &message.body[..])).collect();
    assert_eq!(bytes, BTreeMap::from([("empty", &[][..]), ("one", &[0][..])]));
    assert_eq!(of("headers").iter().map(|message| message.headers["a"].as_str()).collect::<Vec<_>>(), ["ü"]);
    let dead = db.psql("SELECT aggregate_id, reason FROM outbox.dead_letters ORDER BY 1");
    assert_eq!(dead.lines().count(), 2, "{dead}");
    assert!(dead.lines().all(|line| line.contains("header")), "{dead}");
    assert_eq!(db.count("retries").await, 0);
}

/// A producer in any language needs only an `INSERT`.
#[tokio::test(flavor = "multi_thread")]
async fn events_inserted_by_psql_arrive_byte_for_byte() {
    let url = broker();
    let db = Database::shared("psql");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let relay = config.with_rabbitmq(&url, &queue.name).start().await;
    db.psql(
        r#"INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
           VALUES ('order', '1', 'placed', '{"b": 1.50,  "a": "ü"}', '{"traceparent": "00-1", "x": "y"}')"#,
    );
    db.psql(
        r"INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload_bytes, content_type)
          VALUES ('order', '1', 'scanned', '\x00ff10', 'image/x')",
    );
    let id = db.psql(
        "SELECT outbox.enqueue(aggregate_type => 'order', aggregate_id => '1', event_type => 'paid', payload => '3')",
    );
    consumer.wait_for(3).await;
    assert_eq!(relay.stop().await, Some(0));
    let messages = consumer.messages();
    let bodies: Vec<&[u8]> = messages.iter().map(|message| &message.body[..]).collect();
    assert_eq!(bodies, ["{\"b\": 1.50,  \"a\": \"ü\"}".as_bytes(), &[0, 255, 16], b"3"]);
    let header = |message: usize, name: &str| messages[message].headers[name].clone();
    assert_eq!((header(0, "traceparent"), header(0, "x")), ("00-1".to_owned(), "y".to_owned()));
    assert_eq!((header(1, "content-type"), header(1, "event-type")), ("image/x".to_owned(), "scanned".to_owned()));
    assert_eq!((header(2, "event-id"), messages[2].event.to_string()), (id.clone(), id));
}

/// A full queue with `reject-publish` responds with negative acknowledgements.
#[tokio::test(flavor = "multi_thread")]
async fn delivery_pauses_while_the_queue_is_full_and_events_use_no_attempts() {
    let url = broker();
    for &kind in workload::<&[&str]>(&["quorum"], &["quorum"], &["classic", "quorum"]) {
        let db = Database::shared("full_queue");
        let config = RelayConfig::new(&db.url());
        let queue = Queue::bare(&url).await;
        queue.declare_exchange().await;
        let text = |text: &str| AMQPValue::LongString(text.into());
        queue
            .declare_queue(&[
                ("x-queue-type", text(kind)),
                ("x-overflow", text("reject-publish")),
                ("x-max-length", AMQPValue::LongInt(50)),
            ])
            .await;
        load::prepare(&db).await;
        load::fill(&db, 120, 12).await;
        let relay = config.with_rabbitmq(&url, &queue.name).start().await;
        until("the relay reports the full queue", || async {
            !relay.reason().await.is_empty() && db.count("events").await <= 70
        })
        .await;
        assert!(db.count("events").await > 0, "{kind}: nothing was refused");
        let mut arrived = Vec::new();
        until("all 120 arrive", async || {
            while let Some(message) = queue.take().await {
                arrived.push(message.event);
            }
            arrived.len() >= 120
        })
        .await;
        until("the outbox is empty", || async { db.count("events").await == 0 }).await;
        assert_eq!(relay.stop().await, Some(0));
        let verdict = load::history(&db).await.judge(arrived);
        assert!(verdict.holds() && verdict.duplicates == 0, "{kind}: {verdict}");
        assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0), "{kind}");
    }
}

fn id(message: &Message) -> &str {
    &message.headers["aggregate-id"]
}

fn text(message: &Message) -> String {
    String::from_utf8(message.body.clone()).unwrap()
}
