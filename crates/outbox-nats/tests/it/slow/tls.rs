//! Certificate validation in both directions. Failures must be reported promptly and name their cause.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_fixtures::crypto::InstalledProvider;
use outbox_fixtures::wait::guarded;
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::services::nats::{Nats, Options, Tls, Version};
use outbox_testkit::services::process::free_port;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{Namespace, assert_all_ok, error, events, new_config, private_server, publish, tls_options};

/// A timeout longer than the test, so a call that returns cannot have waited for it.
const HOUR: Duration = Duration::from_secs(3600);

fn tls_server(version: Version, identity: Identity, clients: Option<&Authority>) -> Nats {
    let client_ca_pem = clients.map(Authority::pem);
    let tls = Some(Tls { cert_pem: identity.cert_pem, key_pem: identity.key_pem, client_ca_pem });
    private_server(version, Options { tls, ..Options::default() })
}

fn file(server: &Nats, name: &str, text: &str) -> std::path::PathBuf {
    let path = server.dir().join(name);
    std::fs::write(&path, text).unwrap();
    path
}

async fn assert_unavailable(config: NatsConfig, cause: &str) {
    let publisher = NatsPublisher::connect(config.with_confirm_timeout(HOUR).with_connect_timeout(HOUR)).unwrap();
    let outcomes = publish(&publisher, &events(1)).await;
    let check = publisher.check().await.unwrap_err();
    for error in [error(&outcomes[0]), &check] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.report());
        assert!(error.report().contains(cause), "{}", error.report());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_certificate_must_be_trusted_unexpired_and_match_the_host() {
    let authority = Authority::new();
    let server = tls_server(Version::New, authority.issue("localhost", Validity::Valid), None);
    let ca = file(&server, "ca.pem", &authority.pem());
    let options = tls_options(&ca, None);
    let namespace = Namespace::connect(&server.url(), options).await;
    namespace.create_stream(|_| {}).await;
    let config = namespace.config().with_ca_file(&ca);
    let publisher = NatsPublisher::connect(config.clone()).unwrap();
    assert_all_ok(&publish(&publisher, &events(20)).await);
    publisher.check().await.unwrap();

    assert_unavailable(namespace.config(), "UnknownIssuer").await;
    let other = file(&server, "other.pem", &Authority::new().pem());
    assert_unavailable(namespace.config().with_ca_file(other), "UnknownIssuer").await;
    let mut by_address = config.clone();
    by_address.url = format!("tls://127.0.0.1:{}", server.port());
    assert_unavailable(by_address, "not valid for name").await;
    assert_unavailable(config.clone().with_ca_file("/nowhere/ca.pem"), "/nowhere/ca.pem").await;
    let nonsense = file(&server, "nonsense.pem", "nonsense");
    assert_unavailable(config.with_ca_file(nonsense), "no certificate in PEM").await;

    let expired = authority.issue("localhost", Validity::Expired);
    let server = tls_server(Version::New, expired, None);
    let ca = file(&server, "ca.pem", &authority.pem());
    assert_unavailable(new_config(server.url(), "x").with_ca_file(ca), "expired").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_requires_a_trusted_client_certificate() {
    let (authority, clients) = (Authority::new(), Authority::new());
    let identity = authority.issue("localhost", Validity::Valid);
    let server = tls_server(Version::New, identity, Some(&clients));
    let ca = file(&server, "ca.pem", &authority.pem());
    let client = clients.issue("relay", Validity::Valid);
    let (cert, key) = (file(&server, "own.pem", &client.cert_pem), file(&server, "own-key.pem", &client.key_pem));
    let options = tls_options(&ca, Some((cert.clone(), key.clone())));
    let namespace = Namespace::connect(&server.url(), options).await;
    namespace.create_stream(|_| {}).await;
    let config = namespace.config().with_ca_file(&ca);
    let publisher = NatsPublisher::connect(config.clone().with_client_certificate(&cert, &key)).unwrap();
    assert_all_ok(&publish(&publisher, &events(20)).await);

    assert_unavailable(config.clone(), "alert").await;
    let untrusted = Authority::new().issue("relay", Validity::Valid);
    let untrusted_cert = file(&server, "strange.pem", &untrusted.cert_pem);
    let untrusted_key = file(&server, "strange-key.pem", &untrusted.key_pem);
    assert_unavailable(config.clone().with_client_certificate(untrusted_cert, untrusted_key), "alert").await;
    assert_unavailable(config.with_client_certificate(&cert, &ca), "no private key in PEM").await;
}

/// The process-wide crypto provider belongs to the application.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crypto_provider_of_the_application_is_used_and_none_is_installed() {
    let authority = Authority::new();
    let server = tls_server(Version::New, authority.issue("localhost", Validity::Valid), None);
    let config = new_config(server.url(), "x").with_ca_file(file(&server, "ca.pem", &authority.pem()));
    // No stream captures the subject. The publisher can learn this only after the server has accepted the connection.
    let assert_connects = async || {
        let outcomes = publish(&NatsPublisher::connect(config.clone()).unwrap(), &events(1)).await;
        assert_eq!(error(&outcomes[0]).kind(), ErrorKind::Misconfigured, "{}", error(&outcomes[0]).report());
    };
    assert_connects().await;
    let provider = InstalledProvider::install();
    assert_connects().await;
    assert!(provider.was_used());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_server_serves_a_nats_url_but_not_a_tls_url() {
    let server = private_server(Version::New, Options::default());
    let config = |scheme| new_config(format!("{scheme}://127.0.0.1:{}", server.port()), "a.{event_type}");

    NatsPublisher::connect(config("nats")).unwrap().check().await.unwrap();
    assert_unavailable(config("tls"), "does not offer it").await;
}

/// Otherwise the password would go to whoever has removed `tls_required` from the greeting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_url_sends_nothing_to_a_server_that_does_not_offer_tls() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = new_config(format!("tls://relay:secret@{}", listener.local_addr().unwrap()), "x");
    let publisher = NatsPublisher::connect(config).unwrap();

    let serve = async {
        let (mut client, _) = listener.accept().await.unwrap();
        client.write_all(b"INFO {\"auth_required\":true}\r\n").await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        received
    };
    let (check, received) = guarded("the client hangs up", async { tokio::join!(publisher.check(), serve) }).await;

    assert_eq!(check.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(String::from_utf8_lossy(&received), "");
}

/// Forwards one connection, and adds an address to the server's unencrypted greeting.
async fn forward_with_extra_address(listener: TcpListener, server: u16, extra: u16) {
    let (mut client, _) = listener.accept().await.unwrap();
    drop(listener);
    let mut server = BufReader::new(TcpStream::connect(("127.0.0.1", server)).await.unwrap());
    let mut greeting = String::new();
    server.read_line(&mut greeting).await.unwrap();
    let greeting = greeting.replacen('{', &format!(r#"{{"connect_urls":["localhost:{extra}"],"#), 1);
    client.write_all(greeting.as_bytes()).await.unwrap();
    let _ = copy_bidirectional(&mut client, &mut server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_from_the_unencrypted_greeting_is_not_used() {
    let authority = Authority::new();
    let start = || tls_server(Version::New, authority.issue("localhost", Validity::Valid), None);
    let (server, other) = (start(), start());
    let listener = TcpListener::bind(("127.0.0.1", free_port().unwrap())).await.unwrap();
    let config = new_config(format!("tls://localhost:{}", listener.local_addr().unwrap().port()), "a.{event_type}");
    let proxy = tokio::spawn(forward_with_extra_address(listener, server.port(), other.port()));
    let publisher = NatsPublisher::connect(config.with_ca_file(file(&server, "ca.pem", &authority.pem()))).unwrap();
    publisher.check().await.unwrap();
    proxy.abort();
    assert!(proxy.await.unwrap_err().is_cancelled());
    // The first check may fail only because it was interrupted. A client that followed the address would pass the second.
    let _ = publisher.check().await;
    assert_eq!(publisher.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
}
