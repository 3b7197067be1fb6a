//! Payloads and secrets must not appear in logs at any level.

use std::io::Write;
use std::sync::{Arc, Mutex};

use outbox_core::Payload;
use outbox_webhook::WebhookPublisher;
use tracing_subscriber::filter::LevelFilter;

use crate::fixture::receiver::{Receiver, Reply, SECRET};
use crate::fixture::{config, events, publish};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(text)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_payload_nor_secret_is_logged() {
    let log = Log::default();
    let writer = log.clone();
    tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_writer(move || writer.clone()).init();
    let receiver = Receiver::start().await;
    let config = config(receiver.url("/path-planted?query-planted")).with_authorization("token-planted");
    let publisher = WebhookPublisher::connect(config).unwrap();
    let mut batch = events(2);
    batch[0].payload = Payload::bytes("payload-planted", "text/plain");
    batch[0].headers.insert("x".into(), "header-planted".into());
    for reply in [Reply::status(204), Reply::status(400), Reply::Cut] {
        receiver.respond_to_all(reply);
        publish(&publisher, &batch).await;
    }
    let text = String::from_utf8_lossy(&log.0.lock().unwrap()).into_owned();
    assert!(text.contains("hyper_util"), "expected the HTTP client's log lines: {text}");
    assert!(!text.contains("planted") && !text.contains(&SECRET[6..]), "{text}");
}
