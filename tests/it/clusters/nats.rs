//! A JetStream stream with three replicas, which accepts ordered batches.

use async_nats::jetstream;
use outbox_core::{EventId, Publisher};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::services::nats::{Binary, Nats, Version};
use outbox_testkit::services::require;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::batches::{self, Batching, Obstacle};
use super::{Action, CONFIRM_TIMEOUT, Cluster, NODES, provision};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, NatsStream};
use crate::fixtures::relay::RelayConfig;

/// The name of the stream and of its only subject.
const STREAM: &str = "orders";

pub(super) struct NatsCluster {
    nodes: Vec<Nats>,
}

impl Cluster for NatsCluster {
    async fn start() -> Self {
        let started = block_in_place(|| Nats::start_cluster(&Binary::find(Version::New)?));
        let nodes = require("nats", started);
        let cluster = Self { nodes };
        cluster.create(STREAM).await;
        cluster
    }

    fn configure(&self, config: RelayConfig) -> RelayConfig {
        let urls: Vec<String> = self.nodes.iter().map(Nats::url).collect();
        config
            .with("route.0.nats.url", &urls.join(","))
            .with("route.0.nats.topic", STREAM)
            .with("route.0.nats.confirm_timeout", CONFIRM_TIMEOUT)
    }

    fn apply(&mut self, action: Action, node: usize) {
        let node = &mut self.nodes[node];
        let result = block_in_place(|| match action {
            Action::Kill => node.kill9(),
            Action::Stop => node.stop(),
            Action::Start => node.start_again(),
        });
        result.unwrap();
    }

    async fn leader(&self) -> Option<usize> {
        let admin = jetstream::new(async_nats::connect(self.nodes[0].url()).await.ok()?);
        let cluster = admin.get_stream(STREAM).await.ok()?.cached_info().cluster.clone()?;
        let followers = cluster.replicas.iter().filter(|replica| replica.current && !replica.offline).count();
        let leader = cluster.leader.filter(|_| followers == NODES - 1)?;
        self.nodes.iter().position(|node| leader == format!("outbox-{}", node.port()))
    }

    async fn stored(&mut self) -> Vec<EventId> {
        // Reading a message also needs the cluster's metadata leader, which is elected separately from the stream's.
        // Only that leader returns account information.
        let admin = self.admin().await;
        until("the cluster has a metadata leader", async || admin.query_account().await.is_ok()).await;
        self.read(STREAM).await
    }
}

impl NatsCluster {
    async fn admin(&self) -> jetstream::Context {
        jetstream::new(async_nats::connect(self.nodes[0].url()).await.unwrap())
    }

    /// Changes a stream's settings, and keeps it replicated and accepting batches.
    async fn update_stream(&self, mut config: Value) {
        (config["num_replicas"], config["allow_batched"]) = (NODES.into(), true.into());
        let (admin, subject) = (self.admin().await, format!("STREAM.UPDATE.{}", config["name"].as_str().unwrap()));
        until(&subject, async || {
            let response: Result<Value, _> = admin.request(subject.clone(), &config).await;
            response.is_ok_and(|response| response["error"].is_null())
        })
        .await;
    }
}

impl Batching for NatsCluster {
    async fn create(&self, name: &str) -> Box<dyn Publisher> {
        let urls: Vec<String> = self.nodes.iter().map(Nats::url).collect();
        let mut config = NatsConfig::new(urls.join(","), name);
        config.expected_stream = Some(name.to_owned());
        let detail = provision(&NatsPublisher::connect(config).unwrap()).await.remove(0).detail;
        assert!(detail.contains("replicas 3") && detail.contains("allow_batched"), "{detail}");
        Box::new(NatsPublisher::connect(NatsConfig::new(urls.join(","), batches::TOPIC)).unwrap())
    }

    async fn obstruct(&self, name: &str, obstacle: Obstacle) {
        let config = if obstacle == Obstacle::Full {
            let used = self.admin().await.get_stream(name).await.unwrap().cached_info().state.bytes;
            json!({ "name": name, "max_bytes": used + batches::FREE_BYTES, "discard": "new" })
        } else {
            json!({ "name": name, "max_msg_size": batches::SIZE_LIMIT })
        };
        self.update_stream(config).await;
    }

    async fn read(&self, name: &str) -> Vec<EventId> {
        NatsStream::existing(self.nodes[0].url(), name).await.arrived().await
    }
}
