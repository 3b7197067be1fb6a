//! Payloads and passwords must not appear in logs.

use std::io::Write;
use std::sync::{Arc, Mutex};

use lapin::{Connection, ConnectionProperties};
use outbox_core::{ErrorKind, Payload};
use outbox_rabbitmq::RabbitMqPublisher;
use tracing_subscriber::filter::LevelFilter;

use crate::fixture::{Broker, Kind, error, events, publish, shared_url};

#[derive(Clone, Default)]
pub(crate) struct Log(pub(crate) Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(text)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Up to version 4.12, lapin logged returned messages with the payload as a list of byte values. The second half of the
/// test uses an application-supplied connection, for which lapin's logs are not suppressed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returned_message_payload_is_not_logged() {
    let url = shared_url();
    let log = Log::default();
    let writer = log.clone();
    // lapin logs on its own thread, so the subscriber must be global.
    tracing_subscriber::fmt().with_max_level(LevelFilter::DEBUG).with_writer(move || writer.clone()).init();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let mut batch = events(1);
    batch[0].event_type = "astray".to_owned();
    batch[0].payload = Payload::bytes("secret-card-number", "text/plain");
    let shown = |log: &Log| {
        let text = String::from_utf8_lossy(&log.0.lock().unwrap()).into_owned();
        let numbers = format!("{:?}", b"secret-card-number");
        (text.contains("secret-card-number") || text.contains(&numbers), text)
    };

    let outcomes = publish(&broker.publisher(), &batch).await;
    assert_eq!(error(&outcomes[0]).kind(), ErrorKind::Misconfigured);
    let (leaked, text) = shown(&log);
    assert!(!leaked, "{text}");
    assert!(text.contains("connected to rabbitmq"), "expected this crate's log lines: {text}");
    let userinfo = url.split_once("://").and_then(|(_, rest)| rest.split_once('@')).map(|(userinfo, _)| userinfo);
    assert!(userinfo.is_none_or(|userinfo| !text.contains(userinfo)), "{text}");

    let connection = Connection::connect(&url, ConnectionProperties::default()).await.unwrap();
    let bare = RabbitMqPublisher::from_client(connection, broker.config()).unwrap();
    assert_eq!(error(&publish(&bare, &batch).await[0]).kind(), ErrorKind::Misconfigured);
    let (leaked, text) = shown(&log);
    assert!(!leaked, "{text}");
    assert!(text.contains("returned us a message"), "expected lapin's log lines: {text}");
    broker.close().await;
}
