//! A proposed source for one field, with the evidence for it.

use std::fmt;

use super::members::JsonMember;
use super::table::Column;
use crate::wal::FieldSource;

/// The aggregate ID of tables whose key cannot be known. A constant keeps all events in order.
pub(super) const SINGLE_STREAM: &str = "all";

/// The source of a field, and why it was chosen.
#[derive(Debug)]
pub(super) struct Guess {
    pub(super) source: FieldSource,
    pub(super) evidence: Evidence,
}

impl Guess {
    pub(super) fn column(column: &Column, evidence: Evidence) -> Self {
        Self { source: FieldSource::column(&column.name), evidence }
    }

    pub(super) fn by_name(column: &Column) -> Self {
        Self::column(column, Evidence::strong("by name"))
    }

    pub(super) fn constant(value: &str, reason: &str) -> Self {
        Self { source: FieldSource::value(value), evidence: Evidence::weak(format!("a constant, because {reason}")) }
    }

    pub(super) fn member(member: &JsonMember<'_>) -> Self {
        Self { source: member.source(), evidence: Evidence::named_member(member) }
    }
}

/// The reason for a guess, which is shown to the user.
#[derive(Debug)]
pub(super) struct Evidence {
    reason: String,
    /// Whether the user should check the guess.
    is_weak: bool,
}

impl Evidence {
    pub(super) fn strong(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_weak: false }
    }

    pub(super) fn weak(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_weak: true }
    }

    /// Returns the evidence for a JSON member that was chosen by its name.
    pub(super) fn named_member(member: &JsonMember<'_>) -> Self {
        Self::weak(format!("by name, and all {} sampled rows have this member", member.values.len()))
    }

    pub(super) fn with_remark(self, remark: &str) -> Self {
        Self { reason: format!("{}; {remark}", self.reason), ..self }
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_weak {
            f.write_str("CHECK: ")?;
        }
        f.write_str(&self.reason)
    }
}
