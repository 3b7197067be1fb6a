//! TLS against a real broker: certificate verification and its error messages.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_fixtures::crypto::InstalledProvider;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::services::rabbitmq::{ClientCertificates, RabbitMq, Tls};
use outbox_testkit::services::require;
use tempfile::TempDir;

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, new_config, publish};

/// A timeout longer than the test, so a call that returns cannot have timed out.
const HOUR: Duration = Duration::from_secs(3600);

/// The hint expected when the broker refuses the client certificate. A connection reset may hide the specific TLS alert
/// (`CertificateRequired`, `CertificateExpired` or `UnknownCA`).
const REFUSED: &str = "the client certificate (cert_file) may be missing or rejected";

/// A broker with a certificate for `localhost`, and a directory for the client's PEM files.
struct TlsFixture {
    node: RabbitMq,
    broker: Broker,
    authority: Authority,
    files: TempDir,
}

impl TlsFixture {
    async fn start(clients: ClientCertificates) -> Self {
        let authority = Authority::new();
        let Identity { cert_pem, key_pem } = authority.issue("localhost", Validity::Valid);
        let tls = Tls { ca_pem: &authority.pem(), cert_pem: &cert_pem, key_pem: &key_pem, clients };
        let node = tokio::task::block_in_place(|| require("amqp", RabbitMq::start_with_tls(&tls)));
        let broker = Broker::bound(&node.url(), Kind::Classic).await;
        Self { node, broker, authority, files: TempDir::new().unwrap() }
    }

    fn file(&self, name: &str, pem: &str) -> PathBuf {
        let path = self.files.path().join(name);
        fs::write(&path, pem).unwrap();
        path
    }

    /// Returns a valid configuration: the hostname matches the certificate, and the CA is trusted.
    fn config(&self) -> RabbitMqConfig {
        self.config_to("localhost").with_ca_file(self.file("ca.pem", &self.authority.pem()))
    }

    fn config_to(&self, host: &str) -> RabbitMqConfig {
        let url = format!("amqps://guest:guest@{host}:{}/%2f", self.node.tls_port());
        new_config(url, &self.broker.exchange)
    }

    fn with_client(&self, config: RabbitMqConfig, identity: &Identity) -> RabbitMqConfig {
        config.with_client_certificate(
            self.file("client.pem", &identity.cert_pem),
            self.file("client.key", &identity.key_pem),
        )
    }

    /// Asserts that an event can be published and consumed with this configuration.
    async fn assert_accepted(&self, config: RabbitMqConfig) {
        let publisher = RabbitMqPublisher::connect(config).unwrap();
        let batch = events(1);
        let outcomes = publish(&publisher, &batch).await;
        assert!(outcomes[0].is_ok(), "{}", error(&outcomes[0]).report());
        publisher.check().await.unwrap();
        assert_eq!(arrived_ids(&self.broker.take().await), ids(&batch));
    }
}

/// Asserts that the connection fails promptly with `cause`. The kind is `Unavailable`, because nothing was sent and the
/// event is not at fault.
async fn assert_refused(case: &str, config: RabbitMqConfig, cause: &str) {
    let publisher = RabbitMqPublisher::connect(config.with_confirm_timeout(HOUR).with_connect_timeout(HOUR)).unwrap();
    let outcomes = publish(&publisher, &events(1)).await;
    let error = error(&outcomes[0]);
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{case}: {}", error.report());
    let report = error.report();
    assert!(report.contains(cause), "{case}: the error omits the cause: {report}");
    assert!(!report.contains("guest"), "{report}");
    assert!(publisher.check().await.is_err(), "{case}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs with --full"]
async fn reject_invalid_broker_certificate() {
    let fixture = TlsFixture::start(ClientCertificates::Ignored).await;
    fixture.assert_accepted(fixture.config()).await;
    assert_untrusted_broker_is_refused(&fixture).await;

    let expired = fixture.authority.issue("localhost", Validity::Expired);
    tokio::task::block_in_place(|| fixture.node.renew_certificate(&expired.cert_pem, &expired.key_pem)).unwrap();
    assert_refused("expired", fixture.config(), "expired").await;
    let good = fixture.authority.issue("localhost", Validity::Valid);
    tokio::task::block_in_place(|| fixture.node.renew_certificate(&good.cert_pem, &good.key_pem)).unwrap();
    fixture.assert_accepted(fixture.config()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_requires_valid_certificates_on_both_sides() {
    let fixture = TlsFixture::start(ClientCertificates::Required).await;
    let client =
        |authority: &Authority, validity| fixture.with_client(fixture.config(), &authority.issue("relay", validity));
    fixture.assert_accepted(client(&fixture.authority, Validity::Valid)).await;

    assert_invalid_files_are_named(&fixture).await;
    assert_untrusted_broker_is_refused(&fixture).await;
    assert_refused("none", fixture.config(), REFUSED).await;
    assert_refused("expired", client(&fixture.authority, Validity::Expired), REFUSED).await;
    assert_refused("untrusted CA", client(&Authority::new(), Validity::Valid), REFUSED).await;
    fixture.assert_accepted(client(&fixture.authority, Validity::Valid)).await;
}

async fn assert_untrusted_broker_is_refused(fixture: &TlsFixture) {
    let unknown = fixture.config_to("localhost");
    assert_refused("system CAs only", unknown.clone(), "UnknownIssuer").await;
    let other = fixture.file("other.pem", &Authority::new().pem());
    assert_refused("wrong CA", unknown.with_ca_file(other), "UnknownIssuer").await;
    let by_address = fixture.config_to("127.0.0.1").with_ca_file(fixture.file("ca.pem", &fixture.authority.pem()));
    assert_refused("wrong hostname", by_address, "not valid for name").await;
}

async fn assert_invalid_files_are_named(fixture: &TlsFixture) {
    let absent = fixture.files.path().join("absent.pem");
    assert_refused("absent", fixture.config_to("localhost").with_ca_file(&absent), "absent.pem").await;
    let garbage = fixture.file("garbage.pem", "no certificate");
    assert_refused("garbage", fixture.config_to("localhost").with_ca_file(garbage), "garbage.pem: no certificate")
        .await;
    let mut identity = fixture.authority.issue("relay", Validity::Valid);
    std::mem::swap(&mut identity.cert_pem, &mut identity.key_pem);
    assert_refused("swapped files", fixture.with_client(fixture.config(), &identity), "client.pem: no certificate")
        .await;
}

/// The application can install its own crypto provider even after the publisher's first connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; runs with --full"]
async fn publisher_uses_application_crypto_provider_and_installs_none() {
    let fixture = TlsFixture::start(ClientCertificates::Ignored).await;
    fixture.assert_accepted(fixture.config()).await;
    let provider = InstalledProvider::install();
    fixture.assert_accepted(fixture.config()).await;
    assert!(provider.was_used());
}
