//! A consumer reads the records of Debezium's outbox event router with the format `debezium`.

use outbox_consumer::mapping::{Field, MessageMapping};
use outbox_consumer::{Consumer, Context, Format, HandlerResult, Mapped, PgConfig};
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig};

use super::fixture::Fixture;
use super::handover::SCHEMA;
use crate::fixtures::deadline::until;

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
    let subscriber = KafkaSubscriber::connect(config.with_format(Format::Debezium)).unwrap();
    // Each run has its own topic, and so its own aggregate type.
    let mapping = MessageMapping::default().with_aggregate_type(Field::value("order"));
    let consumer = Consumer::builder("test", PgConfig::new(db.url()), Mapped::new(subscriber, mapping).unwrap());
    let handled = until("all are handled", async || db.number("SELECT count(*) FROM ledger").await == 4);
    consumer.handle(record).build().unwrap().run(handled).await.unwrap();
    assert_eq!(db.psql("SELECT string_agg(entry, ' ' ORDER BY place) FROM ledger").trim(), "ü:0 ü:1 ü:1 ü:2");
}
