//! A NATS JetStream stream with a durable consumer.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream;
use outbox_core::{Provision, Publisher, Subscriber};
use outbox_nats::{NatsConfig, NatsPublisher, NatsSubscriber, NatsSubscriberConfig};
use outbox_testkit::services::nats::Version;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use uuid::Uuid;

use crate::nats::topic_template;

/// Creates the stream. The first subscriber creates the consumer, which starts at the first message.
pub(super) async fn create() -> (String, String) {
    let url = crate::nats::shared_url(Version::New);
    let name = format!("sub{}", Uuid::now_v7().simple());
    create_stream(&url, &name).await;
    (url, name)
}

async fn create_stream(url: &str, name: &str) {
    let mut config = NatsConfig::new(url, topic_template(name));
    config.expected_stream = Some(name.to_owned());
    NatsPublisher::connect(config).unwrap().provision(Provision::Create).await.unwrap();
}

pub(super) fn publisher(url: &str, name: &str) -> Arc<dyn Publisher> {
    Arc::new(NatsPublisher::connect(NatsConfig::new(url, topic_template(name))).unwrap())
}

pub(super) fn subscriber(url: &str, name: &str) -> Box<dyn Subscriber> {
    let config = NatsSubscriberConfig::new(url, name, "test").with_ack_wait(Duration::from_secs(3));
    Box::new(NatsSubscriber::connect(config).unwrap())
}

pub(super) async fn send_raw(url: &str, name: &str, body: &str) {
    let context = context(url).await;
    context.publish(format!("{name}.raw"), body.to_owned().into()).await.unwrap().await.unwrap();
}

/// Speaks the protocol directly, because async-nats refuses to send these.
pub(super) async fn send_odd(url: &str, name: &str) -> usize {
    let odd: [(&[u8], &[u8]); 6] = [
        (b"raw", b"NATS/1.0\r\ncity: Z\xfcrich\r\n\r\n"),
        (b"raw", b"NATS/1.0\r\nnote: one\rtwo\r\n\r\n"),
        (b"raw", b"NATS/1.0\r\ncaf\xc3\xa9: 1\r\n\r\n"),
        (b"raw", b"NATS/1.0\r\nno colon\r\n\r\n"),
        (b"raw", b"NATS/1.0 404 No Messages\r\n\r\n"),
        (b"caf\xe9", b"NATS/1.0\r\n\r\n"),
    ];
    let mut request = b"CONNECT {\"headers\":true,\"verbose\":false}\r\nSUB acks 1\r\n".to_vec();
    for (token, headers) in odd {
        let sizes = format!(" acks {} {}\r\n", headers.len(), headers.len() + 3);
        request.extend([b"HPUB ", name.as_bytes(), b".", token, sizes.as_bytes(), headers, b"odd\r\n"].concat());
    }
    let mut server = BufReader::new(TcpStream::connect(url.trim_start_matches("nats://")).await.unwrap());
    server.write_all(&request).await.unwrap();
    let (mut lines, mut stored) = (server.lines(), 0);
    while stored < odd.len() {
        let line = lines.next_line().await.unwrap().unwrap();
        assert!(!line.contains("-ERR") && !line.contains("\"error\""), "{line}");
        stored += usize::from(line.contains("\"seq\""));
    }
    stored
}

pub(super) async fn delete_all(url: &str, name: &str) {
    context(url).await.get_stream(name).await.unwrap().purge().await.unwrap();
}

pub(super) async fn forget(url: &str, name: &str) {
    context(url).await.delete_consumer_from_stream("example", name).await.unwrap();
}

pub(super) async fn recreate(url: &str, name: &str) {
    context(url).await.delete_stream(name).await.unwrap();
    create_stream(url, name).await;
}

async fn context(url: &str) -> jetstream::Context {
    jetstream::new(Box::pin(async_nats::connect(url)).await.unwrap())
}
