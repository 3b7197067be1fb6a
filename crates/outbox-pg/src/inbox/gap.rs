//! Messages that a subscription has passed without a consumer storing them.

use std::fmt;
use std::time::SystemTime;

use outbox_core::Position;

/// Starts the name in the gap of a subscription that the consumer has left.
pub(super) const FORMER_PREFIX: &str = "former ";

/// The lost range of one partition, or the unread rest of a former subscription.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    pub subscription: String,
    /// Empty if the subscription has only one sequence of messages.
    pub partition: String,
    pub from: Position,
    /// The position after the range. If it equals `from`, the range is the rest of a former log.
    pub until: Position,
    /// `false` if the range may have held no unread message for this subscription.
    pub is_certain: bool,
    pub found_at: SystemTime,
}

impl Gap {
    /// Returns the range as an operator would look it up at the broker.
    #[must_use]
    pub fn range(&self) -> String {
        if self.from == self.until {
            return format!("from {} on, when the stream or topic was recreated or truncated", self.from);
        }

        // The position before a timed one is not known.
        if self.from.sequence().is_some() {
            return format!("from {} until before {}", self.from, self.until);
        }

        let last = self.until.number().saturating_sub(1);
        if self.from.number() == last { format!("at {last}") } else { format!("{} to {last}", self.from) }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.subscription.starts_with(FORMER_PREFIX) {
            return write!(f, "unread messages may remain in the consumer's {}", self.subscription);
        }

        let what = if self.is_certain { "the broker deleted unread" } else { "the consumer may have missed" };
        write!(f, "{what} messages {}", self.range())?;
        if !self.partition.is_empty() {
            write!(f, " in partition {}", self.partition)?;
        }
        write!(f, " ({})", self.subscription)
    }
}
