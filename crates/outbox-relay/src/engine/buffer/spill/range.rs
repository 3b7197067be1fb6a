//! Ranges of row IDs.

/// An inclusive range of IDs. Where a range may be empty, it is an `Option`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct IdRange {
    pub(super) first: i64,
    pub(super) last: i64,
}

impl IdRange {
    pub(super) fn single(id: i64) -> Self {
        Self { first: id, last: id }
    }

    pub(super) fn contains(self, id: i64) -> bool {
        self.first <= id && id <= self.last
    }

    /// The smallest range that covers both.
    pub(super) fn union(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }

    /// The part of the range above `id`, if there is one.
    pub(super) fn after(self, id: i64) -> Option<Self> {
        if self.last <= id {
            return None;
        }
        Some(Self { first: self.first.max(id.saturating_add(1)), last: self.last })
    }
}

/// Like [`IdRange::union`], for ranges that may be empty.
pub(super) fn union_of_optional(one: Option<IdRange>, other: Option<IdRange>) -> Option<IdRange> {
    one.into_iter().chain(other).reduce(IdRange::union)
}
