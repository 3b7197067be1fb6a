//! Shared test fixtures: server versions, uniquely named streams and assertions.

use std::collections::BTreeMap;

use async_nats::jetstream::stream::{Config, Stream};
use async_nats::jetstream::{self, Context};
use outbox_core::{Envelope, Outcome};
use outbox_fixtures::nats::{read_stream, stream_config, topic_template};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, Arrived, EVENT_TYPE};
use outbox_testkit::services::nats::Version;
use uuid::Uuid;

pub(crate) use outbox_fixtures::nats::{private_server, private_server_with, shared_url};
pub(crate) use outbox_fixtures::publishing::{
    arrived_ids, error, events, ids, publish, publish_until_confirmed, until,
};

/// The publisher's limit on the length of a subject.
pub(crate) const MAX_SUBJECT_BYTES: usize = 4000;

/// The newest and oldest tested server versions. Every guarantee must hold on both.
pub(crate) const VERSIONS: [Version; 2] = [Version::New, Version::Old];

/// A unique stream name and subject prefix for one test, with a direct connection that bypasses any fault proxy.
pub(crate) struct Namespace {
    pub(crate) url: String,
    pub(crate) prefix: String,
    pub(crate) jetstream: Context,
}

impl Namespace {
    /// Connects and picks a unique stream name and subject prefix, without creating the stream.
    pub(crate) async fn bare(url: &str) -> Self {
        Self::from_client(url, async_nats::connect(url).await.unwrap())
    }

    pub(crate) fn from_client(url: &str, client: async_nats::Client) -> Self {
        let prefix = format!("t{}", Uuid::now_v7().simple());
        Self { url: url.to_owned(), prefix, jetstream: jetstream::new(client) }
    }

    /// Creates a namespace with a stream that captures all of its subjects.
    pub(crate) async fn with_stream(url: &str) -> Self {
        let namespace = Self::bare(url).await;
        namespace.create_stream(|_| {}).await;
        namespace
    }

    pub(crate) async fn create_stream(&self, change: impl FnOnce(&mut Config)) {
        let mut config = stream_config(&self.prefix);
        change(&mut config);
        self.jetstream.create_stream(config).await.unwrap();
    }

    pub(crate) async fn stream(&self) -> Stream {
        self.jetstream.get_stream(&self.prefix).await.unwrap()
    }

    /// Returns all messages of the stream, in order.
    pub(crate) async fn arrived(&self) -> Vec<Arrived> {
        let mut arrived = Vec::new();
        self.read(&mut 1, &mut arrived).await;
        arrived
    }

    /// Appends the messages from sequence number `next` onwards to `arrived`, and advances `next`.
    pub(crate) async fn read(&self, next: &mut u64, arrived: &mut Vec<Arrived>) {
        for message in read_stream(&self.jetstream, &self.prefix, *next, 1).await {
            *next += 1;
            let single = |(name, values): (&async_nats::HeaderName, &Vec<async_nats::HeaderValue>)| {
                assert_eq!(values.len(), 1, "{name}");
                (name.to_string(), values[0].to_string())
            };
            let mut headers: BTreeMap<_, _> = message.headers.iter().map(single).collect();
            let event_id = headers.remove("Nats-Msg-Id").unwrap();
            assert_eq!(headers.get("event-id"), Some(&event_id), "event-id must equal Nats-Msg-Id");
            arrived.push(Arrived { event_id, headers, body: message.payload });
        }
    }

    /// The subject to which the sample events are published.
    pub(crate) fn subject(&self) -> String {
        format!("{}.{AGGREGATE_TYPE}.{EVENT_TYPE}", self.prefix)
    }

    pub(crate) fn template(&self) -> String {
        topic_template(&self.prefix)
    }

    pub(crate) fn config(&self) -> NatsConfig {
        NatsConfig::new(&self.url, self.template())
    }

    pub(crate) fn publisher(&self) -> NatsPublisher {
        NatsPublisher::connect(self.config()).unwrap()
    }
}

pub(crate) fn set_header(event: &mut Envelope, name: &str, value: impl Into<String>) {
    event.headers.insert(name.to_owned(), value.into());
}

#[track_caller]
pub(crate) fn assert_all_ok(outcomes: &[Outcome]) {
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}
