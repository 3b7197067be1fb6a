//! Runs the publisher conformance suite against the newest and oldest tested server versions.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, DiscardPolicy};
use async_trait::async_trait;
use outbox_core::wire::{RENAMED_PREFIX, decode_header, percent_decode};
use outbox_core::{CallMode, Capabilities, Publisher};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PATIENCE, PublisherHarness};
use outbox_testkit::services::nats::Version;
use tokio::sync::Mutex;

use crate::fixture::{Namespace, new_config, private_server_with, round_trip};

mod new_server {
    outbox_testkit::publisher_suite!(super::new_server_behind_a_proxy);
}

mod old_nats {
    mod old_server {
        outbox_testkit::publisher_suite!(crate::conformance::old_server_behind_a_proxy);
    }
}

/// A body size limit that leaves room for headers within the server's default `max_payload`.
const MAX_MESSAGE_BYTES: usize = 1 << 19;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);
const PASSWORD: &str = "correct-horse";

async fn new_server_behind_a_proxy() -> Option<Harness> {
    harness(Version::New).await
}

async fn old_server_behind_a_proxy() -> Option<Harness> {
    harness(Version::Old).await
}

async fn harness(version: Version) -> Option<Harness> {
    // Use a dedicated server with a password, so that the suite can check redaction. It starts in 0.1 s.
    let server = private_server_with(version, &format!("authorization {{ user: relay, password: \"{PASSWORD}\" }}\n"));
    let url = server.url().replace("://", &format!("://relay:{PASSWORD}@"));
    let proxy = FaultProxy::start(format!("127.0.0.1:{}", server.port())).await.unwrap();
    let options = async_nats::ConnectOptions::with_user_and_password("relay".to_owned(), PASSWORD.to_owned());
    let namespace = Namespace::connect(&server.url(), options).await;
    namespace.create_stream(|_| {}).await;
    let config = new_config(proxy.url_for(&url), namespace.template()).with_max_message_bytes(MAX_MESSAGE_BYTES);
    Some(Harness { _server: server, namespace, proxy, config, arrived: Mutex::new((1, Vec::new())) })
}

struct Harness {
    _server: outbox_testkit::services::nats::Nats,
    namespace: Namespace,
    proxy: FaultProxy,
    config: NatsConfig,
    arrived: Mutex<(u64, Vec<Arrived>)>,
}

impl Harness {
    fn short_timeouts(&self) -> NatsConfig {
        self.config.clone().with_confirm_timeout(SHORT).with_connect_timeout(SHORT)
    }
}

fn connect(config: NatsConfig) -> Arc<dyn Publisher> {
    Arc::new(NatsPublisher::connect(config).unwrap())
}

/// Reverses the percent-encoding of a message's header names and values.
fn decoded(message: &Arrived) -> Arrived {
    let mut headers = outbox_core::Headers::new();
    for (name, value) in &message.headers {
        let is_renamed = name.starts_with(RENAMED_PREFIX);
        let name = if is_renamed { name.clone() } else { String::from_utf8(percent_decode(name.as_bytes())).unwrap() };
        let value = String::from_utf8(decode_header(&name, value.as_bytes())).unwrap();
        headers.insert(name, value);
    }
    Arrived { headers, ..message.clone() }
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS
            .deduplicating()
            .with_calls(CallMode::PipelinedBatches)
            .with_max_event_bytes(MAX_MESSAGE_BYTES)
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        connect(self.config.clone())
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        connect(self.short_timeouts())
    }

    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        for (name, max_messages) in [("full", 1), ("changed", -1)] {
            let stream =
                Config { name: name.to_owned(), max_messages, discard: DiscardPolicy::New, ..Config::default() };
            self.namespace.jetstream.create_stream(stream).await.unwrap();
        }
        self.namespace.jetstream.publish("full", "first".into()).await.unwrap().await.unwrap();
        Some(connect(self.config.clone().with_topic("{event_type}")))
    }

    /// Returns a publisher whose events all fail with an unknown JetStream error code, sent by a core NATS subscriber.
    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        let client = self.namespace.jetstream.client();
        let mut requests = client.subscribe("failing.>").await.unwrap();
        round_trip(&client).await;
        tokio::spawn(async move {
            while let Some(request) = futures_util::StreamExt::next(&mut requests).await {
                let error = r#"{"error":{"code":400,"err_code":99,"description":"unknown"}}"#;
                client.publish(request.reply.unwrap(), error.into()).await.unwrap();
            }
        });
        Some(connect(self.config.clone().with_topic("failing.{event_type}")))
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        Some(connect(self.config.clone().with_topic("nowhere.{event_type}")))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        let mut arrived = self.arrived.lock().await;
        let deadline = tokio::time::Instant::now() + PATIENCE;
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        loop {
            let (next, so_far) = &mut *arrived;
            self.namespace.read(next, so_far).await;
            if so_far.len() >= count || tokio::time::Instant::now() >= deadline {
                return so_far.iter().map(decoded).collect();
            }
            ticks.tick().await;
        }
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        fault.inject(&self.proxy, Mode::Refuse).await;
        true
    }

    fn secrets(&self) -> Vec<String> {
        vec![PASSWORD.to_owned(), self.config.url.clone()]
    }
}
