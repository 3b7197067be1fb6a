//! Opens the two connections that capture needs: a replication connection to read the WAL, and an ordinary one to write
//! to the outbox.

use std::time::Duration;

use outbox_core::ConfigError;
use sqlx::PgConnection;

use super::config::CaptureConfig;
use super::error::{CALL_TIMEOUT, CaptureError, Result, with_timeout};
use super::replication::ReplicationSession;
use crate::db::config::PgConfig;
use crate::db::connect::Connector;
use crate::db::dedicated;
use crate::db::primary::{self, ServerId};

/// Where and how to open the two connections.
#[derive(Debug)]
pub(super) struct Endpoints {
    database: Connector,
    replication: Connector,
    /// How long a relay can be silent before the server ends its stream.
    lease: Duration,
}

impl Endpoints {
    pub(super) fn new(database: &PgConfig, config: &CaptureConfig) -> Result<Self, ConfigError> {
        let replication = match &config.url {
            Some(url) => database.connector_to(url.clone()),
            None => database.listen_connector(),
        };
        let database = database.validated_connector()?;
        replication.target().map_err(|problem| ConfigError::new("url", problem))?;

        Ok(Self { database, replication, lease: config.lease })
    }

    pub(super) async fn connect_database(&self) -> Result<PgConnection> {
        Ok(dedicated::connect_lasting(&self.database).await?)
    }

    /// Completes when the database's address leads to another primary than `from`.
    pub(super) async fn moved(&self, from: ServerId) {
        primary::moved(&self.database, from).await;
    }

    /// Whether a connection from [`Self::connect_database`] bypasses any transaction pooler.
    pub(super) async fn bypasses_pooler(&self, conn: &mut PgConnection) -> Result<bool> {
        with_timeout(CALL_TIMEOUT, async { Ok(dedicated::is_direct(conn, &self.database).await?) }).await
    }

    pub(super) async fn connect_replication(&self) -> Result<ReplicationSession> {
        ReplicationSession::open(&self.replication, self.lease).await
    }

    /// Returns the user name of the ordinary connection.
    pub(super) fn database_user(&self) -> Result<String> {
        user(&self.database)
    }

    /// Returns the user name of the replication connection.
    pub(super) fn replication_user(&self) -> Result<String> {
        user(&self.replication)
    }
}

fn user(connector: &Connector) -> Result<String> {
    let target = connector.target().map_err(CaptureError::refused)?;
    Ok(target.hosts[0].get_username().to_owned())
}
