//! A Kafka topic with one partition, and the Java client.

use std::process::Stdio;
use std::time::Duration;

use krafka::admin::{ElectionType, TopicPartition};
use outbox_fixtures::kafka::{client, consumer};
use outbox_services::kafka::{Kafka, create_topic, describe_topic, record_count, verifiable_producer};
use outbox_services::process::{Guard, Identity, private_dir};
use outbox_services::{ServiceError, install};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::task::block_in_place;
use tokio::time::timeout;

use super::front::Front;
use super::load::{Load, Progress, RATE};
use super::{Action, Cluster, NAME, NODES, TIMEOUT, retry, starting_at};
use crate::Outcome;
use crate::report::Report;
use crate::servers::{Servers, progress};
use crate::settings::Settings;

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    super::run::<Nodes>(settings, servers).await
}

struct Nodes(Vec<Kafka>);

impl Nodes {
    fn brokers(&self, first: usize) -> String {
        starting_at(first).map(|node| self.0[node].address()).join(",")
    }
}

impl Cluster for Nodes {
    const TITLE: &str = "Kafka maintenance";
    const CLIENT: &str = "the Java producer with default settings";
    const BUSY_AGGREGATES: u32 = 1;

    async fn start() -> Outcome<Self> {
        block_in_place(|| install::kafka(&progress))?;
        let nodes = Self(block_in_place(Kafka::start_cluster)?);
        block_in_place(|| create_topic(&nodes.brokers(0), NAME, 1, &[]))?;
        Ok(nodes)
    }

    fn route(&self, node: usize) -> Vec<(&'static str, String)> {
        vec![("KAFKA__BROKERS", self.brokers(node)), ("KAFKA__TOPIC", NAME.to_owned())]
    }

    fn ports(&self) -> Vec<u16> {
        self.0.iter().map(Kafka::port).collect()
    }

    /// Kafka sends the host, and then the port as a 32-bit number.
    fn advertised(port: u16) -> Vec<u8> {
        [&b"127.0.0.1"[..], &u32::from(port).to_be_bytes()].concat()
    }

    async fn client(&self, node: usize, front: &Front) -> Outcome<Load> {
        let dir = private_dir("outbox-bench")?;
        let mut guard = Guard::new(&dir)?;
        let mut command = Command::from(verifiable_producer(&front.of(&self.brokers(node)), NAME, RATE, &dir)?);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        guard.watch(&child.id().and_then(Identity::of).ok_or("the producer exited")?)?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("the producer has no output pipe")?).lines();
        // The producer's schedule starts with its first line.
        timeout(TIMEOUT, lines.next_line()).await??;
        Ok(Load::spawn(|progress| async move {
            let _guard = guard;
            while !progress.is_closed() {
                let line = lines.next_line().await?.ok_or("the producer exited")?;
                if !line.contains("producer_send_success") {
                    return Err(line.into());
                }
                progress.send_modify(Progress::acknowledge);
            }
            Ok(child.kill().await?)
        }))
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

    async fn leader(&self) -> Outcome<usize> {
        let mut views = Vec::new();
        for node in &self.0 {
            views.extend(block_in_place(|| describe_topic(&node.address(), NAME))?);
        }
        let leader = views.first().and_then(|view| view.leader);
        let agreed = views.iter().all(|view| view.leader == leader && view.in_sync == NODES);
        Ok(leader.filter(|_| agreed).ok_or("the replicas are not in sync")?)
    }

    /// Makes the next node the preferred leader, and elects it.
    async fn step_down(&self, leader: usize) -> Outcome {
        self.replicate_to(&starting_at(leader + 1)).await?;
        let admin = client(&self.brokers(leader)).await.admin();
        retry(async || {
            let partitions = Some(vec![TopicPartition::new(NAME, 0)]);
            let results =
                Box::pin(admin.elect_leaders(ElectionType::Preferred, partitions, Default::default())).await?;
            Ok(results.into_values().collect::<Result<(), _>>()?)
        })
        .await
    }

    /// The leader waits for every in-sync replica, so only a node without a replica is a bystander.
    async fn replicate_to(&self, nodes: &[usize]) -> Outcome {
        let replicas = nodes.iter().copied().map(i32::try_from).collect::<Result<Vec<_>, _>>()?;
        let targets = [(TopicPartition::new(NAME, 0), Some(replicas))];
        let admin = client(&self.brokers(0)).await.admin();
        let results = Box::pin(admin.alter_partition_reassignments(targets, Default::default())).await?;
        Ok(results.into_values().collect::<Result<(), _>>()?)
    }

    async fn stored(&self) -> Outcome<Vec<Vec<u8>>> {
        let count = block_in_place(|| record_count(&self.brokers(0), NAME, 1))?;
        let client = client(&self.brokers(0)).await;
        let (consumer, mut payloads) = (consumer(&client, NAME, 1).await, Vec::new());
        while payloads.len() < count {
            let records = Box::pin(consumer.poll(Duration::from_secs(1))).await?;
            payloads.extend(records.iter().map(|record| record.value_str().unwrap_or_default().as_bytes().to_vec()));
        }
        Ok(payloads)
    }
}
