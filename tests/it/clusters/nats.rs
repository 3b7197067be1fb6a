//! A JetStream stream with three replicas, which accepts ordered batches.

use async_nats::jetstream;
use outbox_core::EventId;
use outbox_testkit::services::nats::{Binary, Nats, Version};
use outbox_testkit::services::require_or_skip;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{Action, CONFIRM_TIMEOUT, Cluster, NODES, STEP_LIMIT};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, NatsStream};
use crate::fixtures::relay::RelayConfig;

/// The name of the stream and of its only subject.
const STREAM: &str = "orders";

pub(super) struct NatsCluster {
    nodes: Vec<Nats>,
}

impl Cluster for NatsCluster {
    async fn start() -> Option<Self> {
        let started = block_in_place(|| Nats::start_cluster(&Binary::find(Version::New)?));
        let nodes = require_or_skip("nats", started)?;
        let admin = jetstream::new(async_nats::connect(nodes[0].url()).await.unwrap());
        let config = json!({ "name": STREAM, "num_replicas": NODES, "allow_batched": true });
        until(STEP_LIMIT, "the stream is created", async || {
            let response: Result<Value, _> = admin.request(format!("STREAM.CREATE.{STREAM}"), &config).await;
            response.is_ok_and(|response| response["error"].is_null())
        })
        .await;
        Some(Self { nodes })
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
        NatsStream::existing(self.nodes[0].url(), STREAM).await.arrived().await
    }
}
