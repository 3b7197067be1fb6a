//! Shared test fixtures: server versions, uniquely named streams and assertions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_nats::jetstream::Context;
use async_nats::jetstream::stream::{Config, Stream};
use async_nats::{Client, ConnectOptions};
use outbox_core::{Envelope, Outcome, Publisher};
use outbox_fixtures::nats::{context, read_stream, stream_config, topic_template};
use outbox_fixtures::publishing::LONG_TIMEOUT;
use outbox_fixtures::wait::guarded;
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, Arrived, EVENT_TYPE};
use uuid::Uuid;

pub(crate) use outbox_fixtures::nats::{private_server, private_server_with, shared_url};
pub(crate) use outbox_fixtures::publishing::{
    arrived_ids, error, events, ids, publish, publish_until_all_confirmed, publish_until_confirmed, until,
};

/// The publisher's limit on the length of a subject.
pub(crate) const MAX_SUBJECT_BYTES: usize = 4000;

/// Runs functions that take a server version as tests on the newest and on the oldest tested server. Use it for behaviour
/// that differs between them.
macro_rules! test_on_each_version {
    ($($name:ident),+ $(,)?) => {
        crate::fixture::test_on_each_version!(@ new_server, New, $($name),+);
        crate::fixture::test_on_each_version!(@ old_nats, Old, $($name),+);
    };
    (@ $module:ident, $version:ident, $($name:ident),+) => {
        mod $module {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $name() {
                    Box::pin(super::$name(outbox_testkit::services::nats::Version::$version)).await;
                }
            )+
        }
    };
}
pub(crate) use test_on_each_version;

/// Returns a configuration whose timeouts a busy machine does not reach.
pub(crate) fn new_config(url: impl Into<String>, topic: impl Into<String>) -> NatsConfig {
    NatsConfig::new(url, topic).with_confirm_timeout(LONG_TIMEOUT).with_connect_timeout(LONG_TIMEOUT)
}

/// Like [`new_config`], for a subscriber with the durable consumer `test`.
#[cfg(feature = "subscriber")]
pub(crate) fn subscriber_config(url: &str, stream: &str) -> outbox_nats::NatsSubscriberConfig {
    let mut config = outbox_nats::NatsSubscriberConfig::new(url, stream, "test");
    config.connection.connect_timeout = LONG_TIMEOUT;
    config
}

/// A unique stream name and subject prefix for one test, with a direct connection that bypasses any fault proxy.
pub(crate) struct Namespace {
    pub(crate) url: String,
    pub(crate) prefix: String,
    pub(crate) jetstream: Context,
}

impl Namespace {
    /// Connects and picks a unique stream name and subject prefix, without creating the stream.
    pub(crate) async fn bare(url: &str) -> Self {
        Self::connect(url, ConnectOptions::new()).await
    }

    pub(crate) async fn connect(url: &str, options: ConnectOptions) -> Self {
        let prefix = format!("t{}", Uuid::now_v7().simple());
        Self { url: url.to_owned(), prefix, jetstream: context(url, options).await }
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
        for message in read_stream(&self.jetstream, &self.prefix, *next, 32).await {
            *next += 1;
            let single = |(name, values): (&async_nats::HeaderName, &Vec<async_nats::HeaderValue>)| {
                assert_eq!(values.len(), 1, "{name}");
                (name.to_string(), values[0].to_string())
            };
            let mut headers: BTreeMap<_, _> = message.headers.iter().map(single).collect();
            headers.remove("Nats-Msg-Id").unwrap();
            let event_id = headers["event-id"].clone();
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
        new_config(&self.url, self.template())
    }

    pub(crate) fn publisher(&self) -> NatsPublisher {
        NatsPublisher::connect(self.config()).unwrap()
    }
}

/// Waits until the server has processed the client's subscriptions. `flush` waits only until they are written.
pub(crate) async fn round_trip(client: &Client) {
    client.request("no-responders", "".into()).await.unwrap_err();
}

/// Repeats a publish that times out until each error names its topic. The lookup that finds the topic has a fixed
/// timeout, which a busy machine can exceed.
pub(crate) async fn publish_until_diagnosed(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    guarded("each error names its topic", async {
        loop {
            let outcomes = publish(publisher, events).await;
            if outcomes.iter().all(|outcome| error(outcome).topic().is_some()) {
                return outcomes;
            }
        }
    })
    .await
}

pub(crate) fn set_header(event: &mut Envelope, name: &str, value: impl Into<String>) {
    event.headers.insert(name.to_owned(), value.into());
}

#[track_caller]
pub(crate) fn assert_all_ok(outcomes: &[Outcome]) {
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

/// Options for a test's own client. The client's default configuration panics if both crypto providers are compiled in.
pub(crate) fn tls_options(ca: &Path, identity: Option<(PathBuf, PathBuf)>) -> ConnectOptions {
    let files = outbox_tls::Files { ca: Some(ca.to_owned()), identity };
    ConnectOptions::new().tls_client_config(files.load().unwrap())
}
