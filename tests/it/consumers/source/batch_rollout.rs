//! Turning batches on and off while events flow, and endpoints that refuse large batches.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use hyper::Request;
use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::webhook::{Options, Reply, serve};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::{placed, publish, source, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::RelayConfig;

const AGGREGATES: i64 = 10;
const QUEUED: &str = "SELECT count(*) FROM consumer_billing.all_events";

/// A version of the handler.
#[derive(Debug, Clone, Copy)]
enum Replica {
    /// Switches on `event-type` at any path, and answers 2xx to the types that it does not know.
    IgnoresArrays,
    /// Has only `/events`, and answers 422 to a body of the wrong shape, as FastAPI does.
    Strict,
    /// Like `Strict`, and also serves `/batches`. It answers `too_large` to more than 8 events.
    New { too_large: u16 },
}

const NEW: Replica = Replica::New { too_large: 204 };

/// Replicas behind a load balancer, and their database.
#[derive(Default)]
struct Service {
    replicas: Vec<Replica>,
    requests: usize,
    /// The orders of each aggregate, without duplicates.
    billed: BTreeMap<i64, Vec<i64>>,
}

impl Service {
    fn handle(&mut self, request: &Request<Bytes>) -> Reply {
        self.requests += 1;
        let replica = self.replicas[self.requests % self.replicas.len()];

        let body: Value = serde_json::from_slice(request.body()).unwrap();
        match (replica, request.uri().path(), body.as_array()) {
            (Replica::IgnoresArrays, _, Some(_)) => Reply::status(204),
            (Replica::IgnoresArrays, _, None) | (_, "/events", None) => {
                self.bill(&body);
                Reply::status(204)
            }
            (Replica::New { too_large }, "/batches", Some(events)) if events.len() > 8 && too_large != 204 => {
                Reply::status(too_large)
            }
            (Replica::New { .. }, "/batches", Some(events)) => {
                events.iter().for_each(|event| self.bill(&event["payload"]));
                Reply::with(204, "events-handled", events.len().to_string())
            }
            (Replica::Strict, "/batches", _) => Reply::status(404),
            _ => Reply::status(422),
        }
    }

    fn bill(&mut self, payload: &Value) {
        let order = payload["order"].as_i64().unwrap();
        let orders = self.billed.entry(order % AGGREGATES).or_default();
        if !orders.contains(&order) {
            orders.push(order);
        }
    }
}

struct Deployment {
    subscription: Subscription,
    db: Database,
    service: Arc<Mutex<Service>>,
    /// The relay's configuration without and with batches.
    single: RelayConfig,
    batching: RelayConfig,
    published: i64,
    _server: JoinSet<()>,
}

impl Deployment {
    async fn new(name: &str) -> Self {
        let (subscription, db) = (Subscription::provision("redis").await, Database::shared(name));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());

        let service = Arc::<Mutex<Service>>::default();
        let (mut server, shared) = (JoinSet::new(), Arc::clone(&service));
        server.spawn(serve(listener, None, Options::default(), move |request| shared.lock().unwrap().handle(&request)));

        // One failed attempt would make a dead letter.
        let config = source(&db, &subscription)
            .with("relay.max_attempts", "1")
            .with("relay.on_dead", "continue")
            .with("relay.probe_max", "100ms");
        let config = config.with("route.0.webhook.signing", "none").with("route.0.webhook.request_timeout", "10m");
        let config = config.with("route.0.webhook.max_in_flight", "2");
        let single = config.clone().with("route.0.webhook.url", &format!("{origin}/events"));
        let batching = config
            .with("route.0.webhook.url", &format!("{origin}/batches"))
            .with("route.0.webhook.max_batch_events", "100");
        Self { subscription, db, service, single, batching, published: 0, _server: server }
    }

    fn deploy(&self, replicas: &[Replica]) {
        self.service.lock().unwrap().replicas = replicas.to_vec();
    }

    async fn publish(&mut self, count: i64) {
        let orders = self.published..self.published + count;
        let events: Vec<_> = orders.map(|order| placed(u32::try_from(order % AGGREGATES).unwrap(), order)).collect();
        publish(&self.subscription, &events).await;
        self.published += count;
    }

    /// Waits until the consumer has nothing left, and checks that every order was billed in its place.
    async fn verify(&self) {
        wait_for(&self.db, "SELECT count(*) FROM inbox.processed_events", &self.published.to_string()).await;
        wait_for(&self.db, "SELECT count(*) FROM consumer_billing.events", "0").await;
        assert_eq!(self.db.number(QUEUED).await, 0, "dead letters");

        let billed = &self.service.lock().unwrap().billed;
        assert_eq!(billed.values().flatten().count(), usize::try_from(self.published).unwrap());
        assert!(billed.values().all(|orders| orders.is_sorted()), "{billed:?}");
    }

    async fn deliver(&mut self) {
        self.publish(30).await;
        self.verify().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_roll_out_and_back_by_the_steps_of_the_manual_on_redis() {
    let mut deployment = Deployment::new("batch_rollout").await;
    let old_relay = deployment.single.start_with(&[]).await;

    deployment.deploy(&[Replica::Strict, Replica::IgnoresArrays, NEW]);
    deployment.deliver().await;

    // One old handler has been overlooked.
    deployment.deploy(&[Replica::IgnoresArrays, NEW]);
    let new_relay = deployment.batching.start_with(&[]).await;
    until("the new relay stands by", async || new_relay.logged("standing by") > 0).await;
    deployment.deliver().await;
    assert_eq!(old_relay.stop().await, Some(0));
    deployment.deliver().await;

    let old_relay = deployment.single.start_with(&[]).await;
    deployment.deliver().await;
    assert_eq!(new_relay.stop().await, Some(0));

    deployment.deploy(&[Replica::Strict, Replica::IgnoresArrays, NEW]);
    deployment.deliver().await;
    assert_eq!(old_relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_for_a_handler_that_confirms_them_and_status_says_so_on_redis() {
    let mut deployment = Deployment::new("batch_unconfirmed").await;
    deployment.deploy(&[Replica::IgnoresArrays]);
    deployment.publish(50).await;
    let relay = deployment.batching.start_with(&[]).await;

    let advice = "must send that header with the number of events in the request";
    let status = || String::from_utf8(deployment.batching.call(&["status"]).stdout).unwrap();
    until("status names the header", async || status().contains("events-handled") && status().contains(advice)).await;
    until("/readyz names it", async || relay.probe("/readyz").await.1.to_string().contains(advice)).await;
    wait_for(&deployment.db, QUEUED, "50").await;

    deployment.deploy(&[NEW]);
    deployment.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_large_batches_are_counted_and_become_smaller_on_redis() {
    for (too_large, kind) in [(413, "rejected"), (500, "failed"), (503, "throttled")] {
        let mut deployment = Deployment::new("batch_refused").await;
        // The events wait together, so the first batches are large.
        deployment.deploy(&[Replica::IgnoresArrays]);
        deployment.publish(100).await;
        // The header puts a wrapper around the publisher.
        let config = deployment.batching.clone().with("route.0.headers", r#"{"tenant": "blue"}"#);
        let relay = config.start_with(&[]).await;
        wait_for(&deployment.db, QUEUED, "100").await;
        assert_eq!(relay.stop().await, Some(0));

        deployment.deploy(&[Replica::New { too_large }]);
        let relay = config.start_with(&[]).await;
        deployment.verify().await;

        let metrics = relay.scrape().await;
        let is_counter = |line: &&str| line.starts_with("outbox_publish_failures_total") && line.contains(kind);
        assert!(!metrics.lines().find(is_counter).unwrap().ends_with(" 0"), "{metrics}");
        if too_large != 503 {
            until("the failure is logged", async || relay.logged("smaller batches") > 0).await;
            assert!(relay.logged("smaller batches") <= relay.max_repeats(std::time::Duration::from_secs(60)));
            assert_eq!(relay.log_text().contains("max_message_bytes"), too_large == 413);
        }
    }
}
