//! Notices that the database's address leads to another server.
//!
//! After a switch-over the old server can keep its connections, and nothing on them shows that it was replaced. Only a
//! new connection does, so the owner of each long-lived connection opens one periodically and compares the servers. If
//! that attempt fails, it keeps the connection that it has.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::{Connection as _, Executor as _, PgConnection, Row as _};
use tokio::time::{Instant, sleep, timeout};

use crate::db::connect::Connector;

/// How often the address is checked. A relay then has time to take over its buckets within a minute of a switch-over.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The timeout for one check, which opens up to two connections.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A [`FailoverWatch`] looks for another primary when a call has run for this long, and then at this interval.
const SLOW_CALL: Duration = Duration::from_secs(2);

/// Identifies a database during one run of its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServerId {
    started: i64,
    database: i64,
}

/// The server at the other end of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) id: ServerId,
    pub(crate) is_replica: bool,
    is_read_only: bool,
}

pub(crate) async fn identify(connection: &mut PgConnection) -> Result<Peer, sqlx::Error> {
    let row = connection.fetch_one(sqlx::raw_sql(include_str!("sql/identify.sql"))).await?;
    let id = ServerId { started: row.try_get(2)?, database: row.try_get(3)? };
    Ok(Peer { id, is_replica: row.try_get(0)?, is_read_only: row.try_get(1)? })
}

/// Returns the primary to which the address leads now, or `None` if it is unreachable or a replica.
///
/// The other hosts of a list are tried only if the current one is read-only. Otherwise one refused connection could
/// move the relay to a former primary that has come back.
pub(crate) async fn locate(connector: &Connector) -> Option<ServerId> {
    let check = async {
        let mut peer = visit(connector.connect_to_preferred().await.ok()?).await?;
        if peer.is_read_only {
            peer = visit(connector.connect().await.ok()?).await?;
        }
        (!peer.is_replica).then_some(peer.id)
    };
    timeout(CHECK_TIMEOUT, Box::pin(check)).await.ok()?
}

async fn visit(mut connection: PgConnection) -> Option<Peer> {
    let peer = identify(&mut connection).await.ok();
    // If the Terminate message is not delivered, the server still detects the closed socket.
    let _ = connection.close().await;
    peer
}

/// Whether the address leads to another primary than `from`.
pub(crate) async fn has_moved(connector: &Connector, from: ServerId) -> bool {
    locate(connector).await.is_some_and(|current| current != from)
}

/// Completes when the address leads to another primary than `from`. Cancel safe.
pub(crate) async fn moved(connector: &Connector, from: ServerId) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if has_moved(connector, from).await {
            return;
        }
    }
}

/// Lets the calls on one server give up once another is the primary. A frozen server would hold them until their timeouts.
#[doc(hidden)]
#[derive(Debug)]
pub struct FailoverWatch {
    connector: Arc<Connector>,
    server: ServerId,
    /// Locked during a check, so that concurrent calls share it.
    state: tokio::sync::Mutex<Watched>,
}

#[derive(Debug)]
enum Watched {
    CheckedAt(Instant),
    Replaced,
}

impl FailoverWatch {
    pub(crate) fn new(connector: &Arc<Connector>, server: ServerId) -> Self {
        Self { connector: Arc::clone(connector), server, state: Watched::CheckedAt(Instant::now()).into() }
    }

    /// Runs a call, and gives it up once a new connection reaches another primary.
    ///
    /// # Errors
    /// Fails in that case.
    pub async fn unless_replaced<T>(&self, call: impl Future<Output = T>) -> Result<T, StoreError> {
        tokio::select! {
            biased;
            output = call => Ok(output),
            () = self.replaced() => {
                Err(StoreError::new(StoreErrorKind::Unavailable, "no response, and the database has failed over"))
            }
        }
    }

    async fn replaced(&self) {
        loop {
            sleep(SLOW_CALL).await;
            let mut state = self.state.lock().await;
            if matches!(*state, Watched::CheckedAt(at) if at.elapsed() >= SLOW_CALL) {
                // Unlike `locate`, this tries every host, because the current one may not respond.
                let check = async { visit(self.connector.connect().await.ok()?).await };
                let peer = timeout(CHECK_TIMEOUT, Box::pin(check)).await.ok().flatten();
                let is_replaced = peer.is_some_and(|peer| !peer.is_replica && peer.id != self.server);
                *state = if is_replaced { Watched::Replaced } else { Watched::CheckedAt(Instant::now()) };
            }
            if matches!(*state, Watched::Replaced) {
                return;
            }
        }
    }
}

/// Paces the checks of an owner that has no task of its own, and so checks when it is used.
#[derive(Debug)]
pub(crate) struct CheckTimer(Mutex<Instant>);

impl CheckTimer {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Instant::now()))
    }

    /// Returns `true` to one caller per [`CHECK_INTERVAL`].
    pub(crate) fn take_due(&self) -> bool {
        let mut checked = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = checked.elapsed() >= CHECK_INTERVAL;
        if is_due {
            *checked = Instant::now();
        }
        is_due
    }

    /// Like [`has_moved`], but returns `false` without connecting unless a check is due.
    pub(crate) async fn finds_moved(&self, connector: &Connector, from: ServerId) -> bool {
        self.take_due() && has_moved(connector, from).await
    }
}
