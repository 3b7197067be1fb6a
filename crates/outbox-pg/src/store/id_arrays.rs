//! The form in which statements take a list of events.

use outbox_core::EventId;

/// The row IDs and event IDs of some events, as parallel arrays. A row ID alone is not enough, because another event
/// can have it after a restore.
pub(super) struct IdArrays {
    pub(super) ids: Vec<i64>,
    pub(super) event_ids: Vec<EventId>,
}

impl IdArrays {
    pub(super) const fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}

impl FromIterator<(i64, EventId)> for IdArrays {
    fn from_iter<I: IntoIterator<Item = (i64, EventId)>>(events: I) -> Self {
        let (ids, event_ids) = events.into_iter().unzip();
        Self { ids, event_ids }
    }
}
