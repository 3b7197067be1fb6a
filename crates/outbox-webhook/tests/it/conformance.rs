//! Runs the publisher conformance suite over HTTP and HTTPS.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Capabilities, Publisher};
use outbox_testkit::certificates::{Authority, Validity};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use outbox_webhook::{DEFAULT_MAX_IN_FLIGHT, WebhookConfig, WebhookPublisher};

use crate::fixture::config;
use crate::fixture::receiver::{Receiver, Reply, SECRET};

mod http {
    outbox_testkit::publisher_suite!(super::plain);
}

mod slow {
    mod https {
        outbox_testkit::publisher_suite!(crate::conformance::encrypted);
    }
}

const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);
const AUTHORIZATION: &str = "Bearer token-that-must-not-be-shown";
const SECRET_PATH: &str = "path-that-must-not-be-shown";

async fn plain() -> Option<Harness> {
    Some(Harness::new(Receiver::start().await, None).await)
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
        return Reply::status(204);
    }
    let body = String::from_utf8_lossy(&received.body);
    Reply::text(404, format!("no such path: {} {:?} {body}", received.path, received.headers))
}

fn connect(config: WebhookConfig) -> Arc<dyn Publisher> {
    Arc::new(WebhookPublisher::connect(config).unwrap())
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_max_event_bytes(MAX_MESSAGE_BYTES).with_max_requests(DEFAULT_MAX_IN_FLIGHT)
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        connect(self.config.clone())
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        connect(self.short_timeouts())
    }

    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        self.receiver.respond_with(|request| Reply::status(if request.path.starts_with("/full") { 429 } else { 204 }));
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
        let received = self.receiver.received_at_least(count).await;
        let arrived = received.into_iter().filter(|received| received.path.starts_with(&format!("/{SECRET_PATH}")));
        arrived
            .map(|received| {
                // The reference library requires a UTF-8 body, so it cannot verify binary payloads.
                let is_text = std::str::from_utf8(&received.body).is_ok();
                assert!(!is_text || received.is_signed_by(SECRET), "{received:?}");
                Arrived { event_id: received.id().to_owned(), headers: received.decoded(), body: received.body }
            })
            .collect()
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
