//! A broker that deduplicates drops only a repeat of the same send.

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination, NatsStream, Proxyable as _, RedisStream};
use crate::fixtures::load;
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::RelayConfig;

/// Five events with an unset ID, of which only the payloads differ.
const SHARE_AN_ID: &str = "
    INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload, created_at)
    SELECT '00000000-0000-0000-0000-000000000000', 'order', '7', 'changed', to_json(n), '2027-01-01 00:00+00'
      FROM generate_series(1, 5) AS n";

const SCHEDULE_WITH_THAT_ID: &str = "
    INSERT INTO outbox.scheduled (event_id, aggregate_type, aggregate_id, event_type, payload, due_at)
    VALUES ('00000000-0000-0000-0000-000000000000', 'order', '7', 'changed', '1', '2020-01-01 00:00+00')";

/// Makes a dead letter of a published event, as if its acknowledgements had been lost.
const BURY: &str = "
    INSERT INTO outbox.dead_letters
           (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, reason_kind, reason)
    SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, 1, 'failed', 'no reply'
      FROM outbox.history ORDER BY id DESC LIMIT 1";

fn drain(config: &RelayConfig) {
    expect(call(config, "run --until-idle"), 0, &[]);
}

async fn only_retries_are_dropped(mut destination: impl Destination) {
    let db = Database::shared("sends");
    destination.provision().await;
    let config = destination.configure(RelayConfig::new(&db.url())).with("history.keep", "1d");

    db.psql(SHARE_AN_ID);
    let backlog = load::Backlog::save(&db);
    drain(&config);
    assert_eq!(destination.arrived().await.len(), 5, "events that share an ID");

    db.psql("DELETE FROM outbox.history");
    backlog.restore();
    drain(&config);
    assert_eq!(destination.arrived().await.len(), 5, "a takeover");

    expect(call(&config, "replay --all"), 0, &[]);
    drain(&config);
    assert_eq!(destination.arrived().await.len(), 10, "a replay");

    db.psql(BURY);
    expect(call(&config, "dead-letters redrive --all"), 0, &[]);
    drain(&config);
    assert_eq!(destination.arrived().await.len(), 11, "a redrive");

    db.psql(SCHEDULE_WITH_THAT_ID);
    let relay = config.start().await;
    until_rows(&db.url(), "SELECT (SELECT count(*) FROM outbox.events) + count(*) FROM outbox.scheduled", "0").await;
    assert_eq!(relay.stop().await, Some(0));
    assert_eq!(destination.arrived().await.len(), 12, "a scheduled event");

    // These rows equal the first five in everything but their schema.
    let other = config.with("database.schema", "other");
    expect(call(&other, "migrate up"), 0, &[]);
    db.psql(&SHARE_AN_ID.replace("outbox.", "other."));
    drain(&other);
    let arrived = destination.arrived().await;
    assert_eq!(arrived.len(), 17, "another outbox");
    assert!(arrived.iter().all(|event_id| event_id.is_nil()), "{arrived:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_retries_are_dropped_on_nats() {
    Box::pin(only_retries_are_dropped(NatsStream::shared().await)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_retries_are_dropped_on_redis() {
    Box::pin(only_retries_are_dropped(RedisStream::shared())).await;
}

/// Configures a fan-out to subjects of one stream. Each destination has a name, a subject's last token and a queue or
/// none.
fn fan_out(db: &Database, stream: &NatsStream, destinations: &[(&str, &str, bool)]) -> RelayConfig {
    let mut config = RelayConfig::new(&db.url()).with("route.0.name", "orders");
    for (index, (name, token, has_queue)) in destinations.iter().enumerate() {
        let key = |key: &str| format!("route.0.destination.{index}.{key}");
        config = config
            .with(&key("name"), name)
            .with(&key("queue"), &has_queue.to_string())
            .with(&key("nats.url"), &stream.url())
            .with(&key("nats.topic"), &format!("{}.{token}", stream.name()));
    }
    expect(call(&config, "migrate up"), 0, &[]);
    config
}

#[tokio::test(flavor = "multi_thread")]
async fn each_destination_in_one_stream_gets_every_event() {
    let db = Database::shared("sends_fan_out");
    let mut stream = NatsStream::shared().await;
    stream.provision().await;
    let destinations = [
        ("billing", "billing", false),
        ("shipping", "shipping", false),
        ("same_subject", "shipping", false),
        ("queued", "shipping", true),
        ("also_queued", "shipping", true),
    ];
    let config = fan_out(&db, &stream, &destinations);
    load::prepare(&db).await;
    load::fill(&db, 20, 4).await;

    drain(&config);

    assert_eq!(stream.arrived().await.len(), 20 * destinations.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn second_backfill_of_a_queue_arrives_too() {
    const QUEUED: &str = "SELECT count(*) FROM outbox_queue_partner.events";
    let db = Database::shared("sends_backfill");
    let mut stream = NatsStream::shared().await;
    stream.provision().await;
    let config = fan_out(&db, &stream, &[("partner", "partner", true)]).with("history.keep", "1d").with_short_lease();
    load::prepare(&db).await;
    load::fill(&db, 5, 2).await;
    let _relay = config.start().await;
    until("the events are in the history", async || db.count("history").await == 5).await;
    until_rows(&db.url(), QUEUED, "0").await;

    // A lost lease can add duplicates, so the counts are lower bounds.
    for backfill in 1..=2 {
        let before = stream.arrived().await.len();
        expect(call(&config, "replay --into partner --late"), 0, &["5 will be sent"]);
        until_rows(&db.url(), QUEUED, "0").await;
        assert!(stream.arrived().await.len() >= before + 5, "backfill {backfill}");
    }
}
