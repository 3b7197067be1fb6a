//! One route fans out to RabbitMQ and Kafka under continuous writes, and each broker is cut off in turn. Neither
//! broker deduplicates by event ID, so every repeated publish is visible.

use std::collections::HashSet;
use std::fs;

use outbox_core::EventId;
use outbox_testkit::kafka_gateway::Gateway;
use outbox_testkit::proxy::{FaultProxy, Mode};
use serde_json::Value;
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::destination::{Destination, KafkaTopic, Proxyable as _, RabbitMqQueue};
use crate::fixtures::load::{self, Background, FirstStep, Load};
use crate::fixtures::relay::{Relay, RelayConfig};

const NAMES: [&str; 2] = ["old", "new"];

/// The most duplicates that the healthy broker may receive per outage. None are expected. This is well below the 40
/// aggregates that are written, so resending one event of each exceeds it.
const MAX_DUPLICATES: usize = 10;

/// A broker behind a fault proxy.
struct Side {
    name: &'static str,
    destination: Box<dyn Destination>,
    proxy: FaultProxy,
}

impl Side {
    async fn duplicates(&mut self) -> usize {
        let arrived = self.destination.arrived().await;
        arrived.len() - arrived.iter().collect::<HashSet<&EventId>>().len()
    }
}

/// The route. It keeps the default timeouts, which also cover the calls to the healthy broker.
fn route(amqp_url: &str, exchange: &str, brokers: &str, topic: &str) -> String {
    let [first, second] = NAMES;
    format!(
        r#"
        [relay]
        probe_max = "250ms"

        [[route]]
        name = "orders"

        [[route.destination]]
        name = "{first}"
        [route.destination.rabbitmq]
        url = "{amqp_url}"
        exchange = "{exchange}"

        [[route.destination]]
        name = "{second}"
        [route.destination.kafka]
        brokers = "{brokers}"
        topic = "{topic}"
        "#
    )
}

/// Returns the destinations that an error names.
fn named(error: &str) -> Vec<&'static str> {
    NAMES.into_iter().filter(|name| error.contains(&format!("destination `{name}`"))).collect()
}

/// Returns the destinations that the metrics report as down.
async fn down_in_metrics(relay: &Relay) -> Vec<&'static str> {
    let metrics = relay.scrape().await;
    let sample = |name: &str| format!("outbox_destination_up{{route=\"orders\",destination=\"{name}\"}} 0\n");
    NAMES.into_iter().filter(|name| metrics.contains(&sample(name))).collect()
}

/// Returns the destinations in the error that `status` reports.
fn down_in_status(config: &RelayConfig) -> Vec<&'static str> {
    let output = block_in_place(|| config.call(&["status", "--output", "json"]));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    named(status["owners"][0]["condition"]["destination_error"].as_str().unwrap_or_default())
}

/// Waits until new events have been written and published, and the relay reports no problem.
async fn wait_healthy(db: &Database, relay: &Relay) {
    let written = "SELECT count(*) FROM ledger";
    let target = db.number(written).await + 20;
    until("new events are written", async || db.number(written).await >= target).await;
    let last = db.number("SELECT coalesce(max(id), 0) FROM outbox.events").await;
    let pending = format!("SELECT count(*) FROM outbox.events WHERE id <= {last}");
    until("the backlog is published", async || db.number(&pending).await == 0).await;
    until("the relay is ready", async || relay.reason().await.is_empty()).await;
    until("the metrics report no outage", async || down_in_metrics(relay).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn rabbitmq_and_kafka_receive_everything_in_order_when_each_is_cut_off_in_turn() {
    let mut queue = RabbitMqQueue::shared().await;
    let mut topic = KafkaTopic::shared();
    let db = Database::shared("chaos_fan_out");
    let config = RelayConfig::new(&db.url());
    let rounds = if is_full() { 5 } else { 1 };
    load::prepare(&db).await;
    queue.provision().await;
    topic.provision().await;
    let (amqp_url, kafka_url) = (queue.url(), topic.url());
    let to_rabbitmq = FaultProxy::start(authority(&amqp_url)).await.unwrap();
    let to_kafka = FaultProxy::start(authority(&kafka_url)).await.unwrap();
    let brokers = to_kafka.addr().to_string();
    let gateway = Gateway::start(authority(&kafka_url), &brokers).await.unwrap();
    to_kafka.set_upstream(&gateway.address);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("outbox.toml");
    let proxied = to_rabbitmq.url_for(&amqp_url);
    fs::write(&file, route(&proxied, queue.name_when_missing(), &brokers, topic.name_when_missing())).unwrap();
    let config = config.with_config_file(&file);
    let mut sides = [
        Side { name: NAMES[0], destination: Box::new(queue), proxy: to_rabbitmq },
        Side { name: NAMES[1], destination: Box::new(topic), proxy: to_kafka },
    ];

    let relay = config.start_with(&[]).await;
    let load = Load { writers: 4, pause_ms: 0..6, first_step: FirstStep::Insert, ..Load::ordinary(usize::MAX) };
    let writers = Background::with_load(&db.url(), &load);
    wait_healthy(&db, &relay).await;
    for mode in (0..rounds).flat_map(|_| [Mode::Refuse, Mode::Refuse, Mode::Blackhole, Mode::Blackhole]) {
        let [down, healthy] = &mut sides;
        let (name, before) = (down.name, healthy.duplicates().await);
        println!("{name}: {mode:?}");
        down.proxy.set_mode(mode);
        until("/readyz names the destination", async || named(&relay.reason().await) == [name]).await;
        until("the metrics name the destination", async || down_in_metrics(&relay).await == [name]).await;
        until("status names the destination", async || down_in_status(&config) == [name]).await;
        until("the route is held", async || db.count("events").await > 100).await;
        down.proxy.set_mode(Mode::Pass);
        wait_healthy(&db, &relay).await;
        let duplicates = healthy.duplicates().await - before;
        assert!(duplicates <= MAX_DUPLICATES, "{} received {duplicates} duplicates", healthy.name);
        sides.reverse();
    }
    writers.stop().await;
    until("the outbox is empty", async || db.count("events").await == 0).await;
    assert_eq!(db.count("dead_letters").await, 0);
    assert_eq!(relay.stop().await, Some(0));

    let history = load::history(&db).await;
    for side in &mut sides {
        let verdict = history.judge(side.destination.arrived().await);
        println!("{}: {verdict}", side.name);
        assert!(verdict.holds(), "{}: {verdict}", side.name);
    }
}
