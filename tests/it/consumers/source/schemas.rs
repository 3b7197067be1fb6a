//! Sources that are given one schema.

use outbox_fixtures::subscription::Subscription;

use super::{Handler, Language, call, placed, publish, source};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::{Relay, RelayConfig};

const REFUSAL: &str = "schema consumer_billing belongs to consumer `billing`";

fn in_schema_of_billing(name: &str, db: &Database, subscription: &Subscription) -> RelayConfig {
    source(db, subscription).with("consumer.0.name", name).with("consumer.0.schema", "consumer_billing")
}

async fn start_refused(config: &RelayConfig) -> Relay {
    let relay = config.start_with(&[]).await;
    until("the refusal is logged", async || relay.logged(REFUSAL) > 0).await;
    let (status, ready) = relay.probe("/readyz").await;
    assert!(status == 503 && ready["reason"].as_str().unwrap().contains(REFUSAL), "{ready}");
    assert_eq!(relay.probe("/livez").await.0, 200);
    relay
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_takes_no_events_even_while_the_owner_restarts_on_nats() {
    let db = Database::shared("source_copy");
    let orders = Subscription::provision("nats").await;
    let parcels = Subscription::provision("nats").await;
    let billing = source(&db, &orders).with("route.0.stdout", "{}");
    let shipping = Handler::new(Language::Python).route(in_schema_of_billing("shipping", &db, &parcels));
    let owner = billing.start_with(&[]).await;
    owner.wait_owner().await;
    publish(&parcels, &[placed(1, 1)]).await;

    let copy = start_refused(&shipping).await;
    assert!(call(&shipping, &["check", "--connect"], 1).contains(REFUSAL));
    assert!(call(&shipping, &["status", "--exit-code"], 2).contains(REFUSAL));
    call(&billing, &["check", "--connect"], 0);
    assert_eq!(copy.stop().await, Some(0));
    assert_eq!(owner.stop().await, Some(0));

    let copy = start_refused(&shipping).await;
    let owner = billing.start_with(&[]).await;
    publish(&orders, &[placed(2, 7)]).await;
    until("the owner delivers", async || owner.output().contains(r#""order": 7"#)).await;
    assert_eq!(copy.buckets().await, 0);
    assert_eq!(db.psql("SELECT count(*) FROM inbox.processed_events"), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn sources_that_share_a_handler_share_a_schema_on_nats() {
    let db = Database::shared("source_pair");
    let mut relays = Vec::new();
    for name in ["billing", "refunds"] {
        let subscription = Subscription::provision("nats").await;
        let config = in_schema_of_billing(name, &db, &subscription).with("route.0.stdout", "{}");
        let relay = config.start_with(&[]).await;
        until("the source receives", async || relay.probe("/readyz").await.0 == 200).await;
        relays.push(relay);
    }
    assert!(relays.iter().all(Relay::is_alive));
}
