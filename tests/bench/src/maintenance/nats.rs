//! A JetStream stream that accepts ordered batches, and async-nats.

use async_nats::jetstream::{self, Context};
use outbox_fixtures::nats::{read_stream, topic_template};
use outbox_services::ServiceError;
use outbox_services::nats::Nats;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::front::Front;
use super::load::{Client, Load, TaskResult};
use super::{Action, Cluster, NAME, NODES, retry};
use crate::Outcome;
use crate::report::Report;
use crate::servers::{Servers, nats_binary};
use crate::settings::Settings;

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    super::run::<Nodes>(settings, servers).await
}

struct Nodes(Vec<Nats>);

impl Nodes {
    async fn connect(&self, node: usize) -> Outcome<Context> {
        Ok(jetstream::new(async_nats::connect(self.0[node].url()).await?))
    }

    async fn request(&self, action: &str, body: &Value) -> Outcome {
        let response: Value = self.connect(0).await?.request(format!("STREAM.{action}.{NAME}"), body).await?;
        if response["error"].is_null() { Ok(()) } else { Err(response.to_string().into()) }
    }
}

impl Cluster for Nodes {
    const TITLE: &str = "NATS maintenance";
    const CLIENT: &str = "async-nats, one message at a time, with a 5 s timeout and retries after 100 ms";
    const BUSY_AGGREGATES: u32 = 1;

    async fn start() -> Outcome<Self> {
        let nodes = Self(block_in_place(|| Nats::start_cluster(&nats_binary()?))?);
        let subjects = [format!("{NAME}.>")];
        let config = json!({ "name": NAME, "subjects": subjects, "num_replicas": NODES, "allow_batched": true });
        retry(async || nodes.request("CREATE", &config).await).await?;
        Ok(nodes)
    }

    /// The client library would shuffle a list of servers. It learns of the others from this one.
    fn route(&self, node: usize) -> Vec<(&'static str, String)> {
        vec![("NATS__URL", self.0[node].url()), ("NATS__TOPIC", topic_template(NAME))]
    }

    fn ports(&self) -> Vec<u16> {
        self.0.iter().map(Nats::port).collect()
    }

    async fn client(&self, node: usize, front: &Front) -> Outcome<Load> {
        Ok(Load::retrying(jetstream::new(async_nats::connect(front.of(&self.0[node].url())).await?)))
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
        let stream = self.connect(0).await?.get_stream(NAME).await?;
        let cluster = stream.cached_info().cluster.as_ref().ok_or("the stream is not replicated")?;
        let followers = cluster.replicas.iter().filter(|replica| replica.current && !replica.offline).count();
        let leader = self.0.iter().position(|node| cluster.leader == Some(format!("outbox-{}", node.port())));
        Ok(leader.filter(|_| followers == NODES - 1).ok_or("the replicas are not in sync")?)
    }

    async fn step_down(&self, _: usize) -> Outcome {
        retry(async || self.request("LEADER.STEPDOWN", &json!({})).await).await
    }

    async fn stored(&self) -> Outcome<Vec<Vec<u8>>> {
        let messages = read_stream(&self.connect(0).await?, NAME, 1, 32).await;
        Ok(messages.into_iter().map(|message| message.payload.into()).collect())
    }
}

impl Client for Context {
    async fn send(&mut self) -> TaskResult {
        self.publish(format!("{NAME}.client"), "client".into()).await?.await?;
        Ok(())
    }
}
