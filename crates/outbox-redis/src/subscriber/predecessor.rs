//! Works out a batch's predecessor: the entry that the stream has just before the batch's first one.
//!
//! Entry IDs are not consecutive, so only the predecessor shows that no entry is missing before a batch.
//!
//! The `Inspector` looks it up. If the server refuses one of the inspector's commands, that command finds nothing, and
//! the inspector remembers the refusal until the end of the batch.

use outbox_core::SubscribeError;

use super::id::EntryId;
use super::inspector::Inspector;

#[derive(Clone, Copy)]
pub(super) enum Predecessor {
    Found(EntryId),
    /// The stream has no earlier entry. It may have removed some.
    Absent,
    /// The server has refused a command.
    Unknown,
}

impl Predecessor {
    /// Interprets the result of `Inspector::entry_before` for entries that have just been delivered for the first time.
    pub(super) fn of_new_entries(inspector: &Inspector<'_>, entry_before: Option<EntryId>) -> Self {
        match entry_before {
            Some(id) => Self::Found(id),
            None if inspector.was_refused() => Self::Unknown,
            None => Self::Absent,
        }
    }

    /// Interprets the result of `Inspector::entry_before` for entries that were delivered before and not acknowledged.
    /// After any refusal, their predecessor counts as unknown, even if one was found.
    pub(super) async fn of_pending_entries(
        inspector: &Inspector<'_>,
        mut entry_before: Option<EntryId>,
    ) -> Result<Self, SubscribeError> {
        // The stream's very first entries have no predecessor either, and must not look like a loss. For new entries,
        // the group's position before the read shows that. For pending ones, that position may be unknown.
        if entry_before.is_none() && inspector.was_never_trimmed().await? {
            entry_before = Some(EntryId::ZERO);
        }

        if inspector.was_refused() {
            return Ok(Self::Unknown);
        }
        Ok(entry_before.map_or(Self::Absent, Self::Found))
    }
}
