//! Selects a cluster node to connect to, and explains why a node failed.

use std::collections::VecDeque;

use lapin::Connection;
use lapin::uri::AMQPUri;
use outbox_core::{ErrorKind, PublishError, Redactor};
use tokio::time::{Instant, timeout};

use super::address_history::AddressHistory;
use super::socket::{self, ConnectError, SocketGuard};
use crate::config::RabbitMqConfig;

const AFTER_TLS: &str =
    ": connection closed right after the TLS handshake; the client certificate (cert_file) may be missing or rejected";

const EMPTY_VHOST: &str =
    " (a URL ending in `/` selects an empty virtual host; end it with `/%2f` for the default one)";

/// The configured nodes, starting with the one that most recently accepted a connection.
#[derive(Default)]
pub(crate) struct Nodes {
    nodes: VecDeque<Node>,
}

impl Nodes {
    pub(crate) fn new(uris: Vec<AMQPUri>) -> Self {
        Self { nodes: uris.into_iter().map(|uri| Node { uri, history: AddressHistory::default() }).collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Tries each node once. The remaining `connect_timeout` is divided equally among the untried nodes.
    pub(crate) async fn connect(&mut self, config: &RabbitMqConfig) -> Result<(Connection, SocketGuard), PublishError> {
        let started = Instant::now();
        let total = config.connect_timeout;
        let node_count = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        let mut failures = Vec::new();

        // The node to try is always the first, and one that fails moves to the back. `untried` counts down the nodes
        // that are left, including the current one.
        for untried in (1..=node_count).rev() {
            let node = &mut self.nodes[0];
            let share = total.saturating_sub(started.elapsed()) / untried;
            let attempt = timeout(share, socket::connect(&node.uri, config, &mut node.history)).await;

            let address = node.address();
            match attempt {
                Ok(Ok(connected)) => {
                    tracing::info!(broker = %address, "connected to rabbitmq");
                    return Ok(connected);
                }
                Ok(Err(failure)) => failures.push(node.explain(&failure)),
                Err(_) => {
                    failures.push(format!("rabbitmq at {address} did not respond within connect_timeout ({total:?})"));
                }
            }

            self.nodes.rotate_left(1);
        }

        Err(PublishError::new(ErrorKind::Unavailable, failures.join("; ")))
    }
}

struct Node {
    uri: AMQPUri,
    history: AddressHistory,
}

impl Node {
    fn address(&self) -> String {
        format!("{}:{}", self.uri.authority.host, self.uri.authority.port)
    }

    /// Describes a failed attempt, with a hint at its likely cause and without the password.
    fn explain(&self, failure: &ConnectError) -> String {
        let hint = if failure.may_be_certificate_rejection {
            AFTER_TLS
        } else if self.uri.vhost.is_empty() {
            EMPTY_VHOST
        } else {
            ""
        };

        let mut redactor = Redactor::default();
        redactor.add(&self.uri.authority.userinfo.password);
        let error = failure.error.to_string();

        format!("can't connect to rabbitmq at {}{hint}: {}", self.address(), redactor.redact(&error))
    }
}
