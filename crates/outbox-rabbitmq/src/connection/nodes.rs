//! Selects a cluster node to connect to, and explains why a node failed.

use std::collections::VecDeque;

use lapin::Connection;
use lapin::uri::AMQPUri;
use outbox_core::{ErrorKind, PublishError, Redactor};
use tokio::time::{Instant, timeout};

use super::socket::{self, AddressHistory, ConnectError, SocketGuard};
use crate::config::RabbitMqConfig;

const AFTER_TLS: &str =
    ": connection closed right after the TLS handshake; the client certificate (cert_file) may be missing or rejected";

const EMPTY_VHOST: &str =
    " (a URL ending in `/` selects an empty virtual host; end it with `/%2f` for the default one)";

/// The configured nodes, starting with the one that most recently accepted a connection.
#[derive(Default)]
pub(crate) struct Nodes(VecDeque<(AMQPUri, AddressHistory)>);

impl Nodes {
    pub(crate) fn new(uris: Vec<AMQPUri>) -> Self {
        Self(uris.into_iter().map(|uri| (uri, AddressHistory::default())).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Tries each node once. The remaining `connect_timeout` is divided equally among the untried nodes.
    pub(crate) async fn connect(&mut self, config: &RabbitMqConfig) -> Result<(Connection, SocketGuard), PublishError> {
        let (started, total) = (Instant::now(), config.connect_timeout);
        let mut failures = Vec::new();
        for remaining in (1..=u32::try_from(self.0.len()).unwrap_or(u32::MAX)).rev() {
            let (uri, history) = &mut self.0[0];
            let node = format!("{}:{}", uri.authority.host, uri.authority.port);
            let share = total.saturating_sub(started.elapsed()) / remaining;
            failures.push(match timeout(share, socket::connect(uri, config, history)).await {
                Ok(Ok(connected)) => {
                    tracing::info!(broker = %node, "connected to rabbitmq");
                    return Ok(connected);
                }
                Ok(Err(ConnectError { error, after_tls })) => {
                    let hint = if after_tls {
                        AFTER_TLS
                    } else if uri.vhost.is_empty() {
                        EMPTY_VHOST
                    } else {
                        ""
                    };
                    let mut redactor = Redactor::default();
                    redactor.add(&uri.authority.userinfo.password);
                    format!("can't connect to rabbitmq at {node}{hint}: {}", redactor.redact(&error.to_string()))
                }
                Err(_) => format!("rabbitmq at {node} did not respond within connect_timeout ({total:?})"),
            });
            self.0.rotate_left(1);
        }
        Err(PublishError::new(ErrorKind::Unavailable, failures.join("; ")))
    }
}
