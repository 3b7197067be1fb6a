//! Opens a session, on a new client or on one that the application supplied.

use std::sync::Arc;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, ConnectOptions, ReconnectToServer, Server, ServerAddr};
use outbox_core::PublishError;
use tokio::time::{interval, timeout};

use super::monitor::Monitor;
use super::session::{POLL_INTERVAL, Session};
use crate::config::{ConnectParams, NatsConfig};
use crate::error::unavailable;

/// The name under which the connection appears in server monitoring.
const CONNECTION_NAME: &str = "outbox";
/// Reconnection attempts in addition to one per configured server, to allow for servers discovered through the cluster.
const EXTRA_RECONNECTS: usize = 4;
const MIN_PING_INTERVAL: Duration = Duration::from_millis(1_500);
const MAX_PING_INTERVAL: Duration = Duration::from_secs(10);

/// Connects a new client, and opens a session on it.
pub(super) async fn open(params: &ConnectParams, config: &NatsConfig) -> Result<Session, PublishError> {
    let servers = params.servers.describe();
    let failed = format!("can't connect to nats at {servers}");
    let limit = config.connect_timeout;

    match timeout(limit, connect(params, config)).await {
        Ok(Ok(session)) => {
            tracing::info!(broker = %servers, "connected to nats");
            Ok(session)
        }
        Ok(Err(OpenError::File(error))) => Err(unavailable(&failed).with_source(error)),
        Ok(Err(OpenError::Connect(error))) => Err(unavailable(&failed).with_source(error)),
        Ok(Err(OpenError::Subscribe(error))) => Err(unavailable(&failed).with_source(error)),
        Err(_) => Err(unavailable(&format!("{failed}: no response within connect_timeout ({limit:?})"))),
    }
}

/// Waits until the supplied client is connected, then opens a session on it.
pub(super) async fn open_with_client(client: Client, config: &NatsConfig) -> Result<Session, PublishError> {
    let opened = async {
        let mut ticks = interval(POLL_INTERVAL);
        while client.connection_state() != State::Connected {
            ticks.tick().await;
        }
        Session::open(client, Arc::default()).await
    };

    let limit = config.connect_timeout;
    match timeout(limit, opened).await {
        Ok(Ok(session)) => Ok(session),
        Ok(Err(error)) => Err(unavailable("the supplied client is closed").with_source(error)),
        Err(_) => {
            Err(unavailable(&format!("the supplied client has had no connection for {limit:?} (connect_timeout)")))
        }
    }
}

enum OpenError {
    File(std::io::Error),
    Connect(async_nats::ConnectError),
    Subscribe(async_nats::SubscribeError),
}

async fn connect(params: &ConnectParams, config: &NatsConfig) -> Result<Session, OpenError> {
    let monitor = Arc::new(Monitor::with_events());
    let options = client_options(params, config, Arc::clone(&monitor)).await.map_err(OpenError::File)?;
    let client = options.connect(params.servers.addresses.clone()).await.map_err(OpenError::Connect)?;
    Session::open(client, monitor).await.map_err(OpenError::Subscribe)
}

/// Builds the options of a client that reports its events to `monitor`. Reads the TLS and credential files.
async fn client_options(
    params: &ConnectParams,
    config: &NatsConfig,
    monitor: Arc<Monitor>,
) -> std::io::Result<ConnectOptions> {
    // Divide the timeout among the nodes, so that one unreachable node cannot use all of it.
    let nodes = count_nodes(&params.servers.addresses).await;
    let timeout_per_node = config.connect_timeout / nodes.max(1);

    let mut options = ConnectOptions::new()
        .name(CONNECTION_NAME)
        .custom_inbox_prefix(&config.inbox_prefix)
        .connection_timeout(timeout_per_node)
        .max_reconnects(params.servers.addresses.len() + EXTRA_RECONNECTS)
        .ping_interval(ping_interval(config))
        .reconnect_to_server_callback(|servers, _| std::future::ready(untried_server(&servers)))
        .tls_client_config(tls_config(config).await?)
        .event_callback(move |event| {
            monitor.on_event(&event);
            async {}
        });

    // A TLS configuration makes the client require TLS. With `nats://`, the server decides.
    if !params.servers.tls {
        options = options.tls_optional();
    }
    if config.tls_first {
        options = options.tls_first();
    }

    params.credentials.apply(options).await
}

/// Counts the nodes behind the addresses. A hostname may resolve to several.
async fn count_nodes(addresses: &[ServerAddr]) -> u32 {
    let mut nodes = 0_u32;
    for address in addresses {
        let resolved = match address.socket_addrs().await {
            Ok(found) => u32::try_from(found.count()).unwrap_or(1),
            // Ignore DNS errors here, because the client reports them when it connects.
            Err(_) => 1,
        };
        nodes = nodes.saturating_add(resolved);
    }
    nodes
}

/// Returns how often the client pings the server.
///
/// The client reconnects after three intervals without a sign of the server. With a sixth of `confirm_timeout` each,
/// it leaves a frozen server after half of `confirm_timeout`. By default, that is about as long as the other servers
/// take to elect a new leader.
fn ping_interval(config: &NatsConfig) -> Duration {
    (config.confirm_timeout / 6).clamp(MIN_PING_INTERVAL, MAX_PING_INTERVAL)
}

/// Prefers a server that has been neither used nor found to fail. The client's own choice can be the server that has
/// just stopped responding, which takes `connect_timeout` to rule out.
fn untried_server(servers: &[Server]) -> Option<ReconnectToServer> {
    // The first connection keeps the client's choice, which tries every configured server.
    let is_reconnect = servers.iter().any(|server| server.did_connect);
    if !is_reconnect {
        return None;
    }

    let untried = servers.iter().find(|server| !server.did_connect && server.failed_attempts == 0)?;
    Some(ReconnectToServer { addr: untried.addr.clone(), delay: None })
}

/// Reloads the TLS files. Having no CA certificates is not an error, because with `nats://` the server decides whether
/// to use TLS, and they may never be needed.
async fn tls_config(config: &NatsConfig) -> std::io::Result<async_nats::rustls::ClientConfig> {
    let identity = match (&config.cert_file, &config.key_file) {
        (Some(cert), Some(key)) => Some((cert.clone(), key.clone())),
        _ => None,
    };

    let files = outbox_tls::Files { ca: config.ca_file.clone(), identity };
    tokio::task::spawn_blocking(move || files.load_optional()).await?
}
