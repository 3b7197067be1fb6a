//! A Redis stream with the consumer group `test`.

use std::sync::Arc;

use outbox_core::{Publisher, Subscriber};
use outbox_redis::{RedisConfig, RedisPublisher, RedisSubscriber, RedisSubscriberConfig};

use crate::redis::{command, create_stream, unique_name};

/// Creates the stream. The first subscriber creates the group, which starts at the first entry.
pub(super) async fn create() -> (String, String) {
    let (url, name) = (crate::redis::shared_url(), unique_name());
    create_stream(&url, &name).await;
    (url, name)
}

pub(super) fn publisher(url: &str, name: &str) -> Arc<dyn Publisher> {
    Arc::new(RedisPublisher::connect(RedisConfig::new(url, name)).unwrap())
}

pub(super) fn subscriber(url: &str, name: &str) -> Box<dyn Subscriber> {
    Box::new(RedisSubscriber::connect(RedisSubscriberConfig::new(url, name, "test")).unwrap())
}

pub(super) async fn send_raw(url: &str, name: &str, body: &str) {
    command::<()>(url, &["XADD", name, "*", "payload", body]).await;
}

pub(super) async fn send_odd(url: &str, name: &str) -> usize {
    let odd: [[&[u8]; 2]; 3] = [[b"caf\xe9", b"1"], [b"event-id", b"Z\xfcrich"], [b"", b"\0\r\n"]];
    let mut connection = crate::redis::client(url).await;
    for field in &odd {
        let mut add = redis::cmd("XADD");
        add.arg(&[name, "*", "payload", "odd"]).arg(field).query_async::<()>(&mut connection).await.unwrap();
    }
    odd.len()
}

pub(super) async fn delete_all(url: &str, name: &str) {
    command::<u64>(url, &["XTRIM", name, "MAXLEN", "0"]).await;
}

pub(super) async fn recreate(url: &str, name: &str) {
    command::<()>(url, &["DEL", name]).await;
    create_stream(url, name).await;
}
