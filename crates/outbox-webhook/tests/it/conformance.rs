//! Runs the publisher conformance suite over HTTP and HTTPS, and with batches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use outbox_core::unstable::write_json_object;
use outbox_core::{CallMode, Capabilities, Envelope, Publisher, RequestLimits};
use outbox_fixtures::certificates::{Authority, Validity};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use outbox_webhook::{DEFAULT_MAX_IN_FLIGHT, WebhookConfig, WebhookPublisher};
use serde_json::value::RawValue;

use crate::fixture::config;
use crate::fixture::receiver::{Receiver, Reply, SECRET};

mod http {
    outbox_testkit::publisher_suite!(super::plain);
}

mod batches {
    outbox_testkit::publisher_suite!(super::batching);
}

mod slow {
    mod https {
        outbox_testkit::publisher_suite!(crate::conformance::encrypted);
    }
}

const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Base64 grows in steps of four bytes. With this limit, the suite's oversized event is one byte too large.
const MAX_BATCH_BYTES: usize = (1 << 20) + 1;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);
const AUTHORIZATION: &str = "Bearer token-that-must-not-be-shown";
const SECRET_PATH: &str = "path-that-must-not-be-shown";

async fn plain() -> Option<Harness> {
    Some(Harness::new(Receiver::start().await, None).await)
}

async fn batching() -> Option<Harness> {
    let mut harness = plain().await?;
    harness.config = harness.config.with_max_batch_events(100).with_max_message_bytes(MAX_BATCH_BYTES);
    Some(harness)
}

async fn encrypted() -> Option<Harness> {
    let authority = Authority::new();
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), None).await;
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(ca.path(), authority.pem()).unwrap();
    Some(Harness::new(receiver, Some(ca)).await)
}

struct Harness {
    receiver: Receiver,
    proxy: FaultProxy,
    config: WebhookConfig,
    ca: Option<tempfile::NamedTempFile>,
}

impl Harness {
    async fn new(receiver: Receiver, ca: Option<tempfile::NamedTempFile>) -> Self {
        let proxy = FaultProxy::start(receiver.addr.to_string()).await.unwrap();
        receiver.respond_with(default_reply);
        let scheme = if ca.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://localhost:{}/{SECRET_PATH}?{SECRET_PATH}", proxy.addr().port());
        let mut config = config(url)
            .with_authorization(AUTHORIZATION)
            .with_header("x-api-key", AUTHORIZATION)
            .with_max_message_bytes(MAX_MESSAGE_BYTES);
        if let Some(ca) = &ca {
            config = config.with_ca_file(ca.path());
        }
        Self { receiver, proxy, config, ca }
    }

    /// No fault holds a connection attempt, so only requests need a short timeout.
    fn short_timeouts(&self) -> WebhookConfig {
        self.config.clone().with_request_timeout(SHORT)
    }

    async fn heal(&self) {
        self.receiver.respond_with(default_reply);
        self.proxy.cut();
        self.proxy.apply(Mode::Pass).await;
    }
}

/// Accepts requests for the secret path. Other paths get a 404 that echoes the whole request, as debug servers do.
fn default_reply(received: &crate::fixture::receiver::Received) -> Reply {
    if received.path.starts_with(&format!("/{SECRET_PATH}")) {
        return received.accept();
    }
    let body = String::from_utf8_lossy(&received.body);
    Reply::text(404, format!("no such path: {} {:?} {body}", received.path, received.headers))
}

/// Describes an element of a batch as the suite expects a message.
fn from_element(element: &BTreeMap<String, &RawValue>) -> Arrived {
    let text = |field: &str| serde_json::from_str::<String>(element[field].get()).unwrap();
    let own: BTreeMap<String, String> = serde_json::from_str(element["headers"].get()).unwrap();
    let fields = ["event_id", "event_type", "aggregate_type", "aggregate_id", "created_at", "content_type"];
    let system = fields.map(|field| (field.replace('_', "-"), text(field)));

    let body = match element.get("payload") {
        Some(payload) => payload.get().as_bytes().to_vec(),
        None => BASE64_STANDARD.decode(text("payload_base64")).unwrap(),
    };
    Arrived::from_fields(system, own, body.into())
}

fn connect(config: WebhookConfig) -> Arc<dyn Publisher> {
    Arc::new(WebhookPublisher::connect(config).unwrap())
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        let mut limits = RequestLimits::new(DEFAULT_MAX_IN_FLIGHT);
        limits.events_per_request = self.config.max_batch_events;
        Capabilities::CAUTIOUS
            .with_max_event_bytes(self.config.max_message_bytes)
            .with_calls(CallMode::Requests(limits))
    }

    fn overhead(&self, event: &Envelope) -> usize {
        if self.config.max_batch_events.is_none() {
            return 0;
        }

        // The event's payload is one byte, which takes four in base64.
        let mut body = b"[]".to_vec();
        write_json_object(event, &mut body).unwrap();
        MAX_BATCH_BYTES - (MAX_BATCH_BYTES + 4 - body.len()) / 4 * 3
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        connect(self.config.clone())
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        connect(self.short_timeouts())
    }

    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        self.receiver.respond_with(|request| {
            if request.path.starts_with("/full") { Reply::status(429) } else { request.accept() }
        });
        let mut config = self.config.clone();
        config.url = config.url.replacen(SECRET_PATH, "{event_type}", 1);
        Some(connect(config))
    }

    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        self.receiver
            .respond_with(|request| Reply::status([422, 500][usize::from(request.body[request.body.len() - 2] % 2)]));
        Some(connect(self.config.clone()))
    }

    fn check_awaits_response(&self) -> bool {
        false
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        let mut config = self.config.clone();
        config.url = config.url.replacen(SECRET_PATH, "missing", 1);
        Some(connect(config))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        let is_batching = self.config.max_batch_events.is_some();
        let mut requests = if is_batching { count.min(1) } else { count };
        loop {
            let received = self.receiver.received_at_least(requests).await;
            requests = received.len() + 1;

            let mut arrived = Vec::new();
            for received in
                received.into_iter().filter(|received| received.path.starts_with(&format!("/{SECRET_PATH}")))
            {
                // The reference library requires a UTF-8 body, so it cannot verify binary payloads.
                let is_text = std::str::from_utf8(&received.body).is_ok();
                assert!(!is_text || received.is_signed_by(SECRET), "{received:?}");
                if is_batching {
                    arrived.extend(serde_json::from_slice::<Vec<_>>(&received.body).unwrap().iter().map(from_element));
                } else {
                    arrived.push(Arrived {
                        event_id: received.id().to_owned(),
                        headers: received.decoded(),
                        body: received.body,
                    });
                }
            }
            if !is_batching || arrived.len() >= count {
                return arrived;
            }
        }
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        // With TLS, a proxy fault would interrupt the handshake before any request is sent. These faults must lose the
        // response to a request that was sent, so the receiver injects them instead.
        match (fault, &self.ca) {
            (Fault::None, _) => self.heal().await,
            // Close the port instead of resetting accepted connections, to which the client may already have written.
            (Fault::Refuse, _) => self.proxy.apply(Mode::Closed).await,
            (Fault::Blackhole, Some(_)) => self.receiver.respond_to_all(Reply::Hang),
            (Fault::CutReplies, Some(_)) => self.receiver.respond_to_all(Reply::Cut),
            (Fault::Blackhole, None) => self.proxy.apply(Mode::Blackhole).await,
            (Fault::CutReplies, None) => self.proxy.apply(Mode::CutReplies).await,
            (Fault::Latency(delay), _) => self.proxy.apply(Mode::Latency(delay)).await,
        }
        true
    }

    fn secrets(&self) -> Vec<String> {
        let encoded = SECRET.trim_start_matches("whsec_").to_owned();
        vec![self.config.url.clone(), SECRET_PATH.to_owned(), encoded, AUTHORIZATION[7..].to_owned()]
    }
}
