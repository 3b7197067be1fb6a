//! Handling events again, and renaming and removing a consumer.

use std::time::Duration;

use outbox_consumer::{Consumer, Context, PgConfig};
use outbox_fixtures::subscription::Subscription;

use super::service::{Service, login, place, recipe, run, until_history};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::Destination as _;
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn recipes_work_for_a_configured_consumer_on_rabbitmq() {
    let mut service = Service::on_rabbitmq().await;
    let config = service.config.clone();
    let relay = config.start_with(&[]).await;
    place(&service.db, 1);
    service.until_handled(1).await;
    expect(run(&config, &recipe("## Handling events again", "sh")), 0, &["1 will be sent again"]);
    service.until_handled(1).await;
    let ids = service.billing.arrived().await;
    assert!(ids.len() == 2 && ids[0] != ids[1] && service.mail.received().len() == 1, "{ids:?}");
    assert_eq!(relay.stop().await, Some(0));

    let db = &service.db;
    db.psql("SELECT consumer_billing.enqueue('order', '2', 'order.placed', '2')");
    let careless = config.clone().with("consumer.0.name", "invoicing");
    service.migrate(&careless);
    expect(call(&careless, "status"), 0, &["outbox_stranded", "consumer_billing has 1 event"]);
    let relay = careless.with("consumer.0.schema", "consumer_billing").start_with(&[]).await;
    until_history(db, "consumer_billing", 2).await;
    assert_eq!(relay.stop().await, Some(0));

    db.psql(&recipe("## Removing a consumer", "sql"));
    service.migrate(&config);
    let _relay = config.start_with(&[]).await;
    expect(call(&config, "replay --all"), 0, &["--outbox CONSUMER --repair"]);
    service.until_handled(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_consumer_receives_nothing_until_its_former_events_are_handled_on_rabbitmq() {
    const REASON: &str = "consumer `billing` had this subscription and left 1 event in schema consumer_billing";
    const REMEDY: &str = "`schema` to consumer_billing";
    let service = Service::on_rabbitmq().await;
    let db = &service.db;
    let url = db.url();
    service.billing.fail_with(Some(503));
    let relay = service.config.start_with(&[]).await;
    place(db, 1);
    until_rows(&url, "SELECT count(*) FROM consumer_billing.events", "1").await;
    until_history(db, "consumer_mail", 1).await;
    assert_eq!(relay.stop().await, Some(0));
    service.billing.fail_with(None);

    // The claims have long expired. The next one, by `mail`, deletes those that are not needed.
    db.psql("UPDATE inbox.replicas SET seen_at = seen_at - interval '1 day'");
    let renamed = service.config.clone().with("consumer.0.name", "invoicing");
    service.migrate(&renamed);
    for role in ["relay", "operator"] {
        let config = renamed.clone().with("database.url", &login(db, role));
        expect(call(&config, "status"), 0, &["intake_failing", REASON, REMEDY]);
    }

    // `mail` has another subscription, so the stranded event does not stop it.
    let relay = renamed.start_with(&[]).await;
    db.psql("SELECT outbox.enqueue('order', '1', 'order.placed', '2')");
    until_history(db, "consumer_mail", 2).await;
    until("the probe says why", async || relay.probe("/readyz").await.1.to_string().contains(REASON)).await;
    until("the alert's metric is set", async || {
        relay.scrape().await.contains(r#"code="intake_failing",severity="error"} 1"#)
    })
    .await;
    expect(call(&renamed, "check --connect"), 1, &[REASON, REMEDY]);
    assert_eq!(relay.stop().await, Some(0));
    assert_eq!(db.psql("SELECT count(*) FROM consumer_invoicing.all_events"), "0");

    let _relay = renamed.with("consumer.0.schema", "consumer_billing").start_with(&[]).await;
    until_history(db, "consumer_billing", 2).await;
    let handled: Vec<_> = service.billing.received().into_iter().map(|request| request.body).collect();
    assert_eq!(handled, ["1", "2"]);
}

const BILLED: &str = "SELECT string_agg(number::text, ' ' ORDER BY number) FROM invoices";

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "order.placed")]
struct Placed(#[event(aggregate_id)] i32);

async fn bill(event: Placed, cx: &mut Context) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO invoices VALUES ($1)").bind(event.0).execute(cx.db()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn recipes_work_for_a_rust_consumer_of_another_service_on_rabbitmq() {
    let subscription = Subscription::provision("rabbitmq").await;
    let shop = Database::shared("procedures_shop");
    let db = Database::unmigrated("procedures_billing");
    db.psql("CREATE TABLE invoices (number int)");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("database.url = '{}'\nhistory.keep = '1d'", shop.url())).unwrap();
    let producer =
        RelayConfig::new(&shop.url()).with_config_file(file.path()).with("route.0.url", &subscription.urls()[0]);
    let _relay = producer.start_with(&[]).await;
    let config = RelayConfig::new(&db.url());
    let consumer = |name| {
        let builder = Consumer::builder(name, PgConfig::new(db.url()), subscription.subscriber());
        builder.handle(bill).ignore("order", "order.viewed").with_history(Duration::from_hours(24)).build().unwrap()
    };
    let url = db.url();
    let until_billed = |expected: &'static str| until_rows(&url, BILLED, expected);

    shop.psql("SELECT outbox.enqueue('order', '1', 'order.viewed', '1')");
    place(&shop, 1);
    consumer("billing").run(until_billed("1")).await.unwrap();
    until_history(&shop, "outbox", 2).await;
    let verify = format!("inbox verify --outbox billing --since 2h --grace 0s --producer {}", file.path().display());
    expect(call(&config, &verify), 0, &["1 arrived", "1 skipped"]);
    expect(run(&config, &recipe("## Handling events again", "sh")), 0, &["1 will be sent again"]);
    consumer("billing").run(until_billed("1 1")).await.unwrap();
    let erase = "events erase --outbox billing --aggregate-type order --aggregate-id 1 --reason test";
    expect(call(&config, erase), 0, &["consumer_billing: 1 erased"]);

    db.psql(&recipe("## Renaming a consumer", "sql"));
    db.psql(&recipe("## Removing a consumer", "sql"));
    expect(call(&producer, "replay --all"), 0, &["2 will be sent again"]);
    shop.psql("SELECT outbox.enqueue('order', '1', 'order.placed', '2')");
    consumer("invoicing").run(until_billed("1 1 2")).await.unwrap();
}
