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
        parse_lsn(text).ok_or_else(|| CaptureError::refused(format!("invalid LSN {text:?}")))
    }
}

fn parse_lsn(text: &str) -> Option<Lsn> {
    let (high, low) = text.split_once('/')?;
    let high = u32::from_str_radix(high, 16).ok()?;
    let low = u32::from_str_radix(low, 16).ok()?;
    Some(Lsn(u64::from(high) << 32 | u64::from(low)))
}

impl TryFrom<String> for Lsn {
    type Error = CaptureError;

    fn try_from(text: String) -> Result<Self, CaptureError> {
        text.parse()
    }
}

/// A position in the replication stream. It lies after all transactions that commit below `lsn`, and after the first
/// `items_done` items of the transaction that commits at `lsn`.
///
/// An item is an insert or a transactional message, whether or not it is captured. The items' own LSNs cannot serve as
/// positions: they are not in commit order, and the rows of a `COPY` share one LSN.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Position {
    pub(super) lsn: Lsn,
    #[serde(rename = "done")]
    pub(super) items_done: i64,
}

impl Position {
    pub(super) const fn at(lsn: Lsn) -> Self {
        Self { lsn, items_done: 0 }
    }
}

/// A position that is stored in `capture_position`. It may be acknowledged to the server, which advances the slot, once
/// the stream has reached `commit_lsn_bound`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checkpoint {
    pub(super) position: Position,
    /// The commit that stored `position` lies at or before this LSN.
    pub(super) commit_lsn_bound: Lsn,
}
