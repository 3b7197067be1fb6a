//! One replica cannot reach a webhook, in each kind of deployment.

use std::collections::HashSet;
use std::time::Duration;

use outbox_fixtures::subscription::Subscription;
use outbox_pg::PgConfig;
use outbox_relay::{PgRelay, RouteConfig};
use outbox_testkit::proxy::{FaultProxy, Mode};

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::load;
use crate::fixtures::relay::RelayConfig;

/// Cuts off the replica that has every bucket of `schema`, and starts a second. `webhook` is the configuration's table.
async fn yields_and_returns(db: &Database, config: RelayConfig, webhook: &str, schema: &str) {
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let proxy = FaultProxy::start(authority(&endpoint.url())).await.unwrap();
    let config = config.with(&format!("{webhook}.signing"), "none").with("route.0.destination_id", "endpoint");
    let replica = |name: &str, url: &str| config.clone().with("relay.name", name).with(&format!("{webhook}.url"), url);
    let healthy = replica("healthy", &endpoint.url());
    expect(call(&healthy, "migrate up"), 0, &[]);
    let owned =
        format!("SELECT count(*) FROM {schema}.buckets JOIN {schema}.relays ON id = owner WHERE name = 'broken'");
    load::prepare(db).await;
    let writer = load::trickle(&db.url(), Duration::from_millis(100), 40);
    let broken = replica("broken", &proxy.url_for(&endpoint.url())).start_with(&[]).await;
    until("the first replica delivers", async || endpoint.received().len() > 5).await;

    proxy.set_mode(Mode::Closed);
    let _healthy = healthy.start_with(&[]).await;
    until("the first replica yields", async || db.number(&owned).await == 0).await;
    load::wait_delivered(db, schema).await;
    until("status warns", async || {
        let (code, text) = call(&healthy, "status --exit-code");
        code == 1 && text.contains("relay_yielded") && text.contains("relay broken")
    })
    .await;
    assert_eq!(broken.probe("/readyz").await.0, 503);
    until("its metrics warn, and do not page", async || {
        let metrics = broken.scrape().await;
        let has = |text| metrics.lines().any(|line| line.contains(text) && !line.ends_with(" 0"));
        has(r#"code="relay_yielded""#) && !has(r#"severity="error""#) && !has("outbox_breaker_state{")
    })
    .await;

    proxy.set_mode(Mode::Pass);
    until("it takes its share back", async || db.number(&owned).await == 32).await;
    until("it is ready", async || broken.probe("/readyz").await.0 == 200).await;
    writer.stop().await;
    let committed = usize::try_from(db.number("SELECT count(*) FROM ledger").await).unwrap();
    until("every event arrives", async || HashSet::<_>::from_iter(endpoint.arrived().await).len() == committed).await;
    let verdict = load::history(db).await.judge(endpoint.arrived().await);
    assert!(verdict.holds(), "{verdict}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_yields_a_queue() {
    let db = Database::shared("yield_queue");
    let config = RelayConfig::new(&db.url())
        .with("route.0.destination.0.name", "partner")
        .with("route.0.destination.0.queue", "true");
    Box::pin(yields_and_returns(&db, config, "route.0.destination.0.webhook", "outbox_queue_partner")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn replica_yields_a_tenant() {
    let db = Database::shared("yield_tenant");
    let config = RelayConfig::new(&db.url()).with("outboxes.schemas", "outbox");
    Box::pin(yields_and_returns(&db, config, "route.0.webhook", "outbox")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn replica_yields_the_events_of_a_nats_source() {
    let db = Database::shared("yield_source");
    let subscription = Subscription::provision("nats").await;
    // The subscription's publisher has long timeouts.
    let route = RouteConfig::new("orders").with_publish_timeout(Duration::from_secs(300));
    let producer = PgRelay::builder(PgConfig::new(db.url())).publish(route, subscription.publisher());
    let [_, url] = subscription.urls();
    let config = RelayConfig::new(&db.url()).with_consumer(&url);
    let scenario = Box::pin(yields_and_returns(&db, config, "route.0.webhook", "consumer_billing"));
    producer.build().unwrap().run(scenario).await.unwrap();
}
