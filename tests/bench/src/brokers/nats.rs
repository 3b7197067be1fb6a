//! NATS throughput, using a file-backed stream that captures all of the benchmark's subjects.

use std::sync::Arc;
use std::time::Instant;

use async_nats::jetstream::stream::{Config, StorageType};
use async_nats::{Client, HeaderMap, Subscriber};
use futures_util::{FutureExt as _, StreamExt as _};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::nats::{set_stream, stream_config, topic_template};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_services::nats::Nats;
use outbox_services::process::Identity;
use tokio::task::JoinHandle;

use super::{ABOUT, Destination, check_count, compare};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The name of the stream and the first token of its subjects.
pub(crate) const NAME: &str = "bench";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("NATS JetStream", format!("{ABOUT}\nThe stream uses file storage."));
    report.record_setting("NATS", servers.nats()?.version());
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["client"]),
        Contestant::new("relay_wrapped", "this relay with two added headers and a JSON wrapper").against(&["relay"]),
        Contestant::new("client", "async-nats alone, one subscription for all acknowledgements"),
    ];
    let destination = async |_: &str| Stream::create(servers.nats()?).await;
    compare(settings, servers, report, 200_000, contestants, destination).await
}

/// An empty stream.
#[derive(Debug)]
pub(crate) struct Stream {
    url: String,
    client: Client,
    broker: Option<Identity>,
}

impl Stream {
    pub(crate) async fn create(server: &Nats) -> Outcome<Self> {
        Self::create_at(server.url(), server).await
    }

    /// Like [`Self::create`], with another URL for the server, such as a proxy's.
    pub(crate) async fn create_at(url: String, server: &Nats) -> Outcome<Self> {
        let client = async_nats::connect(&url).await?;
        let config = Config { storage: StorageType::File, ..stream_config(NAME) };
        async_nats::jetstream::new(client.clone()).create_stream(config).await?;
        Ok(Self { url, client, broker: server.process() })
    }

    /// Makes the stream accept ordered batches.
    pub(crate) async fn with_ordered_batches(self) -> Outcome<Self> {
        let jetstream = async_nats::jetstream::new(self.client.clone());
        let mut config = serde_json::to_value(&jetstream.get_stream(NAME).await?.cached_info().config)?;
        config["allow_batched"] = true.into();
        set_stream(&jetstream, "UPDATE", &config).await;
        Ok(self)
    }

    /// Returns the route settings for a relay process that publishes to this stream.
    pub(crate) fn route(&self) -> Vec<(&'static str, String)> {
        Self::route_through(self.url.clone())
    }

    /// Returns the route settings with another server URL, such as a proxy's.
    pub(crate) fn route_through(url: String) -> Vec<(&'static str, String)> {
        vec![("NATS__URL", url), ("NATS__TOPIC", topic_template(NAME))]
    }

    /// Stores messages without headers, as another producer would.
    pub(crate) async fn send_bodies(&self, bodies: Vec<String>) -> Outcome {
        let inbox = self.client.new_inbox();
        let mut acks = self.client.subscribe(inbox.clone()).await?;
        let mut in_flight = bodies.len();
        for body in bodies {
            self.client.publish_with_reply(format!("{NAME}.order.foreign"), inbox.clone(), body.into()).await?;
        }
        while in_flight > 0 {
            in_flight -= receive_acks(&mut acks).await?;
        }
        Ok(())
    }

    /// Subscribes to the stream's subjects and returns a task that yields the arrival time of the next message.
    pub(crate) async fn first_arrival(&self) -> Outcome<JoinHandle<Option<Instant>>> {
        let mut messages = self.client.subscribe(format!("{NAME}.>")).await?;
        messages.unsubscribe_after(1).await?;
        // The server must have the subscription before anything is published.
        self.client.flush().await?;
        Ok(tokio::spawn(async move { messages.next().await.map(|_| Instant::now()) }))
    }
}

impl Destination for Stream {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        Ok(Arc::new(NatsPublisher::connect(NatsConfig::new(&self.url, topic_template(NAME)))?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    /// Avoids the client's JetStream API, which creates a future per acknowledgement and is several times slower.
    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let inbox = self.client.new_inbox();
        let mut acks = self.client.subscribe(inbox.clone()).await?;
        let mut in_flight = 0;
        for event in events {
            if in_flight == outstanding {
                in_flight -= receive_acks(&mut acks).await?;
            }
            let subject = format!("{NAME}.{}.{}", event.aggregate_type, event.event_type);
            let body = event.payload.data().clone();
            self.client.publish_with_reply_and_headers(subject, inbox.clone(), headers(&event), body).await?;
            in_flight += 1;
        }
        while in_flight > 0 {
            in_flight -= receive_acks(&mut acks).await?;
        }
        Ok(())
    }

    async fn finish(self, events: i64) -> Outcome {
        let jetstream = async_nats::jetstream::new(self.client);
        let arrived = jetstream.get_stream(NAME).await?.info().await?.state.messages;
        jetstream.delete_stream(NAME).await?;
        check_count(i64::try_from(arrived)?, events)
    }
}

/// Waits for an acknowledgement and returns the number received, including any already buffered. Their contents are
/// ignored, because the stream's message count is checked after the run.
async fn receive_acks(acks: &mut Subscriber) -> Outcome<usize> {
    acks.next().await.ok_or("the connection to NATS closed")?;
    let mut count = 1;
    while let Some(Some(_)) = acks.next().now_or_never() {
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
