//! Writes the `stdout` publisher's lines on a blocking thread, and tells the async caller how far it has come.
//!
//! The caller can stop waiting at any time, and must then know the fate of each line. It learns which lines may have
//! begun to reach the output, and which have been flushed. Each write has only whole lines.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

use outbox_core::{ErrorKind, PublishError};
use parking_lot::Mutex;

use super::lines::Lines;

/// A writer, and whether its last line is complete.
pub(super) struct Output {
    writer: Box<dyn Write + Send>,
    /// Whole lines are combined into writes of at most this size. Zero, which writes each line separately, unless the
    /// writer is known to be unbuffered.
    chunk_bytes: usize,
    /// The last line may be incomplete, so the next write must start with a line break.
    pub(super) has_partial_line: bool,
    /// A read handle to the output, if the output is a file.
    pub(super) read_handle: Option<Box<dyn ReadHandle>>,
}

impl Output {
    pub(super) fn new(writer: Box<dyn Write + Send>, chunk_bytes: usize) -> Self {
        Self { writer, chunk_bytes, has_partial_line: false, read_handle: None }
    }

    /// Writes and flushes the lines, until a write fails or the caller stops waiting.
    pub(super) fn write_lines(&mut self, lines: &Lines, progress: &SharedProgress) -> Result<(), PublishError> {
        // Check on every call, because another relay that shares the file may have crashed in the middle of a line.
        if let Some(file) = &mut self.read_handle
            && let Ok(has_partial_line) = ends_with_partial_line(file)
        {
            self.has_partial_line = has_partial_line;
        }

        let mut first_line = 0;
        while first_line < lines.count() {
            // A chunk has as many whole lines as fit, and at least one. It ends before `end_line`.
            let start_byte = lines.start_of(first_line);
            let end_line = lines.ending_by(start_byte + self.chunk_bytes).max(first_line + 1);
            let chunk = lines.text(first_line, end_line);

            if !progress.try_begin(end_line) {
                return Ok(());
            }

            if let Err(WriteError { written, error }) = self.write_chunk(chunk) {
                // The whole chunk was announced as begun. Correct that to the lines that the write has reached.
                let reached_byte = start_byte + written;
                let begun = lines.starting_before(reached_byte);

                // If all bytes were written, it was the flush that failed, so no line of this chunk counts as flushed.
                let flushed = if written == chunk.len() { first_line } else { lines.ending_by(reached_byte) };
                progress.set(Progress { lines_begun: begun, lines_flushed: flushed });

                return Err(PublishError::new(ErrorKind::Unavailable, "the output can't be written").with_source(error));
            }

            progress.set(Progress { lines_begun: end_line, lines_flushed: end_line });
            first_line = end_line;
        }
        Ok(())
    }

    /// Writes and flushes whole lines.
    fn write_chunk(&mut self, chunk: &[u8]) -> Result<(), WriteError> {
        if self.has_partial_line {
            self.write_all(b"\n").map_err(|failure| WriteError { written: 0, error: failure.error })?;
            self.has_partial_line = false;
        }

        if let Err(failure) = self.write_all(chunk) {
            self.has_partial_line = failure.written > 0 && chunk[failure.written - 1] != b'\n';
            return Err(failure);
        }

        self.writer.flush().map_err(|error| WriteError { written: chunk.len(), error })
    }

    /// Like [`Write::write_all`], but an error says how many bytes were written.
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), WriteError> {
        let mut written = 0;
        while written < bytes.len() {
            match self.writer.write(&bytes[written..]) {
                Ok(0) => return Err(WriteError { written, error: io::ErrorKind::WriteZero.into() }),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(WriteError { written, error }),
            }
        }
        Ok(())
    }
}

struct WriteError {
    /// The number of bytes that were written before the error.
    written: usize,
    error: io::Error,
}

/// A read handle to a file that other processes may be writing.
pub(super) trait ReadHandle: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadHandle for T {}

/// Whether a file ends in the middle of a line.
fn ends_with_partial_line(file: &mut Box<dyn ReadHandle>) -> io::Result<bool> {
    if file.seek(SeekFrom::End(0))? == 0 {
        return Ok(false);
    }

    file.seek(SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    Ok(last != *b"\n")
}

/// The writer thread's progress. Invariant: `lines_flushed <= lines_begun`.
#[derive(Default, Clone, Copy)]
pub(super) struct Progress {
    pub(super) lines_begun: usize,
    pub(super) lines_flushed: usize,
}

/// The [`Progress`] of one call, shared between the caller and the writer thread.
#[derive(Default, Clone)]
pub(super) struct SharedProgress(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    progress: Progress,
    /// The caller has stopped waiting, so no further line may start.
    is_stopped: bool,
}

impl SharedProgress {
    /// Lets no further line start, and returns the progress so far.
    pub(super) fn stop_and_snapshot(&self) -> Progress {
        let mut state = self.0.lock();
        state.is_stopped = true;
        state.progress
    }

    /// Records that the lines before `end` have begun. Returns `false` instead if the caller has stopped waiting.
    fn try_begin(&self, end: usize) -> bool {
        // Check and update under one lock, so that the caller either sees these lines as started or they never start.
        let mut state = self.0.lock();
        if state.is_stopped {
            return false;
        }

        state.progress.lines_begun = end;
        true
    }

    fn set(&self, progress: Progress) {
        self.0.lock().progress = progress;
    }
}
