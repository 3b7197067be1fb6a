//! The tables that hold events, and positions in them.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use thiserror::Error;

/// A history position encodes a `ctid`, which has 48 bits.
const MAX_HISTORY_POSITION: i64 = (1 << 48) - 2;

/// Times in microseconds since 1970 that a `timestamptz` can hold.
const VALID_MICROS: Range<i64> = -200_000_000_000_000_000..9_000_000_000_000_000_000;

/// The [`Cursor::partition`] of every table but the history, which alone has partitions. No relation has this OID.
pub(super) const NO_PARTITION: u32 = 0;

/// The location of a row in the order of a search. It serves both to continue a search and to find that row again. Its
/// text form is opaque and safe to use in a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    pub(super) table: Table,
    /// The OID of a history partition, or [`NO_PARTITION`].
    pub(super) partition: u32,
    pub(super) position: i64,
    /// Set for a row of the history, whose position decides only which chunk it is in.
    pub(super) sort_key: Option<SortKey>,
}

/// Orders the rows within a chunk of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SortKey {
    pub(super) published_micros: i64,
    /// Orders the events that one transaction has moved to the history.
    pub(super) id: i64,
}

impl SortKey {
    fn parse(published_micros: &str, id: &str) -> Result<Self, InvalidCursor> {
        let published_micros = published_micros.parse().map_err(|_| InvalidCursor)?;
        let id = id.parse().map_err(|_| InvalidCursor)?;

        if !VALID_MICROS.contains(&published_micros) {
            return Err(InvalidCursor);
        }
        Ok(Self { published_micros, id })
    }
}

/// The text is not a [`Cursor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("not a cursor; use the value from the previous response")]
#[non_exhaustive]
pub struct InvalidCursor;

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.table.name(), self.partition, self.position)?;
        match self.sort_key {
            Some(SortKey { published_micros, id }) => write!(f, ".{published_micros}.{id}"),
            None => Ok(()),
        }
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let parts: Vec<&str> = text.splitn(5, '.').collect();
        let [name, partition, position, ref rest @ ..] = parts[..] else { return Err(InvalidCursor) };

        let table = Table::ALL.into_iter().find(|table| table.name() == name).ok_or(InvalidCursor)?;
        let partition = partition.parse().map_err(|_| InvalidCursor)?;
        let position = position.parse().map_err(|_| InvalidCursor)?;

        let max_position = if table == Table::History { MAX_HISTORY_POSITION } else { i64::MAX };
        if !(0..=max_position).contains(&position) {
            return Err(InvalidCursor);
        }

        let sort_key = match rest {
            [] => None,
            [published_micros, id] if table == Table::History => Some(SortKey::parse(published_micros, id)?),
            _ => return Err(InvalidCursor),
        };
        Ok(Self { table, partition, position, sort_key })
    }
}

/// A table that holds events. The variants are in search order, with the usually small tables first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Table {
    Retries,
    DeadLetters,
    Scheduled,
    Events,
    History,
}

impl Table {
    pub(super) const ALL: [Self; 5] = [Self::Retries, Self::DeadLetters, Self::Scheduled, Self::Events, Self::History];

    pub(super) fn is_searched_before(self, other: Self) -> bool {
        self < other
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Retries => "retries",
            Self::DeadLetters => "dead_letters",
            Self::Scheduled => "scheduled",
            Self::Events => "events",
            Self::History => "history",
        }
    }

    /// The sort order that puts the newest row of a chunk first.
    pub(super) const fn order(self) -> &'static str {
        match self {
            Self::History => "changed_at DESC, id DESC, position DESC",
            _ => "position DESC",
        }
    }

    /// Whether a page takes all rows that share its last position, which a cursor cannot tell apart. The history has
    /// no such rows, and looking for them would make PostgreSQL sort the whole chunk, on disk.
    pub(super) const fn ties(self) -> &'static str {
        match self {
            Self::History => "ONLY",
            _ => "WITH TIES",
        }
    }

    /// The subquery that presents this table with the columns that all tables share.
    pub(super) const fn source(self) -> &'static str {
        match self {
            Self::Retries => include_str!("sql/from_retries.sql"),
            Self::DeadLetters => include_str!("sql/from_dead_letters.sql"),
            Self::Scheduled => include_str!("sql/from_scheduled.sql"),
            Self::Events => include_str!("sql/from_events.sql"),
            Self::History => include_str!("sql/from_history.sql"),
        }
    }
}
