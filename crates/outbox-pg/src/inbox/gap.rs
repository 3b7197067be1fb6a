//! Messages that a subscription has passed without a consumer storing them.

use std::fmt;
use std::time::SystemTime;

use outbox_core::Position;

/// The lost range of one partition.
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
        let last = self.until.number().saturating_sub(1);
        match self.from.sequence() {
            _ if self.from == self.until => {
                format!("from {} on, when the stream or topic was recreated or truncated", self.from)
            }
            Some(_) => format!("from {} until before {}", self.from, self.until),
            None if self.from.number() == last => format!("at {last}"),
            None => format!("{} to {last}", self.from),
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.is_certain { "the broker deleted unread" } else { "the consumer may have missed" };
        write!(f, "{what} messages {}", self.range())?;
        if !self.partition.is_empty() {
            write!(f, " in partition {}", self.partition)?;
        }
        write!(f, " ({})", self.subscription)
    }
}
