//! The `stdout` publisher, which writes JSON lines for development and for pipes.

mod lines;
mod output;

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
// tidy: the publisher opens no file, and only wraps the descriptor of standard output
use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::unstable::STDOUT_ADDRESS;
use outbox_core::{Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use self::lines::Lines;
use self::output::{Output, Progress, SharedProgress};

/// `PIPE_BUF`: writes up to this size do not interleave with those of another process on the same pipe.
const ATOMIC_WRITE_BYTES: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };

/// The chunk size with which each line is written separately.
const LINE_BY_LINE: usize = 0;

/// Writes each event as one line of JSON.
///
/// Fields, in this order: `event_id`, `event_type`, `aggregate_type`, `aggregate_id`, `created_at` (RFC 3339, UTC,
/// six digits), `content_type`, `headers` (object of strings), and either `payload` or `payload_base64`.
///
/// `payload` is the stored JSON text, so digits, key order and duplicate keys are preserved. Surrounding whitespace is
/// trimmed, and line breaks between tokens become spaces. (JSON strings cannot contain raw line breaks.)
///
/// # Durability
/// An event is confirmed once the operating system accepts its whole line. The reader of a pipe can still lose it.
///
/// # Errors
/// | Failure | Kind |
/// |---|---|
/// | nothing was written: closed pipe, full disk, blocked reader | `Unavailable` |
/// | part of the line was written, or the flush failed | `Unconfirmed` |
/// | the payload is not a single JSON value | `Rejected` |
///
/// A partial line is terminated with a line break and later written again in full. Readers should skip lines they
/// cannot parse.
///
/// An earlier process may have left a partial line too. A pipe cannot be inspected, so [`new`](Self::new) writes a line
/// break before the first event. It does the same in a file that is not empty, unless
/// [`with_output_file`](Self::with_output_file) shows that the last line is complete.
///
/// # Order
/// Lines are written in slice order, stopping at the first failed write. After a `Rejected` event, later events of its
/// aggregate in the same call are skipped as `Unavailable`.
///
/// # Cancel safety
/// Writes run on a separate thread. If the future is dropped, the write in progress may still complete, but no later
/// one starts. The next call waits for it.
pub struct StdoutPublisher {
    out: Arc<AsyncMutex<Output>>,
    closed: AtomicBool,
    timeout: Duration,
}

impl StdoutPublisher {
    /// The default time to wait for a blocked reader. It is below the relay's default `publish_timeout` (30 s), so the
    /// publisher can still report which lines were written.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

    /// Writes to standard output, bypassing the buffer of [`std::io::stdout`], so a line counts as written only once
    /// the operating system has it.
    ///
    /// # Errors
    /// Fails if standard output is closed.
    pub fn new() -> io::Result<Self> {
        #[cfg(unix)]
        let file = {
            use std::os::fd::AsFd;
            File::from(io::stdout().as_fd().try_clone_to_owned()?)
        };
        #[cfg(windows)]
        let file = {
            use std::os::windows::io::AsHandle;
            File::from(io::stdout().as_handle().try_clone_to_owned()?)
        };

        Ok(Self::continuing(file))
    }

    /// Writes to a pipe or file that a killed process may have left in the middle of a line.
    fn continuing(file: File) -> Self {
        let is_empty_file = file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0);
        let may_have_partial_line = !is_empty_file && !file.is_terminal();

        let mut out = Output::new(Box::new(file), ATOMIC_WRITE_BYTES);
        out.has_partial_line = may_have_partial_line;
        Self::from_output(out)
    }

    /// Writes to any writer. It may block; it is flushed before anything is confirmed.
    pub fn from_writer(writer: impl Write + Send + 'static) -> Self {
        // Lines are combined only for a writer that is known to be unbuffered, as in `new`.
        Self::from_output(Output::new(Box::new(writer), LINE_BY_LINE))
    }

    fn from_output(out: Output) -> Self {
        Self { out: Arc::new(AsyncMutex::new(out)), closed: AtomicBool::new(false), timeout: Self::DEFAULT_TIMEOUT }
    }

    /// Supplies a read handle to what has been written: the output file. If that ends with a partial line, the next
    /// output starts on a new line. Call it before the first publish.
    #[must_use]
    pub fn with_output_file(mut self, output_file: impl Read + Seek + Send + 'static) -> Self {
        // The output is shared only while a write is running. If one is, it is too late, and the handle is ignored.
        if let Some(unshared_mutex) = Arc::get_mut(&mut self.out) {
            let output = unshared_mutex.get_mut();
            output.read_handle = Some(Box::new(output_file));
        }
        self
    }

    /// Sets how long one call waits for the reader. A low value pauses the route on brief stalls; a high value delays
    /// detection of a stuck reader. Default [`Self::DEFAULT_TIMEOUT`].
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Waits for the previous call's writes to end.
    async fn lock(&self) -> Result<OwnedMutexGuard<Output>, PublishError> {
        self.ensure_open()?;

        let Ok(out) = tokio::time::timeout(self.timeout, Arc::clone(&self.out).lock_owned()).await else {
            return Err(stuck(self.timeout));
        };

        // The publisher may have been closed during the wait.
        self.ensure_open()?;
        Ok(out)
    }

    fn ensure_open(&self) -> Result<(), PublishError> {
        if self.closed.load(Relaxed) {
            return Err(PublishError::new(ErrorKind::Unavailable, "the publisher is closed"));
        }
        Ok(())
    }

    /// Writes the lines on a blocking thread, and waits for it until the timeout.
    async fn write(&self, mut out: OwnedMutexGuard<Output>, lines: Lines) -> WriteResult {
        // All clones share one state. The thread reports its progress there, and learns from it when to stop.
        let progress = SharedProgress::default();
        let _stop_on_drop = StopOnDrop(progress.clone());

        let progress_of_thread = progress.clone();
        let writing = tokio::task::spawn_blocking(move || out.write_lines(&lines, &progress_of_thread));
        let error = match tokio::time::timeout(self.timeout, writing).await {
            Ok(Ok(result)) => result.err(),
            Ok(Err(_panicked)) => Some(PublishError::new(ErrorKind::Unavailable, "the writer panicked")),
            Err(_elapsed) => Some(stuck(self.timeout)),
        };

        WriteResult { progress: progress.stop_and_snapshot(), error }
    }
}

impl fmt::Debug for StdoutPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StdoutPublisher").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

#[async_trait]
impl Publisher for StdoutPublisher {
    fn describe(&self) -> String {
        "Standard output".to_owned()
    }

    fn address(&self) -> Option<String> {
        Some(STDOUT_ADDRESS.to_owned())
    }

    /// Promises only the order within a batch: no deduplication, and no limits.
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.keeping_order_in_batch()
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("stdout")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        if events.is_empty() {
            return report;
        }

        let out = match self.lock().await {
            Ok(out) => out,
            Err(error) => return PublishReport::all_failed(events.len(), &error),
        };

        // Rejected and skipped events get no line, so `event_of_line` maps each line to the index of its event.
        let mut lines = Lines::with_capacity(events.iter().map(Envelope::bytes).sum());
        let mut event_of_line = Vec::new();
        let mut rejected_aggregates = HashSet::new();
        for (index, event) in events.iter().enumerate() {
            let aggregate = (event.aggregate_type.as_str(), event.aggregate_id.as_str());
            if rejected_aggregates.contains(&aggregate) {
                report.set(index, Err(skipped_after_rejection()));
                continue;
            }

            match lines.push(event) {
                Ok(()) => event_of_line.push(index),
                Err(error) => {
                    rejected_aggregates.insert(aggregate);
                    report.set(index, Err(error));
                }
            }
        }

        let result = self.write(out, lines).await;
        for (line, index) in event_of_line.into_iter().enumerate() {
            if let Some(outcome) = result.outcome(line) {
                report.set(index, outcome);
            }
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        // This detects a blocked write. A closed pipe is detected only by the next write.
        self.lock().await.map(drop)
    }

    async fn close(&self) {
        self.closed.store(true, Relaxed);
        // Every call flushes the lines that it confirms, so only wait for the call in progress.
        let _ = tokio::time::timeout(self.timeout, self.out.lock()).await;
    }
}

/// How far one call's lines were written.
struct WriteResult {
    progress: Progress,
    /// What stopped the writing early.
    error: Option<PublishError>,
}

impl WriteResult {
    /// Returns the outcome of a line: confirmed if it was flushed, unconfirmed if its write had begun, and otherwise
    /// the error that stopped the writing.
    ///
    /// Writing stops early only with an error, so `None` should not occur. If it did, the event would have no outcome,
    /// which counts as unconfirmed.
    fn outcome(&self, line: usize) -> Option<Outcome> {
        if line < self.progress.lines_flushed {
            Some(Ok(Receipt::confirmed()))
        } else if line < self.progress.lines_begun {
            Some(Err(unconfirmed(self.error.as_ref())))
        } else {
            self.error.clone().map(Err)
        }
    }
}

/// Stops the writer thread when the publish future is dropped, so that a cancelled call starts no more lines.
struct StopOnDrop(SharedProgress);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop_and_snapshot();
    }
}

fn stuck(timeout: Duration) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the output was blocked by its reader for {timeout:?}"))
}

/// The error for later events of an aggregate whose earlier event was rejected. They must wait until the engine has
/// dead-lettered or blocked that event.
fn skipped_after_rejection() -> PublishError {
    PublishError::new(ErrorKind::Unavailable, "skipped: an earlier event of its aggregate can't be written")
}

fn unconfirmed(cause: Option<&PublishError>) -> PublishError {
    let why = match cause {
        Some(error) => format!(": {}", error.report()),
        None => String::new(),
    };
    PublishError::new(ErrorKind::Unconfirmed, format!("the write started and may have completed{why}"))
}

#[cfg(test)]
mod tests;
