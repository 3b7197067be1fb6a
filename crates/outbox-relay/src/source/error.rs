//! The reasons for which an intake is not receiving.

use outbox_core::SubscribeError;

use super::database::DatabaseError;
use super::tracker::STALL_TIMEOUT;

const STALL_MINUTES: u64 = STALL_TIMEOUT.as_secs() / 60;

/// Why an intake is not receiving. It keeps trying, and the text is the subscription's problem meanwhile.
#[derive(Debug, thiserror::Error)]
pub(super) enum IntakeError {
    #[error(transparent)]
    Database(#[from] DatabaseError),

    #[error("broker: {0}")]
    Broker(#[from] SubscribeError),

    /// A batch was given back, because it may be from another stream or topic than the last survey saw.
    #[error("broker: the stream or topic may have changed; checking it again")]
    StreamChanged,

    /// Another consumer has the subscription or the schema, or has left events that must be handled first.
    #[error("{0}")]
    Conflict(String),

    #[error("the local queue is full ({limit} events); look for blocked or failing events")]
    QueueFull { limit: u64 },

    #[error("messages wait at the broker, but none has been received for {STALL_MINUTES} minutes")]
    Stalled,

    #[error(
        "messages wait at the broker, but none has been received from partition {partition} for {STALL_MINUTES} minutes"
    )]
    PartitionStalled { partition: String },
}
