//! The tables that hold events, and positions in them.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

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

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Retries => "retries",
            Self::DeadLetters => "dead_letters",
            Self::Scheduled => "scheduled",
            Self::Events => "events",
            Self::History => "history",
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

/// A position in a search. Its text form is opaque and safe to use in a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    pub(super) table: Table,
    /// The OID of a history partition; zero in other tables.
    pub(super) partition: u32,
    pub(super) position: i64,
}

/// The text is not a [`Cursor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("not a cursor; use the value from the previous response")]
#[non_exhaustive]
pub struct InvalidCursor;

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.table.name(), self.partition, self.position)
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let mut parts = text.splitn(3, '.');
        let mut parse = || {
            let name = parts.next()?;
            let table = Table::ALL.into_iter().find(|table| table.name() == name)?;
            let partition = parts.next()?.parse().ok()?;
            // A history position encodes a `ctid`, which has 48 bits.
            let max = if table == Table::History { (1 << 48) - 2 } else { i64::MAX };
            let position = parts.next()?.parse().ok().filter(|position| (0..=max).contains(position))?;
            Some(Self { table, partition, position })
        };
        parse().ok_or(InvalidCursor)
    }
}
