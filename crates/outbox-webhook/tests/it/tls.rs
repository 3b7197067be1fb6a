//! Certificate verification. Each failure must be prompt, state its cause and send no request.

use std::path::PathBuf;
use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_fixtures::crypto::InstalledProvider;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use tempfile::TempDir;

use crate::fixture::receiver::{Receiver, SECRET};
use crate::fixture::{config, event, events, publish, publish_one, stop_clock};

/// A timeout longer than the test, so a call that returns cannot have timed out.
const HOUR: Duration = Duration::from_secs(3600);

struct Files(TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, pem: &str) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::write(&path, pem).unwrap();
        path
    }

    fn identity(&self, config: WebhookConfig, identity: &Identity) -> WebhookConfig {
        let (cert, key) = (self.write("cert.pem", &identity.cert_pem), self.write("key.pem", &identity.key_pem));
        config.with_client_certificate(cert, key)
    }
}

/// Asserts that publishing and the health check both fail with `cause`, and that no request is sent.
async fn assert_refused(config: WebhookConfig, receiver: &Receiver, cause: &str) {
    let publisher = WebhookPublisher::connect(config.with_request_timeout(HOUR)).unwrap();
    for _ in 0..2 {
        let check = publisher.check().await.unwrap_err();
        let outcomes = publish(&publisher, &events(3)).await;
        for error in outcomes.into_iter().map(Result::unwrap_err).chain([check]) {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.report());
            assert!(error.report().contains(cause), "{}", error.report());
        }
    }
    assert_eq!(receiver.received().len(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_ca_is_trusted_only_when_configured() {
    let (authority, files) = (Authority::new(), Files::new());
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), None).await;
    assert_refused(config(receiver.url("/")), &receiver, "UnknownIssuer").await;
    let untrusted = files.write("stranger.pem", &Authority::new().pem());
    assert_refused(config(receiver.url("/")).with_ca_file(untrusted), &receiver, "invalid peer certificate").await;

    let ca = files.write("ca.pem", &authority.pem());
    let publisher = WebhookPublisher::connect(config(receiver.url("/")).with_ca_file(ca)).unwrap();
    publisher.check().await.unwrap();
    assert_eq!(receiver.received().len(), 0, "a check sends no request");
    publish_one(&publisher, &event(1)).await.unwrap();
    assert!(receiver.received()[0].is_signed_by(SECRET));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reject_certificate_for_another_host() {
    let (authority, files) = (Authority::new(), Files::new());
    let receiver = Receiver::start_tls(&authority.issue("example.com", Validity::Valid), None).await;
    let ca = files.write("ca.pem", &authority.pem());
    assert_refused(config(receiver.url("/")).with_ca_file(&ca), &receiver, "not valid for name \"localhost\"").await;

    let receiver = Receiver::start_tls(&authority.issue("127.0.0.1", Validity::Valid), None).await;
    let by_address = config(format!("https://127.0.0.1:{}/", receiver.addr.port())).with_ca_file(ca);
    publish_one(&WebhookPublisher::connect(by_address).unwrap(), &event(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reject_expired_server_certificate() {
    let (authority, files) = (Authority::new(), Files::new());
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Expired), None).await;
    let ca = files.write("ca.pem", &authority.pem());
    assert_refused(config(receiver.url("/")).with_ca_file(ca), &receiver, "certificate expired").await;
}

/// With TLS 1.3, the client learns of a rejected certificate only after its handshake. It must not send an event before
/// then.
#[tokio::test]
async fn mutual_tls_requires_valid_client_certificate() {
    let _stopped = stop_clock();
    let (authority, clients, files) = (Authority::new(), Authority::new(), Files::new());
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), Some(&clients)).await;
    let ca = files.write("ca.pem", &authority.pem());
    let config = config(receiver.url("/")).with_ca_file(ca);
    assert_refused(config.clone(), &receiver, "CertificateRequired").await;
    let untrusted = Authority::new().issue("relay", Validity::Valid);
    assert_refused(files.identity(config.clone(), &untrusted), &receiver, "received fatal alert").await;
    let expired = clients.issue("relay", Validity::Expired);
    assert_refused(files.identity(config.clone(), &expired), &receiver, "CertificateExpired").await;

    let certified = files.identity(config, &clients.issue("relay", Validity::Valid));
    let publisher = WebhookPublisher::connect(certified).unwrap();
    publisher.check().await.unwrap();
    let outcomes = publish(&publisher, &events(50)).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_file_errors_name_the_file() {
    let (authority, files) = (Authority::new(), Files::new());
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), None).await;
    let config = config(receiver.url("/"));
    assert_refused(config.clone().with_ca_file(files.0.path().join("gone.pem")), &receiver, "gone.pem: No such file")
        .await;
    let empty = files.write("empty.pem", "");
    assert_refused(config.clone().with_ca_file(&empty), &receiver, "empty.pem: no certificate in PEM").await;
    let cert = files.write("cert.pem", &authority.issue("relay", Validity::Valid).cert_pem);
    assert_refused(config.with_client_certificate(cert, empty), &receiver, "empty.pem: ").await;
}

/// Covers a peer that does not speak TLS and one that never responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_or_failed_handshake_is_reported_as_unavailable() {
    let plain = Receiver::start().await;
    let port = plain.addr.port();
    assert_refused(config(format!("https://localhost:{port}/")), &plain, "the TLS handshake with localhost failed")
        .await;
    let proxy = FaultProxy::start(plain.addr.to_string()).await.unwrap();
    proxy.set_mode(Mode::Blackhole);
    let short = config(format!("https://localhost:{}/", proxy.addr().port()));
    let short = short.with_connect_timeout(Duration::from_millis(500));
    assert_refused(short, &plain, "no connection to localhost within 500ms").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crypto_provider_of_the_application_is_used_and_none_is_installed() {
    let (authority, files) = (Authority::new(), Files::new());
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), None).await;
    let ca = files.write("ca.pem", &authority.pem());
    let config = config(receiver.url("/")).with_ca_file(ca);
    publish_one(&WebhookPublisher::connect(config.clone()).unwrap(), &event(1)).await.unwrap();

    let provider = InstalledProvider::install();
    publish_one(&WebhookPublisher::connect(config).unwrap(), &event(2)).await.unwrap();
    assert!(provider.was_used());
}
