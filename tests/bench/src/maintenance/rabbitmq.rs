//! A RabbitMQ quorum queue, and lapin.

use futures_util::{StreamExt as _, TryStreamExt as _};
use lapin::options::BasicConsumeOptions;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use outbox_fixtures::rabbitmq::{Kind, Topology};
use outbox_services::rabbitmq::RabbitMq;
use outbox_services::{ServiceError, install};
use tokio::task::block_in_place;

use super::front::Front;
use super::load::{Client, Load, TaskResult};
use super::{Action, Cluster, NAME, NODES, retry, starting_at};
use crate::Outcome;
use crate::report::Report;
use crate::servers::{Servers, progress};
use crate::settings::Settings;

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    super::run::<Nodes>(settings, servers).await
}

struct Nodes(Vec<RabbitMq>);

impl Nodes {
    fn urls(&self, first: usize) -> [String; NODES] {
        starting_at(first).map(|node| self.0[node].url())
    }

    /// Returns the Erlang term for the queue's Raft member on a node.
    fn member(&self, node: usize) -> String {
        format!("{{'%2F_{NAME}', '{}'}}", self.0[node].name())
    }

    fn eval(&self, expression: &str) -> Outcome<String> {
        Ok(block_in_place(|| self.0[0].ctl(&["eval", expression]))?)
    }
}

impl Cluster for Nodes {
    const TITLE: &str = "RabbitMQ maintenance";
    const CLIENT: &str = "lapin, one message at a time, with a 5 s timeout and retries on the next node after 100 ms";
    const BUSY_AGGREGATES: u32 = 200;

    async fn start() -> Outcome<Self> {
        block_in_place(|| install::rabbitmq(&progress))?;
        let nodes = block_in_place(RabbitMq::start_cluster)?;
        let topology = Topology::connect(&nodes[0].url(), NAME, NAME).await;
        topology.declare_exchange(&[]).await;
        topology.declare_durable_queue(&[Kind::Quorum.argument()]).await;
        topology.bind("#").await;
        topology.close().await;
        Ok(Self(nodes))
    }

    fn route(&self, node: usize) -> Vec<(&'static str, String)> {
        vec![("RABBITMQ__URL", self.urls(node).join(",")), ("RABBITMQ__EXCHANGE", NAME.to_owned())]
    }

    fn ports(&self) -> Vec<u16> {
        self.0.iter().map(RabbitMq::port).collect()
    }

    async fn client(&self, node: usize, front: &Front) -> Outcome<Load> {
        Ok(Load::retrying(Failover { urls: self.urls(node).map(|url| front.of(&url)), session: None }))
    }

    fn apply(&mut self, action: Action, node: usize) -> Result<(), ServiceError> {
        let node = &mut self.0[node];
        match action {
            Action::Kill => node.kill9(),
            Action::Stop => node.stop(),
            Action::Start => node.start_again(),
            Action::Freeze => node.pause(),
            Action::Thaw => node.resume(),
        }
    }

    /// Queries each Raft member directly, because the management API reports stale statistics.
    async fn leader(&self) -> Outcome<usize> {
        let views =
            starting_at(0).map(|node| format!("{{ok, [_, _, _], {{_, Leader}}}} = ra:members({})", self.member(node)));
        let leader = self.eval(&format!("{}, Leader.", views.join(", ")))?;
        Ok(self.0.iter().position(|node| node.name() == leader.trim()).ok_or("the leader is unknown")?)
    }

    async fn step_down(&self, leader: usize) -> Outcome {
        let [from, to, _] = starting_at(leader).map(|node| self.member(node));
        // The call fails if the successor is behind at that moment.
        retry(async || self.eval(&format!("ok = ra:transfer_leadership({from}, {to})."))).await.map(drop)
    }

    async fn stored(&self) -> Outcome<Vec<Vec<u8>>> {
        let topology = Topology::connect(&self.0[0].url(), NAME, NAME).await;
        let count = usize::try_from(topology.message_count().await)?;
        let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let consumer = topology.channel.basic_consume(NAME.into(), "".into(), options, Default::default()).await?;
        Ok(consumer.take(count).map_ok(|delivery| delivery.data).try_collect().await?)
    }
}

/// Connects to the next node after a failure or a timeout.
struct Failover {
    urls: [String; NODES],
    session: Option<(Connection, Channel)>,
}

impl Client for Failover {
    async fn send(&mut self) -> TaskResult {
        let (connection, channel) = match self.session.take() {
            Some(session) => session,
            None => {
                self.urls.rotate_left(1);
                let connection = Connection::connect(&self.urls[NODES - 1], ConnectionProperties::default()).await?;
                let channel = connection.create_channel().await?;
                channel.confirm_select(Default::default()).await?;
                (connection, channel)
            }
        };
        let properties = BasicProperties::default();
        let confirm =
            channel.basic_publish(NAME.into(), "client".into(), Default::default(), b"client", properties).await?;
        if !confirm.await?.is_ack() {
            return Err("the broker rejected the message".into());
        }
        self.session = Some((connection, channel));
        Ok(())
    }
}
