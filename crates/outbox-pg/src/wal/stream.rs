//! Reads the replication stream, decodes it into batches for the writer, and reports progress to the server.
//!
//! Two batches alternate: the reader fills one while the writer stores the other. The reader hands over its batch as
//! soon as the writer is idle. If the batch fills up before then, reading pauses.
//!
//! A stream position passes through these stages:
//! 1. Decoded: the events up to it are in a batch.
//! 2. Submitted: that batch has been handed to the writer.
//! 3. Stored: the writer has committed the events and the position, and has returned a `Checkpoint`.
//! 4. Acknowledged: the reader has reported it to the server as flushed, so the replication slot advances and older
//!    WAL can be removed. [`PendingAck`] decides when that is safe.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::batch::Batch;
use super::config::CaptureConfig;
use super::decoder::{ColumnsRequired, Decoder};
use super::error::{CALL_TIMEOUT, CaptureError, CaptureErrorKind, Result, with_timeout};
use super::position::{Checkpoint, Lsn, Position};
use super::protocol::connection::{Connection, StatusUpdate};
use super::protocol::pgoutput::{self, Record};
use super::writer::{Receipt, Submission};

/// The stream is abandoned after this long without a response to pings, which are status updates that ask for a reply.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

// The limits of `Reader::should_delay_read`.
const BUSY_EVENTS: usize = 16;
const SMALL_READ_BYTES: usize = 4096;
const READ_DELAY: Duration = Duration::from_millis(1);

/// The half of a stream that talks to the WAL sender, the server process that streams the WAL.
pub(super) struct Reader<'a> {
    connection: Connection,
    config: &'a CaptureConfig,
    decoder: Decoder<'a>,
    /// The batch that receives decoded events.
    filling: Batch,
    /// The empty batch to fill next, or `None` while the writer is storing it.
    spare: Option<Batch>,
    /// The latest position handed to the writer.
    submitted: Position,
    pending_ack: PendingAck,
    /// A decoding error that retrying would not fix. Reading stops, and the error is returned once the events before
    /// it are stored.
    deferred_error: Option<CaptureError>,
    /// When to submit the position even if no event has arrived.
    next_idle_submission: Instant,
    /// When the next periodic status update is due.
    next_ping: Instant,
    /// Whether the server has asked for a status update since the last one.
    is_status_requested: bool,
    /// When the server last sent data, or reading was last paused for backpressure.
    last_heard: Instant,
    /// The size of the latest read from the socket.
    last_read_bytes: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader for a connection that is already streaming from `start`.
    pub(super) fn new(
        connection: Connection,
        config: &'a CaptureConfig,
        start: Checkpoint,
        columns_required: ColumnsRequired,
    ) -> Self {
        Self {
            connection,
            config,
            decoder: Decoder::new(config, start.position, columns_required),
            filling: Batch::default(),
            spare: Some(Batch::default()),
            submitted: start.position,
            pending_ack: PendingAck { checkpoint: Some(start) },
            deferred_error: None,
            next_idle_submission: Instant::now() + config.idle_checkpoint,
            next_ping: Instant::now(),
            is_status_requested: false,
            last_heard: Instant::now(),
            last_read_bytes: 0,
        }
    }

    /// Streams until an error occurs. Ending or dropping the future releases the replication slot.
    pub(super) async fn run(
        mut self,
        submissions: &mpsc::Sender<Submission>,
        mut receipts: mpsc::Receiver<Receipt>,
    ) -> Result<Infallible> {
        loop {
            self.decode_buffered()?;
            self.send_status_if_needed().await?;

            if let Some(submission) = self.take_submission() {
                submissions.send(submission).await.map_err(|_| CaptureError::unavailable("the writer stopped"))?;
                continue;
            }

            // With nothing left to submit and the writer idle, every event before the error is stored.
            if self.is_writer_idle()
                && let Some(error) = self.deferred_error.take()
            {
                return Err(error);
            }

            self.wait(&mut receipts).await?;
        }
    }

    /// Waits for the writer, for input or for the next timer. Fails if the server has been silent for too long.
    async fn wait(&mut self, receipts: &mut mpsc::Receiver<Receipt>) -> Result<()> {
        // Wake for an idle submission only if one is possible. Otherwise its expired timer would end every wait at
        // once.
        let wake = if self.can_submit() { self.next_ping.min(self.next_idle_submission) } else { self.next_ping };

        let can_read = self.can_read();
        let should_delay_read = self.should_delay_read();
        let read = async {
            if should_delay_read {
                sleep(READ_DELAY).await;
            }
            self.connection.read_socket().await
        };

        tokio::select! {
            // Look for the writer's receipt first, so that a steady flow of input cannot keep the writer waiting.
            biased;
            Some(receipt) = receipts.recv() => {
                self.spare = Some(receipt.batch);
                self.pending_ack.record_stored(receipt.checkpoint);
            }
            bytes = read, if can_read => {
                self.last_read_bytes = bytes?;
                self.last_heard = Instant::now();
            }
            () = sleep_until(wake) => {}
        }

        // While reading is paused, the reader cannot hear the server, so that time does not count as silence.
        if !can_read {
            self.last_heard = Instant::now();
        } else if self.last_heard.elapsed() > SILENCE_LIMIT {
            return Err(CaptureError::unavailable(format!("the replication stream was silent for {SILENCE_LIMIT:?}")));
        }
        Ok(())
    }

    fn can_read(&self) -> bool {
        self.deferred_error.is_none() && !self.filling.is_full(self.config)
    }

    /// Whether to wait for [`READ_DELAY`] before the next read, to let more input accumulate. The server sends each
    /// record separately, which under load would wake the relay once per record.
    fn should_delay_read(&self) -> bool {
        self.filling.len() >= BUSY_EVENTS && self.last_read_bytes < SMALL_READ_BYTES
    }

    fn is_writer_idle(&self) -> bool {
        self.spare.is_some()
    }

    fn has_new_position(&self) -> bool {
        self.decoder.position() > self.submitted
    }

    fn can_submit(&self) -> bool {
        self.is_writer_idle() && self.has_new_position()
    }

    /// Decodes buffered input until the batch is full. Fails only if the connection is lost. Any other error is kept in
    /// `deferred_error`.
    fn decode_buffered(&mut self) -> Result<()> {
        while self.can_read() {
            match self.decode_next() {
                Ok(Decoded::Record) => {}
                Ok(Decoded::NeedsMoreInput) => break,
                // After a lost connection, the next stream delivers the unstored events again.
                Err(error) if error.kind() == CaptureErrorKind::Unavailable => return Err(error),
                Err(error) => self.deferred_error = Some(error),
            }
        }
        Ok(())
    }

    fn decode_next(&mut self) -> Result<Decoded> {
        let prefix = self.config.message_prefix.as_deref();
        let Some(data) = self.connection.next_stream_message(prefix)? else { return Ok(Decoded::NeedsMoreInput) };

        let record = pgoutput::parse(&data, prefix)?;
        if matches!(record, Record::Keepalive { reply_requested: true, .. }) {
            self.is_status_requested = true;
        }

        self.decoder.apply(record, &mut self.filling)?;
        Ok(Decoded::Record)
    }

    /// Swaps the two batches and returns the filled one, if it should be handed to the writer now.
    ///
    /// An empty batch only stores the position. It is submitted once per `idle_checkpoint`, or before a deferred error
    /// ends the stream. Without that limit the writes would never stop, because each one produces WAL that moves the
    /// position again.
    fn take_submission(&mut self) -> Option<Submission> {
        let now = Instant::now();
        let is_due = !self.filling.is_empty() || self.deferred_error.is_some() || now >= self.next_idle_submission;
        if !is_due || !self.has_new_position() {
            return None;
        }

        // There is no spare batch while the writer is busy.
        let spare = self.spare.take()?;
        let batch = std::mem::replace(&mut self.filling, spare);

        self.submitted = self.decoder.position();
        self.next_idle_submission = now + self.config.idle_checkpoint;
        Some(Submission { batch, end: self.submitted })
    }

    /// Sends a status update if one is due, if the server requested one, or if a position can be acknowledged. Updates
    /// continue while reading is paused for backpressure, or the server would time out the connection and free the
    /// slot.
    async fn send_status_if_needed(&mut self) -> Result<()> {
        let now = Instant::now();
        let received = self.decoder.position().lsn;
        let flushed = self.pending_ack.take_if_safe(received);

        let is_due = now >= self.next_ping;
        if is_due {
            // Each side gives up if the other is silent for too long, so ping three times within the shorter limit. The
            // connection was opened with the `lease` as the server's limit, `wal_sender_timeout`.
            let server_silence_limit = self.config.lease;
            self.next_ping = now + server_silence_limit.min(SILENCE_LIMIT) / 3;
        }

        if is_due || self.is_status_requested || flushed.is_some() {
            self.is_status_requested = false;

            // A ping asks for a reply, which the reader could not receive while reading is paused.
            let update = StatusUpdate { received, flushed, ping: is_due && self.can_read() };
            with_timeout(CALL_TIMEOUT, self.connection.send_status(update)).await?;
        }
        Ok(())
    }
}

/// What [`Reader::decode_next`] found in the buffered input.
enum Decoded {
    Record,
    NeedsMoreInput,
}

/// Holds back a stored position until it is safe to acknowledge it to the server, which then advances the slot.
///
/// If the slot advanced at once, a standby could receive the advanced slot but not the commit that inserted the events,
/// and a failover would lose them. A position is therefore acknowledged only once the stream has passed that commit.
/// With `synchronized_standby_slots`, the server streams only WAL that the standbys have received, so by then they have
/// the events.
struct PendingAck {
    checkpoint: Option<Checkpoint>,
}

impl PendingAck {
    /// Records a stored position, unless an earlier one still awaits its acknowledgement.
    ///
    /// If each new position replaced the pending one, the stream would never catch up with the latest commit under
    /// load, and the slot would never advance. Ignoring one is harmless: a later checkpoint covers it, and one follows
    /// even if no events do.
    fn record_stored(&mut self, checkpoint: Checkpoint) {
        if self.checkpoint.is_none() {
            self.checkpoint = Some(checkpoint);
        }
    }

    /// Removes and returns the position to acknowledge, if the stream at `received` has passed the commit that stored
    /// it.
    fn take_if_safe(&mut self, received: Lsn) -> Option<Lsn> {
        let checkpoint = self.checkpoint.take_if(|checkpoint| received >= checkpoint.commit_lsn_bound)?;
        Some(checkpoint.position.lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_position_is_acknowledged_to_the_server_only_after_the_commit_that_stored_it_is_streamed_back() {
        let mut pending = PendingAck { checkpoint: None };
        pending.record_stored(Checkpoint { position: Position::at(Lsn(10)), commit_lsn_bound: Lsn(20) });
        pending.record_stored(Checkpoint { position: Position::at(Lsn(15)), commit_lsn_bound: Lsn(30) });
        assert_eq!([19, 20, 21].map(|received| pending.take_if_safe(Lsn(received))), [None, Some(Lsn(10)), None]);
    }
}
