//! What operators see of a source's position: gaps, lag, and the risk of a failover.

use outbox_core::Envelope;
use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_testkit::subscriber_suite::Subscription as _;
use tokio::task::block_in_place;

use super::{call, placed, publish, source, subscriber_url, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::{Relay, RelayConfig};

const RECEIVED: &str = "SELECT count(*) FROM inbox.processed_events";
const POSITIONS: &str = "SELECT count(*) > 0 FROM consumer_billing.positions";
const GAP: &str = r#"code="messages_lost""#;

/// The lease is short because `status` reads what a relay reports with each renewal.
fn printing(db: &Database, subscription: &Subscription) -> RelayConfig {
    source(db, subscription).with("route.0.stdout", "{}").with_short_lease()
}

fn orders(numbers: std::ops::Range<i64>) -> Vec<Envelope> {
    numbers.map(|order| placed(1, order)).collect()
}

async fn wait_for_status(config: &RelayConfig, text: &str) -> String {
    let mut status = String::new();
    until_command(text, async || {
        status = call(config, &["status"], 0);
        status.contains(text)
    })
    .await;
    status
}

async fn pages_for_gap(relay: &Relay) -> bool {
    relay.scrape().await.lines().any(|line| line.contains(GAP) && line.ends_with(" 1"))
}

async fn gap_is_reported_until_acknowledged(broker: &str, range: &str) {
    let (subscription, db) = (Subscription::provision(broker).await, Database::shared("gaps"));
    let config = printing(&db, &subscription);
    let relay = config.start_with(&[]).await;
    publish(&subscription, &orders(0..3)).await;
    wait_for(&db, RECEIVED, "3").await;
    assert_eq!(relay.stop().await, Some(0));

    publish(&subscription, &orders(3..8)).await;
    assert!(Connected(subscription.clone(), subscription.publisher()).delete_all().await);
    publish(&subscription, &orders(8..10)).await;
    let relay = config.start_with(&[]).await;
    wait_for(&db, RECEIVED, "5").await;
    let status = wait_for_status(&config, "messages_lost").await;
    assert!(status.contains(&format!("the broker deleted unread messages {range}")), "{status}");
    assert_eq!(relay.stop().await, Some(0));
    assert!(wait_for_status(&config, "no_relay").await.contains("messages_lost"));

    let relay = config.start_with(&[]).await;
    until("the problem survives a restart", async || pages_for_gap(&relay).await).await;
    until("the replica is ready", async || relay.probe("/readyz").await.0 == 200).await;
    assert!(call(&config, &["gaps", "list"], 0).contains(range));
    assert!(call(&config, &["gaps", "acknowledge", "--reason", "sent again"], 0).contains("gaps acknowledged: 1"));
    assert!(call(&config, &["audit", "list"], 0).contains("sent again"));
    until("the problem ends", async || !pages_for_gap(&relay).await).await;
    assert!(call(&config, &["gaps", "acknowledge"], 0).contains("gaps acknowledged: 0"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn on_kafka() {
    Box::pin(gap_is_reported_until_acknowledged("kafka", "3 to 7 in partition")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_nats() {
    Box::pin(gap_is_reported_until_acknowledged("nats", "4 to 8")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn on_redis() {
    Box::pin(gap_is_reported_until_acknowledged("redis", "from 1")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_on_redis_is_shown_and_an_operators_skip_is_kept_as_a_possible_gap() {
    let (subscription, db) = (Subscription::provision("redis").await, Database::shared("lag"));
    let config = printing(&db, &subscription);
    // Nothing listens on port 1, so the local queue stays full.
    let stuck = source(&db, &subscription).with("consumer.0.max_backlog", "2").with_short_lease();
    let stuck = stuck.with("route.0.webhook.url", "http://127.0.0.1:1/").with("route.0.webhook.signing", "none");
    publish(&subscription, &orders(0..7)).await;
    let relay = stuck.start_with(&[]).await;
    wait_for_status(&stuck, "5 at the broker").await;
    assert!(relay.scrape().await.contains(r#"outbox_consumer_lag_messages{route="billing"} 5"#));
    assert_eq!(relay.stop().await, Some(0));

    assert!(!call(&config, &["audit", "list"], 0).contains("possible-gap"), "a new group has skipped nothing");
    let skip = ["XGROUP", "SETID", &subscription.name, "example", "$"];
    outbox_fixtures::redis::command::<()>(&subscription.url, &skip).await;
    publish(&subscription, &orders(7..8)).await;
    let _relay = config.start_with(&[]).await;
    wait_for_status(&config, "0 at the broker").await;
    wait_for(&db, RECEIVED, "3").await;
    assert!(wait_for_status(&config, "possible_gap").await.contains("the consumer may have missed messages"));

    // Release 0.1.6 recorded such a move under this name.
    db.psql("INSERT INTO consumer_billing.audit (action, filter, affected) VALUES ('skip-messages', '{}', 0)");
    let audit = call(&config, &["audit", "list"], 0);
    assert!(audit.contains("possible-gap") && audit.contains("skip-messages"), "{audit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn source_on_nats_receives_nothing_without_the_table_and_says_so() {
    let (subscription, db) = (Subscription::provision("nats").await, Database::shared("no_positions"));
    let config = printing(&db, &subscription);
    db.psql("DROP TABLE consumer_billing.positions");
    assert!(call(&config, &["migrate", "status"], 1).contains("pending for consumer_billing.positions"));
    // A Rust consumer is in no configuration.
    let unconfigured = RelayConfig::new(&db.url());
    let status = call(&unconfigured, &["migrate", "status", "--outbox", "consumer_billing"], 1);
    assert!(status.contains("pending for consumer_billing.positions"), "{status}");
    let remedy = "pending for consumer_billing.positions; run `outbox-relay migrate up";
    assert!(call(&config, &["check", "--connect"], 1).contains(remedy));
    publish(&subscription, &orders(0..2)).await;
    let relay = config.start_with(&[]).await;
    wait_for_status(&config, remedy).await;
    assert_eq!(relay.probe("/readyz").await.0, 503);
    assert_eq!(db.psql(RECEIVED), "0");

    call(&config, &["migrate", "up"], 0);
    call(&config, &["migrate", "status"], 0);
    wait_for(&db, RECEIVED, "2").await;
    wait_for(&db, POSITIONS, "t").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_an_asynchronous_standby_with_rabbitmq() {
    const WARNING: &str = "a database failover can lose received events";
    let (subscription, mut db) = (Subscription::provision("rabbitmq").await, Database::own().await);
    let config = printing(&db, &subscription);
    let warns = || call(&config, &["check", "--connect", "--allow-unsafe"], 0).contains(WARNING);
    assert!(!warns());
    let primary = db.authority();
    let _standby = block_in_place(|| db.server().start_standby(&primary).unwrap());
    until_command("an asynchronous standby is a risk", async || warns()).await;
    db.psql("ALTER SYSTEM SET synchronous_standby_names = '*'");
    db.psql("SELECT pg_reload_conf()");
    until_command("a synchronous standby is safe", async || !warns()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn source_stands_by_with_growing_lag_while_rabbitmq_waits_for_another_consumer() {
    let (subscription, db) = (Subscription::provision("rabbitmq").await, Database::shared("standby"));
    let config = printing(&db, &subscription);
    let url = format!("{}&prefetch=1", subscriber_url(&subscription));
    let mut frozen = outbox_relay::url::subscriber(&url).unwrap();
    frozen.receive(1).await.unwrap();
    let _relay = config.start_with(&[]).await;
    publish(&subscription, &orders(0..4)).await;
    wait_for_status(&config, ": standing by").await;
    wait_for_status(&config, "3 at the broker").await;
    frozen.close().await;
    wait_for(&db, RECEIVED, "4").await;
    wait_for_status(&config, ": receiving").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_between_nats_and_rabbitmq_names_the_former_subscription_once() {
    const RECORDED: &str = "SELECT count(*) FROM consumer_billing.audit WHERE action = 'possible-gap'";
    let db = Database::shared("moved");
    let nats = printing(&db, &Subscription::provision("nats").await);
    let rabbitmq = printing(&db, &Subscription::provision("rabbitmq").await);
    let start = async |config: &RelayConfig| {
        let relay = config.start_with(&[]).await;
        until("the relay is ready", async || relay.probe("/readyz").await.0 == 200).await;
        relay
    };

    let old = start(&nats).await;
    let new = start(&rabbitmq).await;
    assert_eq!(db.number(RECORDED).await, 0, "a replica still receives from NATS");
    assert_eq!(old.stop().await, Some(0));

    // A replica looks when it starts, and then every 30 s.
    let another = start(&rabbitmq).await;
    let status = wait_for_status(&rabbitmq, "possible_gap").await;
    assert!(status.contains("former NATS consumer `example`"), "{status}");
    let is_warning = |line: &str| line.contains(r#"code="possible_gap""#) && line.ends_with(" 1");
    until("the metrics warn", async || another.scrape().await.lines().any(is_warning)).await;

    call(&rabbitmq, &["gaps", "acknowledge", "--reason", "drained"], 0);
    assert_eq!([new.stop().await, another.stop().await], [Some(0); 2]);
    assert_eq!(start(&rabbitmq).await.stop().await, Some(0));
    assert_eq!(db.number(RECORDED).await, 1);

    let _back = start(&nats).await;
    wait_for_status(&nats, "former RabbitMQ queue").await;
}
