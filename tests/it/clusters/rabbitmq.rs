//! A RabbitMQ quorum queue with three members.

use outbox_core::EventId;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;
use tokio::task::block_in_place;

use super::{Action, CONFIRM_TIMEOUT, Cluster, provision};
use crate::fixtures::queue::Queue;
use crate::fixtures::relay::RelayConfig;

pub(super) struct RabbitMqCluster {
    nodes: Vec<RabbitMq>,
    queue: Queue,
}

impl Cluster for RabbitMqCluster {
    async fn start() -> Self {
        let nodes = block_in_place(|| require("amqp", RabbitMq::start_cluster()));
        let queue = Queue::bare(&nodes[0].url()).await;
        let config = RabbitMqConfig::new(nodes[0].url(), &queue.name).with_binding(&queue.name, "#");
        provision(&RabbitMqPublisher::connect(config).unwrap()).await;
        Self { nodes, queue }
    }

    fn configure(&self, config: RelayConfig) -> RelayConfig {
        let urls: Vec<String> = self.nodes.iter().map(RabbitMq::url).collect();
        config
            .with_rabbitmq(&urls.join(","), &self.queue.name)
            .with("route.0.rabbitmq.confirm_timeout", CONFIRM_TIMEOUT)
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

    /// Queries each Raft member directly, because the management API reports stale statistics.
    async fn leader(&self) -> Option<usize> {
        let query = format!(
            "[{{ok, [_, _, _], {{_, Leader}}}} = Same, Same, Same] = \
             [ra:members({{'%2F_{}', Node}}) || Node <- [node() | nodes()]], Leader.",
            self.queue.name
        );
        let output = block_in_place(|| self.nodes[0].ctl(&["eval", &query]));
        let leader = output.inspect_err(|error| println!("no leader yet: {error}")).ok()?;
        self.nodes.iter().position(|node| node.name() == leader.trim())
    }

    async fn stored(&mut self) -> Vec<EventId> {
        self.queue.reconnect().await;
        self.queue.take_all().await.into_iter().map(|message| message.event).collect()
    }
}
