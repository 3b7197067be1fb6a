//! Which kinds of outboxes a configuration describes.

use super::merged::MergedValues;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// There is no `[[consumer]]`.
    MainOnly,
    /// There are both `[[route]]` and `[[consumer]]` tables.
    MainAndConsumers,
    /// There are `[[consumer]]` tables, but no `[[route]]`.
    ConsumersOnly,
}

impl Layout {
    pub(super) fn of(merged: &MergedValues) -> Self {
        if merged.consumers().next().is_none() {
            Self::MainOnly
        } else if merged.top_level_routes().next().is_some() {
            Self::MainAndConsumers
        } else {
            Self::ConsumersOnly
        }
    }

    /// Whether the relay serves the main outbox, which is the one in `database.schema`.
    pub(super) fn serves_main(self) -> bool {
        self != Self::ConsumersOnly
    }
}
