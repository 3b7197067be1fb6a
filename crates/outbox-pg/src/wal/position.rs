//! Positions in the WAL and in the decoded stream.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::error::CaptureError;

/// A log sequence number: a byte offset in the WAL, written as in `16/B374D848`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Lsn(pub(super) u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

impl Serialize for Lsn {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl FromStr for Lsn {
    type Err = CaptureError;

    fn from_str(text: &str) -> Result<Self, CaptureError> {
        let half = |digits| u32::from_str_radix(digits, 16).ok().map(u64::from);
        let lsn = text.split_once('/').and_then(|(high, low)| Some(Self(half(high)? << 32 | half(low)?)));
        lsn.ok_or_else(|| CaptureError::refused(format!("invalid LSN {text:?}")))
    }
}

impl TryFrom<String> for Lsn {
    type Error = CaptureError;

    fn try_from(text: String) -> Result<Self, CaptureError> {
        text.parse()
    }
}

/// Covers all transactions that commit below `lsn`, and the first `done` items of the one that commits at `lsn`.
///
/// Items are all inserts and transactional messages, captured or not. Their own LSNs cannot serve as positions: they
/// are not in commit order, and the rows of a `COPY` share one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Position {
    pub(super) lsn: Lsn,
    pub(super) done: i64,
}

impl Position {
    pub(super) const fn at(lsn: Lsn) -> Self {
        Self { lsn, done: 0 }
    }
}

/// A stored position, which may be acknowledged once the stream has reached `barrier`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checkpoint {
    pub(super) position: Position,
    /// The server's flush position after `position` was committed.
    pub(super) barrier: Lsn,
}
