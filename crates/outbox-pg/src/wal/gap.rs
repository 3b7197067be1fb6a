//! The causes of a gap, and the text that explains it to operators.
//!
//! Only that text, the reason, is stored in `capture_position`. [`Gap::named_in`] recovers the cause from it.

use std::fmt::Display;

/// A reason why the replication stream may lack events. The variants are ordered from the least to the most severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    PublicationChanged,
    PublicationDropped,
    SlotAhead,
    SlotInvalidated,
    SlotMissing,
    BeyondWal,
    OtherServer,
}

impl Gap {
    const ALL: [Self; 7] = [
        Self::PublicationChanged,
        Self::PublicationDropped,
        Self::SlotAhead,
        Self::SlotInvalidated,
        Self::SlotMissing,
        Self::BeyondWal,
        Self::OtherServer,
    ];

    /// Describes the cause. These texts must never change, because [`Gap::named_in`] searches stored reasons for them.
    const fn text(self) -> &'static str {
        match self {
            Self::PublicationChanged => "the publication or one of its tables changed",
            Self::PublicationDropped => "the publication was dropped",
            Self::SlotAhead => "the replication slot is ahead of the stored position",
            Self::SlotInvalidated => "the replication slot was invalidated",
            Self::SlotMissing => "the replication slot is missing",
            Self::BeyondWal => "the stored position is beyond the end of the WAL",
            Self::OtherServer => "the server's system identifier changed",
        }
    }

    /// Returns the most severe cause that the text of a stored reason mentions.
    fn named_in(reason: &str) -> Option<Self> {
        Self::ALL.into_iter().filter(|gap| reason.contains(gap.text())).max()
    }

    /// Whether this cause means that all events of some period are lost. A changed publication usually loses nothing.
    fn is_loss(self) -> bool {
        self != Self::PublicationChanged
    }

    /// Whether the text of a stored reason mentions a cause that loses events.
    pub(super) fn reason_means_loss(reason: &str) -> bool {
        Self::named_in(reason).is_some_and(Self::is_loss)
    }

    /// Formats the reason to store for a new gap. `began` is a phrase that says when the gap began, such as
    /// `after <time>`.
    pub(super) fn reason(self, position: impl Display, began: &str) -> String {
        format!("{} (position {position}; uncopied events begin {began})", self.summary())
    }

    /// Prepends this cause to a stored reason if it is more severe. The earlier text is kept, because it says where the
    /// gap began.
    pub(super) fn prepend_to_reason_if_more_severe(self, stored: &str) -> String {
        if Some(self) > Self::named_in(stored) {
            format!("{}; before that, {stored}", self.summary())
        } else {
            stored.to_owned()
        }
    }

    fn summary(self) -> String {
        if self.is_loss() { format!("data loss: {}", self.text()) } else { self.text().to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::Gap;

    #[test]
    fn recorded_reason_for_a_capture_gap_changes_only_if_a_more_severe_gap_occurs() {
        let changed = "the publication or one of its tables changed (position 0/1)";
        assert_eq!(Gap::PublicationChanged.prepend_to_reason_if_more_severe(changed), changed);
        let lost = Gap::SlotInvalidated.prepend_to_reason_if_more_severe(changed);
        assert!(lost.starts_with("data loss") && lost.ends_with(changed), "{lost}");
        assert_eq!(Gap::named_in(&lost), Some(Gap::SlotInvalidated));
        // The slot that replaces a lost one is always ahead of the stored position, which must not change the reason.
        assert_eq!(Gap::SlotAhead.prepend_to_reason_if_more_severe(&lost), lost);
    }
}
