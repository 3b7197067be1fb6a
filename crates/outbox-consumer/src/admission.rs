//! Decides which messages enter the local queue: those that any version of the consumer handles, and undecodable ones.
//!
//! A replica records its types before it receives. Another replica skips an event only if the record, read after it
//! received the event, lacks the type.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use outbox_core::{Delivery, StoreError, TypeNames};
use outbox_pg::inbox::{HandledType, HandledTypes};
use sqlx::PgConnection;

use crate::decoder::Decoder;
use crate::skipped::SkippedTypes;

#[derive(Debug)]
pub(crate) struct Admission {
    handled: Vec<TypeNames>,
    retired: Vec<TypeNames>,
    record: HandledTypes,
    /// Whether this replica's types have been recorded. Until then, it relies on them alone.
    is_recorded: AtomicBool,
    decoder: Decoder,
    pub(crate) skipped: SkippedTypes,
}

impl Admission {
    pub(crate) fn new(
        handled: Vec<TypeNames>,
        retired: Vec<TypeNames>,
        record: HandledTypes,
        decoder: Decoder,
    ) -> Self {
        Self {
            handled,
            retired,
            record,
            is_recorded: AtomicBool::new(false),
            decoder,
            skipped: SkippedTypes::default(),
        }
    }

    /// Records that a replica with these handlers is running, or warns that it cannot.
    pub(crate) async fn announce(&self, conn: &mut PgConnection, may_create: bool) -> Result<(), StoreError> {
        if may_create {
            self.record.create(conn).await?;
        }
        if self.record.record(conn, &self.handled, &self.retired).await? {
            self.is_recorded.store(true, Relaxed);
        } else {
            tracing::warn!(
                "the table handled_types is missing from the consumer's schema or not writable, so a rolling deploy \
                 that adds a handler loses events; create it as docs/guides/consuming.md shows"
            );
        }
        Ok(())
    }

    /// Returns the types of all versions.
    pub(crate) async fn recorded(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError> {
        if self.is_recorded.load(Relaxed) { self.record.list(conn).await } else { Ok(Vec::new()) }
    }

    /// Whether this replica has a handler for a message, which is then admitted whatever is recorded.
    pub(crate) fn handles(&self, delivery: &Delivery) -> bool {
        matches!(delivery, Delivery::Event(event) if self.handled.contains(&(&event.aggregate_type, &event.event_type)))
    }

    pub(crate) fn is_retired(&self, names: (&str, &str)) -> bool {
        self.retired.contains(&names)
    }

    /// Returns what to store for a message, or `None` to skip it.
    pub(crate) fn admit(&self, delivery: Delivery, recorded: &[HandledType]) -> Option<Delivery> {
        let recorded = || recorded.iter().map(|known| (&*known.aggregate_type, &*known.event_type));
        let delivery = match delivery {
            Delivery::Undecodable(message) => self.decoder.decode(message, |event_type| {
                let own = aggregate_types(self.handled.iter().copied(), event_type);
                if own.is_empty() { aggregate_types(recorded(), event_type) } else { own }
            })?,
            event => event,
        };
        if let Delivery::Event(event) = &delivery
            && !self.handles(&delivery)
            && !recorded().any(|names| names == (&event.aggregate_type, &event.event_type))
        {
            self.skipped.add(&event.aggregate_type, &event.event_type, &self.handled);
            return None;
        }
        Some(delivery)
    }
}

fn aggregate_types<'a>(handled: impl Iterator<Item = (&'a str, &'a str)>, event_type: &str) -> Vec<&'a str> {
    handled.filter(|names| names.1 == event_type).map(|names| names.0).collect()
}
