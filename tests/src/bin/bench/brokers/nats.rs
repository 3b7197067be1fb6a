//! NATS throughput, using a file-backed stream that captures all of the benchmark's subjects.

use std::sync::Arc;
use std::time::Instant;

use async_nats::jetstream::stream::{Config, StorageType};
use async_nats::{Client, HeaderMap, Subscriber};
use futures_util::{FutureExt as _, StreamExt as _};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_services::nats::Nats;
use outbox_services::process::Identity;
use tokio::task::JoinHandle;

use super::{ABOUT, Place, compare, must_be};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The name of the stream and the first token of its subjects.
pub(crate) const NAME: &str = "bench";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("NATS JetStream", format!("{ABOUT}\nThe stream uses file storage."));
    report.note("NATS", servers.nats()?.version());
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["client"]),
        Contestant::new("client", "async-nats alone, one subscription for all acknowledgements"),
    ];
    let place = async |_: &str| Stream::make(servers.nats()?).await;
    compare(settings, servers, report, 200_000, contestants, place).await
}

/// An empty stream.
#[derive(Debug)]
pub(crate) struct Stream {
    url: String,
    client: Client,
    broker: Option<Identity>,
}

impl Stream {
    pub(crate) async fn make(server: &Nats) -> Outcome<Self> {
        let url = server.url();
        let client = async_nats::connect(&url).await?;
        let (subjects, storage) = (vec![format!("{NAME}.>")], StorageType::File);
        let config = Config { name: NAME.to_owned(), subjects, storage, ..Config::default() };
        async_nats::jetstream::new(client.clone()).create_stream(config).await?;
        Ok(Self { url, client, broker: server.process() })
    }

    /// Makes the stream accept ordered batches.
    pub(crate) async fn batching(self) -> Outcome<Self> {
        let jetstream = async_nats::jetstream::new(self.client.clone());
        let mut config = serde_json::to_value(&jetstream.get_stream(NAME).await?.cached_info().config)?;
        config["allow_batched"] = true.into();
        let updated: serde_json::Value = jetstream.request(format!("STREAM.UPDATE.{NAME}"), &config).await?;
        if updated["error"].is_null() { Ok(self) } else { Err(format!("cannot allow batches: {updated}").into()) }
    }

    /// Returns the route settings for a relay process that publishes to this stream.
    pub(crate) fn route(&self) -> Vec<(&'static str, String)> {
        Self::route_through(self.url.clone())
    }

    /// Returns the route settings with another server URL, such as a proxy's.
    pub(crate) fn route_through(url: String) -> Vec<(&'static str, String)> {
        vec![("NATS__URL", url), ("NATS__TOPIC", topic())]
    }

    /// Subscribes to the stream's subjects and returns a task that yields the arrival time of the next message.
    pub(crate) async fn first(&self) -> Outcome<JoinHandle<Option<Instant>>> {
        let mut messages = self.client.subscribe(format!("{NAME}.>")).await?;
        messages.unsubscribe_after(1).await?;
        // The server must have the subscription before anything is published.
        self.client.flush().await?;
        Ok(tokio::spawn(async move { messages.next().await.map(|_| Instant::now()) }))
    }
}

fn topic() -> String {
    format!("{NAME}.{{aggregate_type}}.{{event_type}}")
}

impl Place for Stream {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        Ok(Arc::new(NatsPublisher::connect(NatsConfig::new(&self.url, topic()))?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    /// Avoids the client's JetStream API, which creates a future per acknowledgement and is several times slower.
    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let inbox = self.client.new_inbox();
        let mut answers = self.client.subscribe(inbox.clone()).await?;
        let mut unanswered = 0;
        for event in events {
            if unanswered == outstanding {
                unanswered -= answered(&mut answers).await?;
            }
            let subject = format!("{NAME}.{}.{}", event.aggregate_type, event.event_type);
            let body = event.payload.data().clone();
            self.client.publish_with_reply_and_headers(subject, inbox.clone(), headers(&event), body).await?;
            unanswered += 1;
        }
        while unanswered > 0 {
            unanswered -= answered(&mut answers).await?;
        }
        Ok(())
    }

    async fn end(self, events: i64) -> Outcome {
        let jetstream = async_nats::jetstream::new(self.client);
        let arrived = jetstream.get_stream(NAME).await?.info().await?.state.messages;
        jetstream.delete_stream(NAME).await?;
        must_be(i64::try_from(arrived)?, events)
    }
}

/// Waits for an acknowledgement and returns the number received, including any already buffered. Their contents are
/// ignored, because the stream's message count is checked after the run.
async fn answered(answers: &mut Subscriber) -> Outcome<usize> {
    answers.next().await.ok_or("the connection to NATS closed")?;
    let mut count = 1;
    while let Some(Some(_)) = answers.next().now_or_never() {
        count += 1;
    }
    Ok(count)
}

/// Builds the same headers as the relay's publisher.
fn headers(event: &Envelope) -> HeaderMap {
    let message = Format::Plain.render(event, "");
    let mut headers = HeaderMap::new();
    for (name, value) in &message.system {
        headers.insert(&**name, &**value);
    }
    headers.insert("content-type", &*message.content_type);
    headers.insert("Nats-Msg-Id", event.event_id.to_string());
    headers
}
