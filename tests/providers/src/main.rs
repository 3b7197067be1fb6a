//! A service that uses rustls and reqwest beside the outbox crates. Every client must complete a TLS handshake.
//!
//! With one crypto provider, rustls must choose it by itself. With both, rustls panics in a client that relies on that
//! choice, so the outbox crates must not.

use std::io::Write as _;
use std::panic;
use std::sync::Arc;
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
use outbox_testkit::golden;
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use sqlx::{Connection, PgConnection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The guard against hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

const HAS_BOTH_PROVIDERS: bool = cfg!(all(feature = "defaults", feature = "ring"));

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

struct Server(TlsAcceptor);

impl Server {
    fn new(certificate: CertificateDer<'static>, key: PrivateKeyDer<'static>) -> Self {
        // `ServerConfig::builder` would install a provider, and so hide a client that needs one.
        #[allow(deprecated, reason = "rustls deprecates `ring` for its lack of post-quantum algorithms")]
        let provider = cfg_select! {
            feature = "ring" => rustls::crypto::ring::default_provider(),
            _ => rustls::crypto::aws_lc_rs::default_provider(),
        };
        let config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![certificate], key))
            .expect("valid server config");
        Self(TlsAcceptor::from(Arc::new(config)))
    }

    /// Runs `client` with the server's address until it has completed a handshake.
    async fn accept(&self, name: &str, greeting: Greeting, client: impl AsyncFnOnce(String)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port is free");
        let port = listener.local_addr().expect("the listener is bound").port();
        let handshake = async {
            let (mut socket, _) = listener.accept().await?;
            greeting.exchange(&mut socket).await?;
            self.0.accept(socket).await
        };

        tokio::select! {
            result = tokio::time::timeout(TIMEOUT, handshake) => {
                assert!(matches!(result, Ok(Ok(_))), "{name} completed no handshake: {result:?}");
                println!("{name}: connected");
            }
            () = client(format!("localhost:{port}")) => panic!("{name} gave up before the handshake"),
        }
    }
}

/// Publishes one event, which the server never acknowledges.
async fn publish(publisher: Result<impl Publisher, impl std::fmt::Debug>) {
    let events = [golden::events().swap_remove(0).1];
    let outcomes = publisher.expect("valid config").publish(&events).await.into_outcomes(1);
    println!("{outcomes:?}");
}

async fn postgres(address: String) {
    let config = PgConfig::new(format!("postgres://relay@{address}/app?sslmode=verify-full"));
    let options = config.connect_options().expect("valid config");
    println!("{:?}", PgConnection::connect_with(&options).await);
}

async fn rabbitmq(address: String) {
    publish(RabbitMqPublisher::connect(RabbitMqConfig::new(format!("amqps://{address}/%2f"), "orders"))).await;
}

async fn nats(address: String) {
    publish(NatsPublisher::connect(NatsConfig::new(format!("tls://{address}"), "orders"))).await;
}

async fn sqs(address: String) {
    let config = SqsConfig::new(format!("https://{address}/1/orders")).with_region("eu-west-1");
    publish(SqsPublisher::connect(config.with_access_key("id", "secret"))).await;
}

async fn sns(address: String) {
    let config = SnsConfig::new("arn:aws:sns:eu-west-1:123456789012:orders").with_access_key("id", "secret");
    publish(SnsPublisher::connect(config.with_endpoint_url(format!("https://{address}")))).await;
}

/// Uses credentials of its own, because loading the default ones installs a provider for Google's library.
async fn pubsub(address: String) {
    let config = PubSubConfig::new("my-project", "orders").with_endpoint_url(format!("https://{address}"));
    publish(PubSubPublisher::connect_with(config, anonymous::Builder::new().build())).await;
}

async fn redis(address: String) {
    publish(RedisPublisher::connect(RedisConfig::new(format!("rediss://{address}"), "orders"))).await;
}

async fn kafka(address: String) {
    publish(KafkaPublisher::connect(KafkaConfig::new(address).with_tls())).await;
}

async fn webhook(address: String) {
    publish(WebhookPublisher::connect(WebhookConfig::new(format!("https://{address}/"), "").unsigned())).await;
}

async fn plain_rustls(address: String, certificate: CertificateDer<'static>) {
    let mut roots = RootCertStore::empty();
    roots.add(certificate).expect("valid certificate");
    #[allow(deprecated, reason = "services call it, and it panics unless exactly one provider is compiled in")]
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();

    let socket = TcpStream::connect(address).await.expect("the server listens");
    let name = "localhost".try_into().expect("valid name");
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await.expect("the handshake succeeds");
    println!("{:?}", stream.read_u8().await);
}

async fn plain_reqwest(address: String) {
    let client = reqwest::Client::builder().no_proxy().build().expect("valid client");
    println!("{:?}", client.get(format!("https://{address}/")).send().await);
}

async fn connect_all(server: Server, certificate: CertificateDer<'static>) {
    server.accept("PostgreSQL", Greeting::Postgres, postgres).await;
    server.accept("RabbitMQ", Greeting::None, rabbitmq).await;
    server.accept("NATS", Greeting::Nats, nats).await;
    server.accept("SQS", Greeting::None, sqs).await;
    server.accept("SNS", Greeting::None, sns).await;
    server.accept("Pub/Sub", Greeting::None, pubsub).await;
    server.accept("Redis", Greeting::None, redis).await;
    server.accept("Kafka", Greeting::None, kafka).await;
    server.accept("webhook", Greeting::None, webhook).await;
    assert!(CryptoProvider::get_default().is_none(), "a client installed a process-wide provider");

    if !HAS_BOTH_PROVIDERS {
        server.accept("rustls", Greeting::None, async |address| plain_rustls(address, certificate).await).await;
        server.accept("reqwest", Greeting::None, plain_reqwest).await;
    }
}

fn main() {
    // A panic on a client's background thread would otherwise go unnoticed.
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::exit(1);
    }));

    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("valid name");
    let trusted = std::env::var("SSL_CERT_FILE").expect("xtask names a file for the certificates that clients trust");
    let mut file = std::fs::File::create_new(trusted).expect("the file is new");
    file.write_all(identity.cert.pem().as_bytes()).expect("the file is writable");

    let certificate = identity.cert.der().clone();
    let server = Server::new(certificate.clone(), PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into()));
    tokio::runtime::Runtime::new().expect("a runtime").block_on(connect_all(server, certificate));
}
