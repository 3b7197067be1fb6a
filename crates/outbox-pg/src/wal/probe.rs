//! Finds out whether the server can send the transaction at the stored position. Acknowledges nothing.

use std::time::Duration;

use tokio::time::sleep;

use super::error::{CALL_TIMEOUT, CaptureError, CaptureErrorKind, Result, within};
use super::position::Lsn;
use super::protocol::pgoutput::{self, Record};
use super::source::Source;

/// A halted relay holds the slot briefly with each attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the server's error for the transaction that commits at `position`, or `None` if there is no such error.
///
/// `end` is the end of the WAL. The connection cannot run further commands.
pub(super) async fn undecodable(
    source: &mut Source,
    slot: &str,
    position: Lsn,
    end: Lsn,
) -> Result<Option<CaptureError>> {
    let acquired = tokio::time::timeout(CALL_TIMEOUT, async {
        while !source.start(slot, position).await? {
            sleep(RETRY_INTERVAL).await;
        }
        Ok::<(), CaptureError>(())
    });
    Box::pin(acquired)
        .await
        .map_err(|_| CaptureError::refused("a relay is reading the slot; nothing was skipped"))??;
    let mut has_begun = false;
    loop {
        let data = match source.connection.buffered_data(None) {
            Ok(Some(data)) => data,
            Ok(None) => {
                source.connection.fill().await?;
                continue;
            }
            Err(error) if has_begun && is_decoding_error(&error) => return Ok(Some(error)),
            Err(error) => return Err(error),
        };
        match pgoutput::parse(&data, None)? {
            Record::Begin { commit_lsn, .. } if commit_lsn == position => has_begun = true,
            Record::Begin { .. } | Record::Commit { .. } => return Ok(None),
            Record::Keepalive { lsn, .. } if !has_begun && lsn >= end => return Ok(None),
            Record::Keepalive { reply_requested: true, .. } => {
                within(CALL_TIMEOUT, source.connection.send_status(position, None, false)).await?;
            }
            _ => {}
        }
    }
}

/// Whether an error of the stream came from the server and will recur.
pub(super) fn is_decoding_error(error: &CaptureError) -> bool {
    error.kind() == CaptureErrorKind::Refused && error.sqlstate().is_some()
}
