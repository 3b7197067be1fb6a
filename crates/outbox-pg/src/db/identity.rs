//! Finds out which server is at the other end of a connection, or behind the hosts of a connection string.

use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::{Connection as _, Executor as _, FromRow, PgConnection};
use tokio::time::timeout;

use crate::db::connect::Connector;

/// The timeout for identifying the server behind a connection string, which opens up to two connections.
pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// When a server started, in microseconds since the Unix epoch. A restart or a failover changes it.
pub(crate) type StartTime = i64;

/// Identifies a database during one run of its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, FromRow)]
pub(crate) struct ServerId {
    pub(super) started: StartTime,
    /// The database's OID.
    pub(super) database: i64,
}

/// The server at the other end of a connection.
#[derive(Debug, Clone, Copy, FromRow)]
pub(crate) struct Peer {
    #[sqlx(flatten)]
    pub(crate) id: ServerId,
    /// The server is in recovery.
    pub(crate) is_replica: bool,
    /// The session cannot write. That is so on every replica, and on a primary with `default_transaction_read_only`.
    is_read_only: bool,
}

/// Asks the server which one it is.
pub(crate) async fn identify(connection: &mut PgConnection) -> Result<Peer, sqlx::Error> {
    let row = connection.fetch_one(sqlx::raw_sql(include_str!("sql/identify.sql"))).await?;
    Peer::from_row(&row)
}

/// Returns the primary to which new connections lead now, or `None` if the server is unreachable or a replica.
///
/// Connecting makes a large future. The boxes keep it out of the callers' futures.
pub(super) fn identify_primary(connector: &Connector) -> BoxFuture<'_, Option<ServerId>> {
    Box::pin(async {
        match timeout(IDENTIFY_TIMEOUT, Box::pin(identify_preferred_host(connector))).await {
            Ok(Some(peer)) if !peer.is_replica => Some(peer.id),
            _ => None,
        }
    })
}

/// Identifies the host that worked last, and tries the others only if that one is read-only.
///
/// If this also tried them after a failure, one refused connection could move the relay to a former primary that has
/// come back.
async fn identify_preferred_host(connector: &Connector) -> Option<Peer> {
    let connection = connector.connect_to_preferred().await?;
    let peer = identify_and_close(connection).await?;

    if peer.is_read_only { identify_any_host(connector).await } else { Some(peer) }
}

/// Identifies the host that an ordinary new connection reaches. Of several, that is the first that responds and accepts
/// writes. Returns `None` if connecting fails.
pub(super) async fn identify_any_host(connector: &Connector) -> Option<Peer> {
    let connection = connector.connect().await.ok()?;
    identify_and_close(connection).await
}

async fn identify_and_close(mut connection: PgConnection) -> Option<Peer> {
    let peer = identify(&mut connection).await.ok();
    // If the Terminate message is not delivered, the server still detects the closed socket.
    let _ = connection.close().await;
    peer
}
