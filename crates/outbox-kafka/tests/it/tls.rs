//! Certificate validation in both directions. Each test puts its own TLS terminator in front of the shared broker.

use std::path::PathBuf;
use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_fixtures::crypto::InstalledProvider;
use outbox_fixtures::tls::acceptor;
use outbox_kafka::KafkaConfig;
use outbox_testkit::kafka_gateway::Gateway;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::fixture::{Topic, arrived_ids, connect, error, events, ids, new_config, publish, until};

/// A timeout longer than the test, so a call that returns cannot have waited for it.
const HOUR: Duration = Duration::from_secs(3600);

/// The shared broker behind a TLS terminator.
struct TlsBroker {
    address: String,
    topic: Topic,
    files: TempDir,
    _gateway: Gateway,
    accepting: JoinHandle<()>,
}

impl TlsBroker {
    /// Starts the terminator. If `clients` is given, it requires a client certificate issued by that CA.
    async fn start(identity: &Identity, clients: Option<&Authority>) -> Self {
        let acceptor = acceptor(identity, clients);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        let broker = crate::fixture::shared_address();
        let gateway = Gateway::start(&broker, &address).await.unwrap();
        let upstream = gateway.address.clone();
        let topic = Topic::created(&broker).await;
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (acceptor, upstream) = (acceptor.clone(), upstream.clone());
                tokio::spawn(async move {
                    let mut client = match acceptor.accept(client).into_fallible().await {
                        Ok(client) => client,
                        // Some tests expect the handshake to fail. Drain the socket, because closing it with the
                        // client's first request unread would reset the connection and lose the TLS alert.
                        Err((_, mut socket)) => {
                            let _ = socket.shutdown().await;
                            let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
                            return;
                        }
                    };
                    let mut server = TcpStream::connect(upstream).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                });
            }
        });
        Self { address, topic, files: TempDir::new().unwrap(), _gateway: gateway, accepting }
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.files.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    fn config(&self) -> KafkaConfig {
        new_config(&self.address).with_topic(&self.topic.name).with_tls()
    }

    fn trusting(&self, authority: &Authority) -> KafkaConfig {
        self.config().with_ca_file(self.file("ca.pem", &authority.pem()))
    }

    /// Asserts that events are delivered and the health check succeeds.
    async fn assert_publishes(&self, config: KafkaConfig) {
        let publisher = connect(config);
        let batch = events(20);
        let outcomes = publish(&publisher, &batch).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        publisher.check().await.unwrap();
        publisher.close().await;
        assert_eq!(arrived_ids(&self.topic.arrived(20).await), ids(&batch));
    }

    /// Asserts that publishing and the health check fail with one of `causes`, without waiting for `confirm_timeout`.
    async fn assert_fails(&self, config: KafkaConfig, kind: ErrorKind, causes: &[&str]) {
        let publisher = connect(config.with_confirm_timeout(HOUR));
        for _ in 0..2 {
            let outcome = publish(&publisher, &events(1)).await.remove(0);
            let check = publisher.check().await.unwrap_err();
            for error in [error(&outcome), &check] {
                assert_eq!(error.kind(), kind, "{}", error.report());
                let report = error.report();
                assert!(causes.iter().any(|cause| report.contains(cause)), "none of {causes:?} in: {report}");
            }
        }
        assert!(self.topic.arrived(0).await.is_empty());
    }
}

impl Drop for TlsBroker {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn private_ca_is_trusted_only_when_configured() {
    let authority = Authority::new();
    let identity = authority.issue("localhost", Validity::Valid);
    let server = TlsBroker::start(&identity, None).await;
    server.assert_fails(server.config(), ErrorKind::Unavailable, &["UnknownIssuer"]).await;
    server
        .assert_fails(server.trusting(&Authority::new()), ErrorKind::Unavailable, &["UnknownIssuer", "BadSignature"])
        .await;
    server.assert_publishes(server.trusting(&authority)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reject_certificate_for_another_host() {
    let authority = Authority::new();
    let identity = authority.issue("elsewhere.test", Validity::Valid);
    let server = TlsBroker::start(&identity, None).await;
    server
        .assert_fails(server.trusting(&authority), ErrorKind::Unavailable, &["not valid for name", "NotValidForName"])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reject_expired_certificate() {
    let authority = Authority::new();
    let identity = authority.issue("localhost", Validity::Expired);
    let server = TlsBroker::start(&identity, None).await;
    server.assert_fails(server.trusting(&authority), ErrorKind::Unavailable, &["expired", "Expired"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_requires_a_trusted_client_certificate() {
    let (authority, clients) = (Authority::new(), Authority::new());
    let identity = authority.issue("localhost", Validity::Valid);
    let server = TlsBroker::start(&identity, Some(&clients)).await;
    let with = |identity: &Identity| {
        let cert = server.file("client.pem", &identity.cert_pem);
        server.trusting(&authority).with_client_certificate(cert, server.file("client.key", &identity.key_pem))
    };
    // Also accept this generic hint, because the client library sometimes loses the specific TLS alert.
    let lost = "the client certificate may be missing or rejected";
    let required = ["CertificateRequired", lost];
    server.assert_fails(server.trusting(&authority), ErrorKind::Unavailable, &required).await;
    let untrusted = Authority::new().issue("relay", Validity::Valid);
    let unknown = ["UnknownCA", "DecryptError", lost];
    server.assert_fails(with(&untrusted), ErrorKind::Unavailable, &unknown).await;
    server.assert_publishes(with(&clients.issue("relay", Validity::Valid))).await;
}

/// The application must be able to install its crypto provider even after the publisher's first connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_uses_the_application_crypto_provider_and_installs_none() {
    let authority = Authority::new();
    let identity = authority.issue("localhost", Validity::Valid);
    let server = TlsBroker::start(&identity, None).await;
    let connects = async || connect(server.trusting(&authority)).check().await.unwrap();
    connects().await;
    let provider = InstalledProvider::install();
    connects().await;
    assert!(provider.was_used());
}

/// The error names the missing file, and a later connection attempt reads it again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_ca_file_is_reported_and_loaded_once_created() {
    let authority = Authority::new();
    let identity = authority.issue("localhost", Validity::Valid);
    let server = TlsBroker::start(&identity, None).await;
    let file = server.files.path().join("later.pem");
    let publisher = connect(server.config().with_ca_file(&file));
    let check = publisher.check().await.unwrap_err();
    assert_eq!(check.kind(), ErrorKind::Misconfigured);
    assert!(check.report().contains("later.pem"), "{}", check.report());
    server.file("later.pem", &authority.pem());
    until(|| async { publisher.check().await.is_ok() }).await;
}

/// The shared broker's listener is plaintext, so the handshake must fail without waiting for `confirm_timeout`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_connection_to_a_plaintext_broker_fails_fast() {
    let address = crate::fixture::shared_address();
    let publisher = connect(KafkaConfig::new(&address).with_tls().with_confirm_timeout(HOUR));
    let check = publisher.check().await.unwrap_err();
    assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
}
