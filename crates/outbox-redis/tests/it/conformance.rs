//! Runs the publisher conformance suite.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{CallMode, Capabilities, Publisher};
use outbox_fixtures::redis::{Entry, private_server_with, read_stream};
use outbox_redis::RedisConfig;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PATIENCE, PublisherHarness};
use outbox_testkit::services::redis::Redis;
use tokio::time::Instant;

use crate::fixture::{connect, new_config, run};

mod streams {
    outbox_testkit::publisher_suite!(super::server_behind_a_proxy);
}

const MAX_MESSAGE_BYTES: usize = 1 << 19;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);
const PASSWORD: &str = "correct-horse";
const STREAM: &str = "events";

async fn server_behind_a_proxy() -> Option<Harness> {
    // Use a dedicated server with a password, so that the suite can check redaction.
    let server = private_server_with(&["--requirepass", PASSWORD]);
    let url = server.url().replace("://", &format!("://:{PASSWORD}@"));
    let proxy = FaultProxy::start(format!("127.0.0.1:{}", server.port())).await.unwrap();
    Some(Harness { _server: server, url, proxy })
}

struct Harness {
    _server: Redis,
    /// The URL that bypasses the proxy.
    url: String,
    proxy: FaultProxy,
}

impl Harness {
    fn config(&self, stream: &str) -> RedisConfig {
        new_config(self.proxy.url_for(&self.url), stream).with_max_message_bytes(MAX_MESSAGE_BYTES)
    }
}

fn shared(config: RedisConfig) -> Arc<dyn Publisher> {
    Arc::new(connect(config))
}

fn message(mut entry: Entry) -> Arrived {
    let body = entry.fields.remove("payload").unwrap().into();
    let headers: BTreeMap<String, String> =
        entry.fields.into_iter().map(|(name, value)| (name, String::from_utf8(value).unwrap())).collect();
    Arrived { event_id: headers["event-id"].clone(), headers, body }
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS.deduplicating().with_calls(CallMode::LongBatches).with_max_event_bytes(MAX_MESSAGE_BYTES)
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        shared(self.config(STREAM))
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        shared(self.config(STREAM).with_timeout(SHORT))
    }

    /// Redis creates a missing stream, unless its key holds another type.
    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        run(&self.url, "SET text value").await;
        Some(shared(self.config("text")))
    }

    /// Returns a publisher for a stream that has used its last entry ID, which fails with the generic code `ERR`.
    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        run(&self.url, &format!("XADD exhausted {0}-{0} field value", u64::MAX)).await;
        Some(shared(self.config("exhausted")))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        let deadline = Instant::now() + PATIENCE;
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        loop {
            ticks.tick().await;
            let entries = read_stream(&self.url, STREAM).await;
            if entries.len() >= count || Instant::now() >= deadline {
                return entries.into_iter().map(message).collect();
            }
        }
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        fault.inject(&self.proxy, Mode::Refuse).await;
        true
    }

    fn secrets(&self) -> Vec<String> {
        vec![PASSWORD.to_owned()]
    }
}
