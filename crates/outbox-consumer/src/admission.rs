//! The event types that this and other versions of the consumer handle, and the counts of received messages.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::wire::Received;
use outbox_core::{StoreError, TypeNames};
use outbox_pg::SchemaName;
use outbox_pg::inbox::{HandledType, HandledTypes};
use outbox_relay::source::{Admission, Counts};
use sqlx::PgConnection;

use crate::health::ConsumerCounters;
use crate::ignored::IgnoredTypes;
use crate::skipped::SkippedTypes;

/// This replica's event types, and the table in which all versions of the consumer record theirs.
#[derive(Debug)]
pub(crate) struct TypeRecord {
    handled: Vec<TypeNames>,
    ignored: IgnoredTypes,
    table: HandledTypes,
    handler_wait: Duration,
    pub(crate) skipped: SkippedTypes,
    pub(crate) counters: Arc<ConsumerCounters>,
}

impl TypeRecord {
    pub(crate) fn new(
        handled: Vec<TypeNames>,
        ignored: IgnoredTypes,
        schema: SchemaName,
        handler_wait: Duration,
    ) -> Self {
        Self {
            handled,
            ignored,
            table: HandledTypes::new(schema, handler_wait),
            handler_wait,
            skipped: SkippedTypes::default(),
            counters: Arc::default(),
        }
    }
}

#[async_trait]
impl Admission for TypeRecord {
    fn handled(&self) -> &[TypeNames] {
        &self.handled
    }

    fn ignores(&self, aggregate_type: &str, event_type: &str, recorded: &[HandledType]) -> bool {
        self.ignored.covers(aggregate_type, event_type, recorded)
    }

    async fn recorded(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError> {
        self.table.list(conn).await
    }

    async fn announce(&self, conn: &mut PgConnection) -> Result<(), StoreError> {
        self.table.record(conn, &self.handled, &self.ignored.removed(&self.handled)).await
    }

    fn announce_interval(&self) -> Duration {
        self.handler_wait / 4
    }

    fn on_skipped(&self, event: &Received) {
        self.skipped.add(&event.aggregate_type, &event.event_type, &self.handled);
    }

    fn on_stored(&self, counts: Counts) {
        self.counters.duplicates.fetch_add(counts.duplicates, Relaxed);
        self.counters.unhandled.fetch_add(counts.skipped, Relaxed);
        self.counters.received.fetch_add(counts.received, Relaxed);
    }
}
