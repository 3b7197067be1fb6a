//! Tests TLS in an application that compiles in both rustls crypto providers and installs neither as the default.
//!
//! In that case rustls panics when a client relies on the default provider. Every outbox client must instead reach
//! certificate verification and report the server's untrusted CA.

#![allow(deprecated, reason = "rustls deprecates `ring` for its lack of post-quantum algorithms")]

use std::panic::{self, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use outbox_core::Publisher;
use outbox_kafka::{KafkaConfig, KafkaPublisher};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_pg::PgConfig;
use outbox_pubsub::google_cloud_auth::credentials::anonymous;
use outbox_pubsub::{PubSubConfig, PubSubPublisher};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_redis::{RedisConfig, RedisPublisher};
use outbox_sns::{SnsConfig, SnsPublisher};
use outbox_sqs::{SqsConfig, SqsPublisher};
use outbox_testkit::certificates::{Authority, Validity};
use outbox_testkit::golden;
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ServerConfig};
use sqlx::{Connection, PgConnection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The test's timeout. It is longer than every client's own timeouts, so that a client reports its error first.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The rustls error for a certificate from an untrusted CA.
const UNKNOWN_ISSUER: &str = "UnknownIssuer";

/// The plaintext exchange that precedes the TLS handshake.
#[derive(Debug, Clone, Copy)]
enum Greeting {
    None,
    /// The client sends an 8-byte `SSLRequest`, and the server accepts it with `S`.
    Postgres,
    /// The server sends an `INFO` message that requires TLS.
    Nats,
}

impl Greeting {
    async fn exchange(self, client: &mut TcpStream) -> std::io::Result<()> {
        match self {
            Self::None => Ok(()),
            Self::Postgres => {
                client.read_exact(&mut [0; 8]).await?;
                client.write_all(b"S").await
            }
            Self::Nats => {
                let info = r#"{"version":"2.12.0","proto":1,"max_payload":1048576,"headers":true,"tls_required":true}"#;
                client.write_all(format!("INFO {info}\r\n").as_bytes()).await
            }
        }
    }
}

/// Starts a TLS server with a certificate from an untrusted CA, and returns its port.
async fn serve(greeting: Greeting) -> u16 {
    let identity = Authority::new().issue("localhost", Validity::Valid);
    let chain = vec![CertificateDer::from_pem_slice(identity.cert_pem.as_bytes()).expect("valid certificate")];
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).expect("valid key");
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .expect("valid server config");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port is free");
    let port = listener.local_addr().expect("the listener is bound").port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                // The handshake is expected to fail, because the client rejects the certificate.
                if greeting.exchange(&mut client).await.is_ok() {
                    let _ = acceptor.accept(client).await;
                }
            });
        }
    });
    port
}

/// Publishes one event and returns the error message.
async fn publish_error(publisher: impl Publisher) -> String {
    let events = [golden::events().swap_remove(0).1];
    let outcome = publisher.publish(&events).await.into_outcomes(1).remove(0);
    outcome.expect_err("publishing must fail").report()
}

async fn postgres() -> String {
    let port = serve(Greeting::Postgres).await;
    let config = PgConfig::new(format!("postgres://relay@localhost:{port}/app?sslmode=verify-full"));
    let options = config.connect_options().expect("valid config");
    PgConnection::connect_with(&options).await.expect_err("connecting must fail").to_string()
}

async fn rabbitmq() -> String {
    let port = serve(Greeting::None).await;
    let config = RabbitMqConfig::new(format!("amqps://localhost:{port}/%2f"), "orders");
    publish_error(RabbitMqPublisher::connect(config).expect("valid config")).await
}

async fn nats() -> String {
    let port = serve(Greeting::Nats).await;
    let config = NatsConfig::new(format!("tls://localhost:{port}"), "orders");
    publish_error(NatsPublisher::connect(config).expect("valid config")).await
}

async fn sqs() -> String {
    let port = serve(Greeting::None).await;
    let config = SqsConfig::new(format!("https://localhost:{port}/1/orders")).with_region("eu-west-1");
    publish_error(SqsPublisher::connect(config.with_access_key("id", "secret")).expect("valid config")).await
}

async fn sns() -> String {
    let port = serve(Greeting::None).await;
    let config = SnsConfig::new("arn:aws:sns:eu-west-1:123456789012:orders").with_access_key("id", "secret");
    let config = config.with_endpoint_url(format!("https://localhost:{port}"));
    publish_error(SnsPublisher::connect(config).expect("valid config")).await
}

/// Uses credentials of its own, because loading the default ones installs a provider for Google's library.
async fn pubsub() -> String {
    let port = serve(Greeting::None).await;
    let config = PubSubConfig::new("my-project", "orders").with_endpoint_url(format!("https://localhost:{port}"));
    let credentials = anonymous::Builder::new().build();
    publish_error(PubSubPublisher::connect_with(config, credentials).expect("valid config")).await
}

async fn redis() -> String {
    let port = serve(Greeting::None).await;
    let config = RedisConfig::new(format!("rediss://localhost:{port}"), "orders");
    publish_error(RedisPublisher::connect(config).expect("valid config")).await
}

async fn kafka() -> String {
    let port = serve(Greeting::None).await;
    publish_error(
        KafkaPublisher::connect(KafkaConfig::new(format!("localhost:{port}")).with_tls()).expect("valid config"),
    )
    .await
}

async fn webhook() -> String {
    let port = serve(Greeting::None).await;
    let config = WebhookConfig::new(format!("https://localhost:{port}/"), "").unsigned();
    publish_error(WebhookPublisher::connect(config).expect("valid config")).await
}

#[tokio::main]
async fn main() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(|_| ()));
    let has_no_default = catch_unwind(ClientConfig::builder).is_err();

    // Count all panics, including those on the clients' background threads, which would otherwise go unnoticed.
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        print(panic);
    }));
    assert!(has_no_default, "rustls selected a default provider, so this test would prove nothing");
    let all =
        async { tokio::join!(postgres(), rabbitmq(), nats(), sqs(), sns(), pubsub(), redis(), kafka(), webhook()) };
    let errors: [String; 9] =
        tokio::time::timeout(TIMEOUT, all).await.expect("a client did not fail before the timeout").into();
    for text in &errors {
        println!("{text}");
    }
    assert_eq!(PANICS.load(Ordering::Relaxed), 0, "a client has panicked");
    assert!(errors.iter().all(|text| text.contains(UNKNOWN_ISSUER)), "a client did not report the untrusted CA");
    assert!(CryptoProvider::get_default().is_none(), "a client installed a process-wide provider");
}
