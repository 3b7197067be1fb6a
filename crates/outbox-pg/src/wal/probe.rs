//! Streams from the stored position without copying anything, to find out why capture halts there.
//!
//! Neither probe acknowledges a position, so the replication slot does not advance:
//! - [`find_send_error`] confirms for `wal skip` that the server fails to send a transaction.
//! - [`predict_halt`] finds for `wal status` any error at which capture would halt, such as a row that does not fit its
//!   mapping.

use std::time::Duration;

use tokio::time::sleep;

use super::batch::Batch;
use super::config::CaptureConfig;
use super::decoder::{ColumnsRequired, Decoder};
use super::error::{CALL_TIMEOUT, CaptureError, CaptureErrorKind, Result, with_timeout};
use super::position::{Lsn, Position};
use super::protocol::connection::StatusUpdate;
use super::protocol::pgoutput::{self, Record};
use super::replication::{ReplicationSession, StartOutcome};

/// The delay between attempts to acquire the slot, which a halted relay holds briefly each time it retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long [`predict_halt`] may hold the slot. A relay that starts meanwhile has to wait for it.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(2);

/// Streams the transaction that commits at `position`. Returns the error if the server fails to send it, and `None` if
/// it succeeds or no transaction commits there.
///
/// `end` is the current end of the WAL. Afterwards, the connection cannot run further commands.
pub(super) async fn find_send_error(
    replication: &mut ReplicationSession,
    slot: &str,
    position: Lsn,
    end: Lsn,
) -> Result<Option<CaptureError>> {
    match tokio::time::timeout(CALL_TIMEOUT, Box::pin(acquire(replication, slot, position))).await {
        Ok(acquired) => acquired?,
        Err(_) => return Err(CaptureError::refused("a relay is reading the slot; nothing was skipped")),
    }

    // Only an error between the `Begin` and the `Commit` of the wanted transaction counts.
    let mut has_begun = false;
    loop {
        let data = match replication.connection.next_stream_message(None) {
            Ok(Some(data)) => data,
            Ok(None) => {
                replication.connection.read_socket().await?;
                continue;
            }
            Err(error) if has_begun && is_decoding_error(&error) => return Ok(Some(error)),
            Err(error) => return Err(error),
        };

        match pgoutput::parse(&data, None)? {
            Record::Begin { commit_lsn, .. } if commit_lsn == position => has_begun = true,
            // Either the first transaction is another one, or the wanted one has arrived in full.
            Record::Begin { .. } | Record::Commit { .. } => return Ok(None),
            // The stream has reached the end of the WAL without any transaction.
            Record::Keepalive { lsn, .. } if !has_begun && lsn >= end => return Ok(None),
            // The server disconnects a client that does not answer.
            Record::Keepalive { reply_requested: true, .. } => {
                let update = StatusUpdate { received: position, flushed: None, ping: false };
                with_timeout(CALL_TIMEOUT, replication.connection.send_status(update)).await?;
            }
            _ => {}
        }
    }
}

/// Starts streaming at `position` as soon as the slot is free.
async fn acquire(replication: &mut ReplicationSession, slot: &str, position: Lsn) -> Result<()> {
    loop {
        match replication.start_streaming(slot, position).await? {
            StartOutcome::Streaming => return Ok(()),
            StartOutcome::SlotInUse => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Whether the server reported this stream error and will report it again on every retry. Only the server's errors have
/// an SQLSTATE, and temporary ones have the kind `Unavailable`.
pub(super) fn is_decoding_error(error: &CaptureError) -> bool {
    error.kind() == CaptureErrorKind::Refused && error.sqlstate().is_some()
}

/// Decodes the changes from `start` up to `end` as capture would, and discards them. Returns the error at which capture
/// would halt, or `None` if there is none within [`DRY_RUN_TIMEOUT`] or a relay is reading the slot.
pub(super) async fn predict_halt(
    mut replication: ReplicationSession,
    config: &CaptureConfig,
    start: Position,
    end: Lsn,
) -> Option<CaptureError> {
    match with_timeout(DRY_RUN_TIMEOUT, dry_run(&mut replication, config, start, end)).await {
        Err(error) if error.kind() == CaptureErrorKind::Refused => Some(error),
        _ => None,
    }
}

async fn dry_run(
    replication: &mut ReplicationSession,
    config: &CaptureConfig,
    start: Position,
    end: Lsn,
) -> Result<()> {
    let outcome = replication.start_streaming(&config.slot, start.lsn).await?;
    if outcome == StartOutcome::SlotInUse {
        return Ok(());
    }

    let prefix = config.message_prefix.as_deref();
    let mut decoder = Decoder::new(config, start, ColumnsRequired::From(end));
    let mut batch = Batch::default();
    while decoder.position().lsn < end {
        match replication.connection.next_stream_message(prefix)? {
            Some(data) => decoder.apply(pgoutput::parse(&data, prefix)?, &mut batch)?,
            None => {
                replication.connection.read_socket().await?;
            }
        }
        batch.clear();
    }
    Ok(())
}
