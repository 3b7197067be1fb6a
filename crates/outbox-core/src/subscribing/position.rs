//! Where a subscription stands at its broker.
//!
//! A consumer stores these positions with the events. It can then tell that its database has lost acknowledged
//! messages, or that the broker has deleted unread ones.
//!
//! Terms:
//! - A partition is one ordered sequence of messages: a Kafka partition, or a whole NATS or Redis stream.
//! - A subscriber reports a [`Coverage`] with each batch. Its [`Span`]s say which ranges of positions the batch
//!   accounts for, and its [`Deletion`]s which ranges the broker has deleted. For example, after the spans 1..5 and
//!   8..9, the consumer knows that it has not seen 5..8.
//! - Between batches, a subscriber reports its [`Progress`]. It has a [`Log`] for each partition, with the partition's
//!   bounds and the subscription's [`Cursor`] in it.

use std::collections::BTreeMap;
use std::fmt;

/// A place in a partition: a Kafka offset, a NATS stream sequence or a Redis entry ID.
///
/// The positions of one broker are either all consecutive or all [timed](Self::timed).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The message's number, or the time of a timed position.
    number: u64,
    /// Set only for a timed position, where it orders the messages with the same time.
    sequence: Option<u64>,
}

impl Position {
    /// No message lies before this position.
    pub(crate) const BEGINNING: Self = Self::new(0);

    /// Creates a position on a broker that numbers its messages consecutively.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self { number, sequence: None }
    }

    /// Creates a position that consists of a time and a sequence number within that time.
    #[must_use]
    pub const fn timed(time: u64, sequence: u64) -> Self {
        Self { number: time, sequence: Some(sequence) }
    }

    /// Returns the number, or the time of a [timed](Self::timed) position.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.number
    }

    /// Returns the sequence number of a [timed](Self::timed) position.
    #[must_use]
    pub const fn sequence(self) -> Option<u64> {
        self.sequence
    }

    const fn is_timed(self) -> bool {
        self.sequence.is_some()
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.sequence {
            Some(sequence) => write!(f, "{}-{sequence}", self.number),
            None => write!(f, "{}", self.number),
        }
    }
}

/// A range of positions in one partition. The batch holds every message of the subscription in this range.
///
/// A span may be empty, with `from` equal to `until`. It then only tells the consumer how far the subscription has
/// come: every earlier message has been acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Span {
    /// A stable name of at most 1,000 bytes. It is empty if the subscription has only one sequence of messages.
    pub partition: String,
    /// The first position. If it lies beyond the consumer's stored position, the consumer rewinds to receive what it
    /// has missed. So if in doubt, give a later one: that only causes duplicates, while an earlier one can hide a loss.
    pub from: Position,
    /// The first position after this span.
    pub until: Position,
    /// The end of the whole partition, if known, which may be far beyond this span. If the consumer's stored position
    /// lies beyond it, the consumer concludes that the partition was recreated.
    pub end: Option<Position>,
}

impl Span {
    /// Creates a span that includes `from` and excludes `until`.
    pub fn new(partition: impl Into<String>, from: Position, until: Position) -> Self {
        Self { partition: partition.into(), from, until, end: None }
    }

    /// Sets [`end`](Self::end).
    #[must_use]
    pub const fn with_end(mut self, end: Position) -> Self {
        self.end = Some(end);
        self
    }
}

/// The broker has deleted the oldest messages of a partition, possibly before they were received.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deletion {
    /// As in [`Span::partition`].
    pub partition: String,
    /// The first position that had not been received, if the subscriber knows it.
    pub from: Option<Position>,
    /// The position after the deleted messages.
    pub until: Position,
    /// `false` if the range may have held no message for the subscription, for example because of a filter.
    pub is_certain: bool,
}

impl Deletion {
    /// Reports that the broker has deleted everything before `until`. The part from [`from`](Self::from) on had not
    /// been received. Pass `false` for `is_certain` if that part may have held no message for the subscription.
    pub fn new(partition: impl Into<String>, from: Option<Position>, until: Position, is_certain: bool) -> Self {
        Self { partition: partition.into(), from, until, is_certain }
    }

    /// Returns the first deleted position that the consumer had not stored, or `None` if no loss is to be reported. The
    /// consumer has stored every message before `stored`.
    ///
    /// The result says where a loss starts. [`is_certain`](Self::is_certain) says whether to call it a loss or only a
    /// possible one, which is left to the caller.
    #[doc(hidden)]
    #[must_use]
    pub fn first_lost(&self, stored: Option<Position>) -> Option<Position> {
        let first_unread = match (self.from, stored) {
            (Some(from), Some(stored)) => {
                // Timed positions are not consecutive, so a range does not show where its messages were. Suppose that
                // some entries of 100-1..300-0 are gone, and the consumer has since stored up to 200-1, through another
                // of its subscribers. All of the deleted entries may then be among the stored ones.
                let has_read_into_range = stored > from;
                if from.is_timed() && has_read_into_range {
                    return None;
                }
                from.max(stored)
            }
            (None, Some(stored)) => {
                // At time zero, the consumer has received nothing. There is no sign that the range ever held a message.
                if stored.is_timed() && stored.number == 0 {
                    return None;
                }
                stored
            }
            (Some(from), None) => from,
            // Nothing shows that any message was unread.
            (None, None) => return None,
        };

        if first_unread < self.until { Some(first_unread) } else { None }
    }
}

/// The parts of a subscription that a batch accounts for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Coverage {
    /// The ranges that the batch covers, at most one per partition.
    pub spans: Vec<Span>,
    /// The ranges that the broker has deleted. The same one may be reported repeatedly.
    pub deletions: Vec<Deletion>,
    /// The [`Log::identity`] of each partition from which the batch was read, where the subscriber knows it.
    pub identities: BTreeMap<String, String>,
}

/// The state of a subscription between two batches. The default is for a subscriber that can report none of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of messages that no subscriber has acknowledged yet. It may be approximate.
    pub lag: Option<u64>,
    /// Whether this subscriber leaves all messages to others for now.
    pub is_standby: bool,
    /// Whether the broker keeps acknowledged messages, for [`Subscriber::rewind`](crate::Subscriber::rewind).
    pub can_rewind: bool,
    /// A message for operators, if this subscriber cannot report positions or deletions although its broker could. It
    /// gives the reason and the remedy.
    pub limitation: Option<String>,
    /// The ranges that are accounted for, as for a batch without messages.
    pub coverage: Coverage,
    /// Every partition of the subscription, including those that other subscribers read.
    pub logs: Vec<Log>,
}

/// What the broker holds of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// As in [`Span::partition`].
    pub partition: String,
    /// Changes when the stream or topic is recreated.
    pub identity: Option<String>,
    /// Where a subscription that reads from the beginning starts.
    pub start: Position,
    /// The position after the last message.
    pub end: Position,
    /// How far the subscription has read.
    pub cursor: Cursor,
}

/// The position that the broker has recorded for the subscription in a [`Log`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cursor {
    /// The subscription does not exist. As configured, it would start here.
    Missing(Position),
    /// Everything before this has been acknowledged.
    At(Position),
    /// The subscriber cannot tell.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_starts_at_the_later_of_the_two_known_positions() {
        for (from, stored, first_lost) in [
            (None, None, None),
            (None, Some(3), Some(3)),
            (Some(3), None, Some(3)),
            (Some(3), Some(5), Some(5)),
            (Some(5), Some(3), Some(5)),
            (Some(3), Some(8), None),
        ] {
            let deletion = Deletion::new("", from.map(Position::new), Position::new(8), true);
            assert_eq!(deletion.first_lost(stored.map(Position::new)), first_lost.map(Position::new));
        }
    }

    #[test]
    fn timed_deletion_is_void_once_another_subscriber_has_received() {
        let from = Position::timed(100, 1);
        let deletion = Deletion::new("", Some(from), Position::timed(300, 0), true);
        assert_eq!(deletion.first_lost(Some(from)), Some(from));
        assert_eq!(deletion.first_lost(Some(Position::timed(200, 1))), None);
    }
}
