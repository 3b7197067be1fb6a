//! The source of the replication stream: a replication connection, and the slot commands that run on it.
//!
//! The server serves such a connection with a WAL sender process. [`ReplicationSession::open`] also asks
//! that process who it is, so that callers can check that their ordinary connection leads to the same server.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use sqlx::Connection as _;

use super::error::{CALL_TIMEOUT, CaptureError, Result, with_timeout};
use super::position::Lsn;
use super::protocol::connection::Connection;
use crate::db::connect::Connector;
use crate::db::schema::SchemaName;

const LOCK_NOT_AVAILABLE: &str = "55P03";
const OBJECT_IN_USE: &str = "55006";

/// A replication connection, with the identity of the WAL sender that serves it.
pub(super) struct ReplicationSession {
    pub(super) connection: Connection,
    pub(super) wal_sender: WalSender,
}

impl ReplicationSession {
    /// Connects. The server ends a stream whose client is silent for `lease`.
    pub(super) async fn open(connector: &Connector, lease: Duration) -> Result<Self> {
        with_timeout(CALL_TIMEOUT, async {
            // Select the host with an ordinary sqlx connection first, so that failover rules and login errors match
            // those of all other connections.
            let (probe, options) = connector.select_host().await.map_err(|error| {
                let message = error.to_string().replace("database.url", "wal.url");
                outbox_core::StoreError::new(error.kind(), format!("replication connection: {message}"))
            })?;
            probe.close().await?;

            let mut connection = Connection::open(&options, lease).await?;
            connection.execute(include_str!("sql/no_transaction_timeout.sql")).await?;

            let [system_identifier] = connection.query_row("IDENTIFY_SYSTEM").await?;
            let [json] = connection.query_row(include_str!("sql/sender.sql")).await?;
            let wal_sender = serde_json::from_str(&json).map_err(|error| CaptureError::protocol(&error.to_string()))?;
            Ok(Self { connection, wal_sender: WalSender { system_identifier, ..wal_sender } })
        })
        .await
    }

    /// Takes an advisory lock that keeps other processes from changing this outbox's slot until the connection closes.
    pub(super) async fn lock_out_slot_changes(&mut self, schema: &SchemaName) -> Result<()> {
        let sql = include_str!("sql/lock.sql").replace("{name}", &escape_literal(schema.as_str()));
        with_timeout(CALL_TIMEOUT, self.connection.execute(&sql)).await.map_err(|error| match error.sqlstate() {
            Some(LOCK_NOT_AVAILABLE) => CaptureError::unavailable("another process is changing the replication slot"),
            _ => error,
        })
    }

    /// Creates a slot and returns the WAL position at which it starts. Waits for all open write transactions on the
    /// server.
    pub(super) async fn create_slot(&mut self, slot: &str, snapshot: SlotSnapshot) -> Result<Lsn> {
        if snapshot == SlotSnapshot::KeepForBackfill {
            self.connection.execute("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ").await?;
        }

        // PostgreSQL 17 added `FAILOVER`, which lets standbys keep a copy of the slot.
        let options = match (self.wal_sender.major_version, snapshot) {
            (17.., SlotSnapshot::KeepForBackfill) => "(SNAPSHOT 'use', FAILOVER)",
            (17.., SlotSnapshot::Discard) => "(SNAPSHOT 'nothing', FAILOVER)",
            (_, SlotSnapshot::KeepForBackfill) => "USE_SNAPSHOT",
            (_, SlotSnapshot::Discard) => "NOEXPORT_SNAPSHOT",
        };

        let command = format!("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput {options}", escape_identifier(slot));
        let [_name, start] = self.connection.query_row(&command).await?;
        start.parse()
    }

    /// Drops a slot, waiting for its holder to release it.
    pub(super) async fn drop_slot(&mut self, slot: &str) -> Result<()> {
        self.connection.execute(&format!("DROP_REPLICATION_SLOT {} WAIT", escape_identifier(slot))).await
    }

    /// Acquires the slot and starts streaming, unless another process holds the slot.
    pub(super) async fn start_streaming(&mut self, slot: &str, from: Lsn) -> Result<StartOutcome> {
        // Request logical messages even if none are captured. A stored position counts the inserts and messages within
        // a transaction, and that count must not depend on the configuration.
        let slot = escape_identifier(slot);
        let publication = escape_literal(&slot); // it has the same name as the slot
        let options = format!("proto_version '1', publication_names {publication}, messages 'true'");
        let command = format!("START_REPLICATION SLOT {slot} LOGICAL {from} ({options})");

        match with_timeout(CALL_TIMEOUT, self.connection.start_stream(&command)).await {
            Ok(()) => Ok(StartOutcome::Streaming),
            Err(error) if error.sqlstate() == Some(OBJECT_IN_USE) => {
                // Read the rest of the error response, so that the connection is ready for another attempt.
                with_timeout(CALL_TIMEOUT, self.connection.next_row()).await?;
                Ok(StartOutcome::SlotInUse)
            }
            Err(error) => Err(error),
        }
    }
}

/// The result of an attempt to acquire the slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartOutcome {
    Streaming,
    /// Another process holds the slot. The connection can be used for another attempt.
    SlotInUse,
}

/// Identifies a WAL sender and its server.
#[derive(Debug, Deserialize)]
pub(super) struct WalSender {
    pub(super) pid: i32,
    /// The postmaster's start time in microseconds. Unlike the system identifier, it distinguishes a server from its
    /// replicas and restored copies.
    pub(super) server_started: i64,
    pub(super) database: String,
    pub(super) application_name: String,
    pub(super) major_version: u32,
    /// When the connection was opened, in microseconds since 2000-01-01 UTC.
    pub(super) connected_at: i64,
    /// Identifies the cluster. It comes from `IDENTIFY_SYSTEM`, whereas the other fields come from `sender.sql`.
    #[serde(skip)]
    pub(super) system_identifier: String,
}

/// What to do with the snapshot of a new slot, which sees exactly the commits before the slot's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotSnapshot {
    /// Leaves a transaction open that reads from it.
    KeepForBackfill,
    Discard,
}
