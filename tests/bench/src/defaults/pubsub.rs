//! Pub/Sub throughput on Google's emulator, with one aggregate and with 10,000.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures_util::{StreamExt as _, stream};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::pubsub::{PROJECT, Topic};
use outbox_pubsub::{PubSubConfig, PubSubPublisher};
use outbox_services::process::Identity;
use outbox_services::pubsub::{self, PubSub};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::drain;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::{Destination, bare_client, check_count};
use crate::report::{Contestant, Report};
use crate::servers::{Servers, progress, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
The binary drains a backlog with default settings. Times include process startup.
The baseline is the HTTP client alone, publishing the same messages from memory. It has the relay's limit of 64 requests,
and sends each aggregate's messages in order, up to 1,000 per request.
The server is Google's emulator: the figures measure client overhead, not the performance of Google Cloud. The topic has no
subscription, because the emulator slows down with each ordering key that a subscription holds.";

/// The number of concurrent requests, equal to the default of the relay's publisher.
pub(crate) const REQUESTS: usize = 64;
/// Pub/Sub's limit on the messages of a request.
const BATCH: usize = 1000;
/// The number of unmeasured runs with 10,000 aggregates.
const WARM_UP_RUNS: usize = 10;

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new("relay", "this relay, 10,000 aggregates").against(&["client"]),
    Contestant::new("client", "reqwest alone, 10,000 aggregates"),
    Contestant::new("relay_one", "this relay, one aggregate").against(&["client_one"]),
    Contestant::new("client_one", "reqwest alone, one aggregate"),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Pub/Sub", ABOUT);
    let Ok(version) = pubsub::version() else {
        progress("not run: the Pub/Sub emulator is not installed");
        return Ok(report);
    };
    report.record_setting("Pub/Sub emulator", version);
    record_postgres_version(&mut report, &servers.postgres()?).await?;

    let emulator = block_in_place(PubSub::start_for_benchmarks)?;
    // With one event per aggregate, both contestants make the same requests. With more, the client would group events
    // that are further apart than the relay's window.
    let many = Backlog { aggregates: 10_000, ..drain::backlog(settings, 10_000) };
    let one = Backlog { aggregates: 1, ..drain::backlog(settings, 100_000) };
    report.record_setting("events of 10,000 aggregates", many.events);
    report.record_setting("events of one aggregate", one.events);
    report.record_setting("payload bytes", many.payload);

    let run_one = async |name: &'static str| {
        let backlog = if name.ends_with("_one") { one } else { many };
        let topic = EmulatedTopic::create(&emulator.url(), emulator.process()).await?;

        if name.starts_with("relay") {
            let route = [("URL", topic.url())];
            return drain::run(servers, backlog, topic, &route).await;
        }

        let figures = bare_client(&topic, REQUESTS, servers, &backlog).await?;
        topic.finish(backlog.events).await?;
        Ok(figures)
    };

    // The JVM is several times slower until it has compiled the emulator's code.
    run_one("client_one").await?;
    for _ in 0..WARM_UP_RUNS {
        run_one("client").await?;
    }

    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

/// A topic without a subscription. It has retention, or the relay would not publish to it.
pub(crate) struct EmulatedTopic {
    topic: Topic,
    broker: Option<Identity>,
    first_id: i64,
}

impl EmulatedTopic {
    pub(crate) async fn create(endpoint: &str, broker: Option<Identity>) -> Outcome<Self> {
        let topic = Topic::named(endpoint);
        topic.create_with_retention().await;

        let first_id = next_id(&topic).await?;
        Ok(Self { topic, broker, first_id })
    }

    fn url(&self) -> String {
        format!("pubsub://{PROJECT}?topic={}&endpoint_url={}", self.topic.name, self.topic.endpoint)
    }
}

impl Destination for EmulatedTopic {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        let config = PubSubConfig::new(PROJECT, &self.topic.name).with_endpoint_url(&self.topic.endpoint);
        Ok(Arc::new(PubSubPublisher::connect(config)?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let mut aggregates: BTreeMap<&str, Vec<&Envelope>> = BTreeMap::new();
        for event in &events {
            aggregates.entry(&event.aggregate_id).or_default().push(event);
        }

        let send_in_order = async |events: Vec<&Envelope>| {
            for batch in events.chunks(BATCH) {
                self.topic.publish(batch.iter().map(|event| message(event)).collect()).await;
            }
        };
        stream::iter(aggregates.into_values()).for_each_concurrent(outstanding, send_in_order).await;
        Ok(())
    }

    async fn finish(self, events: i64) -> Outcome {
        let arrived = next_id(&self.topic).await? - self.first_id - 1;
        check_count(arrived, events)
    }
}

/// Publishes a marker and returns its ID. The emulator numbers its messages, so two markers count those between them.
async fn next_id(topic: &Topic) -> Outcome<i64> {
    let ids = topic.publish(vec![json!({ "data": BASE64.encode("marker") })]).await;
    Ok(ids.concat().parse()?)
}

/// Builds the same message as the relay's publisher.
fn message(event: &Envelope) -> Value {
    let rendered = Format::Plain.render(event, "");
    let mut attributes = BTreeMap::from([("content-type", &*rendered.content_type)]);
    attributes.extend(rendered.system.iter().map(|(name, value)| (&**name, &**value)));

    json!({ "data": BASE64.encode(&rendered.body), "attributes": attributes, "orderingKey": event.aggregate_id })
}
