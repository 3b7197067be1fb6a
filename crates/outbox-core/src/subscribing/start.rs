//! Tells a subscriber whether and where to create a subscription that does not exist at the broker.
//!
//! A subscription that is deleted and created again would skip unread messages if it started at the end. At the
//! beginning, it would repeat messages that the inbox has forgotten. The consumer prevents both with the positions up
//! to which it has stored each partition.

use crate::subscribing::position::{Log, Position};

const NOT_CHECKED_YET: &str = "the subscription is missing, and is created once its stored position has been checked";

/// What a subscriber does if its subscription is missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Start {
    /// It creates the subscription as configured.
    #[default]
    Configured,
    /// It fails, because the caller must first compare the log with its positions.
    Deferred,
    /// It creates the subscription at these positions, wherever it is configured to start. Each pair is a partition's
    /// log and a position in it.
    At(Vec<(Log, Position)>),
}

impl Start {
    /// Ensures that the subscriber may create the subscription now.
    ///
    /// # Errors
    /// Fails for [`Start::Deferred`], with a message for operators.
    pub const fn permits(&self) -> Result<(), &'static str> {
        match self {
            Self::Configured | Self::At(_) => Ok(()),
            Self::Deferred => Err(NOT_CHECKED_YET),
        }
    }

    /// Whether any position lies beyond the start of its log, so that a subscription must not start at the beginning.
    #[must_use]
    pub fn is_past_beginning(&self) -> bool {
        match self {
            Self::At(positions) => positions.iter().any(|(log, position)| *position > log.start),
            Self::Configured | Self::Deferred => false,
        }
    }

    /// Returns the position in `partition` that overrides the configured start, or `None` if the configuration
    /// applies. `identity` is the partition's current [`Log::identity`].
    ///
    /// # Errors
    /// Fails for [`Start::Deferred`], with a message for operators.
    pub fn position(&self, partition: &str, identity: Option<&str>) -> Result<Option<Position>, &'static str> {
        match self {
            Self::Configured => Ok(None),
            Self::At(positions) => Ok(Some(listed_or_beginning(positions, partition, identity))),
            Self::Deferred => Err(NOT_CHECKED_YET),
        }
    }
}

fn listed_or_beginning(positions: &[(Log, Position)], partition: &str, identity: Option<&str>) -> Position {
    let listed = positions.iter().find(|(log, _)| log.partition == partition && log.identity.as_deref() == identity);

    // An unlisted partition was added or recreated after the positions were stored, so it is read from the beginning.
    listed.map_or(Position::BEGINNING, |(_, position)| *position)
}
