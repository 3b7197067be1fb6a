//! Names the outbox in the [send keys](outbox_core::SendKey) of its events.
//!
//! Row IDs are unique only within a schema. Two queues of one route, for example, give an event the same one.

use outbox_core::Envelope;
use uuid::Uuid;

use crate::db::schema::SchemaName;

/// What one lane adds to the send keys of its events.
pub(crate) struct SendScope {
    schema: SchemaName,
    /// Set if the outbox is a destination's queue.
    backfill: Option<Backfill>,
}

/// Every backfill of a queue gives an event the same row ID, so a broker would drop a second one as a repeat of the
/// first. But a backfill pauses the destination's queue, after which each relay opens a new lane. The keys of
/// backfilled events therefore include the lane's ID, at the price of duplicates if another relay takes over.
struct Backfill {
    /// Backfilled events have lower row IDs.
    first_live_id: i64,
    lane_id: String,
}

impl SendScope {
    /// `first_live_id` is set for a queue.
    pub(crate) fn new(schema: SchemaName, first_live_id: Option<i64>) -> Self {
        let backfill =
            first_live_id.map(|first_live_id| Backfill { first_live_id, lane_id: Uuid::new_v4().to_string() });
        Self { schema, backfill }
    }

    pub(super) fn apply(&self, event: &mut Envelope) {
        event.add_send_scope(self.schema.as_str());
        if let Some(backfill) = &self.backfill
            && event.id < backfill.first_live_id
        {
            event.add_send_scope(&backfill.lane_id);
        }
    }
}
