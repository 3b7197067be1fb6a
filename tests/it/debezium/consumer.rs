//! A consumer reads the records of Debezium's outbox event router with the manual's mapping.

use outbox_consumer::{
    Consumer, Context, HandlerResult, MappingResult, Message, NewEvent, Payload, PgConfig, derived_id,
};
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig};

use super::fixture::{Fixture, TIMEOUT};
use super::handover::SCHEMA;
use crate::fixtures::deadline::until;

fn debezium(message: &Message) -> MappingResult {
    let topic = message.topic().ok_or("no topic")?;
    let order = str::from_utf8(message.key().ok_or("no key")?)?;
    let event_type = message.header("eventType").ok_or("no eventType header")?;
    let id = derived_id(topic, message.header("id").ok_or("no id header")?);
    let payload = Payload::raw_json(message.body().clone());
    Ok(Some(NewEvent::new("order", order, event_type, payload).with_event_id(id)))
}

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "Changed")]
struct Changed {
    #[event(aggregate_id)]
    step: i32,
}

async fn record(event: Changed, cx: &mut Context) -> HandlerResult {
    let entry = format!("{}:{}", cx.event().aggregate_id, event.step);
    sqlx::query("INSERT INTO ledger (entry) VALUES ($1)").bind(entry).execute(cx.db()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium and runs Kafka Connect"]
async fn records_of_the_event_router_are_handled_in_order() {
    let mapping = include_str!("consumer.rs").split("\n\n").find(|item| item.starts_with("fn debezium")).unwrap();
    assert!(include_str!("../../../docs/guides/other-producers.md").contains(mapping));
    let mut fixture = Fixture::new(SCHEMA, "[[capture.table]]\nname = 'public.outboxevent'").await;
    let connector = fixture
        .connector("outboxevent")
        .with("transforms.outbox.table.fields.additional.placement", "type:header:eventType");
    let (db, kind) = (&fixture.db, &fixture.aggregate_type);
    db.psql(&format!(
        "CREATE TABLE ledger (place serial, entry text);
         INSERT INTO outboxevent
         SELECT gen_random_uuid(), '{kind}', 'ü', 'Changed', jsonb_build_object('step', n / 2) FROM generate_series(1, 4) AS n"
    ));
    let _debezium = fixture.start_debezium(&[connector]);
    let config =
        KafkaSubscriberConfig::new(outbox_fixtures::kafka::shared_address(), format!("outbox.event.{kind}"), kind);
    let consumer = Consumer::builder("test", PgConfig::new(db.url()), KafkaSubscriber::connect(config).unwrap());
    let handled = until(TIMEOUT, "all are handled", async || db.number("SELECT count(*) FROM ledger").await == 4);
    consumer.with_mapping(debezium).on(record).build().unwrap().run(handled).await.unwrap();
    assert_eq!(db.psql("SELECT string_agg(entry, ' ' ORDER BY place) FROM ledger").trim(), "ü:0 ü:1 ü:1 ü:2");
}
