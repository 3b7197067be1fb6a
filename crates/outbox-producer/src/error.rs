//! The producer's error type.

use std::fmt;

use outbox_core::InvalidEvent;

/// An error from a [`Producer`](crate::Producer). `E` is the driver's error.
///
/// Neither `Debug` nor `Display` includes the payload, but the driver's error, which is the source, can.
#[derive(thiserror::Error)]
pub enum EnqueueError<E> {
    /// An event failed validation. No SQL was sent, and the transaction remains usable.
    #[error("event {index} is invalid")]
    Invalid {
        /// The zero-based index of the event in the input.
        index: usize,
        /// The validation failure.
        source: InvalidEvent,
    },
    /// The due time is out of range. No SQL was sent, and the transaction remains usable.
    #[error("an event cannot be scheduled more than 3,000 years ahead")]
    TooLate,
    /// The statement failed. Roll back the transaction.
    #[error("failed to write to the outbox: {message}")]
    Database {
        /// The server's or driver's message.
        message: String,
        /// The driver's error.
        source: E,
    },
}

impl<E> fmt::Debug for EnqueueError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid { index, source } => {
                f.debug_struct("Invalid").field("index", index).field("source", source).finish()
            }
            Self::TooLate => f.write_str("TooLate"),
            Self::Database { message, .. } => {
                f.debug_struct("Database").field("message", message).finish_non_exhaustive()
            }
        }
    }
}
