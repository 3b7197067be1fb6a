//! A mock of Pub/Sub, which only numbers messages. The emulator is too slow to show a client's limits.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use outbox_fixtures::webhook::{Options, Reply, serve};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::{Outcome, remote};

/// Listens on loopback until it is dropped.
#[derive(Debug)]
pub(super) struct PubSubMock {
    pub(super) url: String,
    _server: JoinSet<()>,
}

impl PubSubMock {
    pub(super) async fn start() -> Outcome<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);

        let next_id = AtomicUsize::new(0);
        let server = remote::spawn(listener, |listener| {
            serve(listener, None, Options::default(), move |request| {
                // The relay publishes only to a topic that has a subscription.
                if !request.uri().path().ends_with(":publish") {
                    return Reply::text(200, r#"{"subscriptions":["bench"]}"#);
                }

                let messages = str::from_utf8(request.body()).unwrap_or_default().matches("\"data\":").count();
                let first = next_id.fetch_add(messages, Relaxed);
                let ids: Vec<String> = (first..first + messages).map(|id| id.to_string()).collect();
                Reply::text(200, json!({ "messageIds": ids }).to_string())
            })
        })?;
        Ok(Self { url, _server: server })
    }
}
