//! Logs and lists the types of skipped events.

use std::collections::BTreeMap;
use std::sync::Arc;

use outbox_core::{MAX_NAME_BYTES, TypeNames};
use parking_lot::Mutex;

/// The most skipped types that are logged and listed. Producers choose the names, so there can be any number.
const MAX_SKIPPED_TYPES: usize = 1_000;

/// A type of events that a replica has skipped because the consumer [ignores](crate::ConsumerBuilder::ignore) it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedType {
    /// The aggregate type, or `*` for a CloudEvent without one.
    pub aggregate_type: String,
    /// The event type.
    pub event_type: String,
    /// The number of skipped events.
    pub events: u64,
    /// The handled type with the most similar names, which reveals a misspelling.
    pub nearest_handler: TypeNames,
}

/// The skipped types, by aggregate type and event type. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct SkippedTypes(Arc<Mutex<BTreeMap<(String, String), SkippedType>>>);

impl SkippedTypes {
    pub(crate) fn list(&self) -> Vec<SkippedType> {
        self.0.lock().values().cloned().collect()
    }

    /// Counts a skipped event, and logs the first one of its type.
    pub(crate) fn add(&self, aggregate_type: &str, event_type: &str, handled: &[TypeNames]) {
        let mut skipped = self.0.lock();
        let key = (truncated(aggregate_type), truncated(event_type));

        if let Some(known) = skipped.get_mut(&key) {
            known.events += 1;
            return;
        }
        if skipped.len() >= MAX_SKIPPED_TYPES {
            return;
        }

        let (aggregate_type, event_type) = key.clone();
        let nearest_handler = nearest(handled, &aggregate_type, &event_type);
        tracing::info!(aggregate_type, event_type, ?nearest_handler, "skipping events of an ignored type");
        skipped.insert(key, SkippedType { aggregate_type, event_type, events: 1, nearest_handler });
    }
}

fn truncated(name: &str) -> String {
    name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned()
}

/// Returns the handled type whose names have the smallest edit distance from these.
pub(crate) fn nearest(handled: &[TypeNames], aggregate_type: &str, event_type: &str) -> TypeNames {
    let nearest = handled.iter().copied().min_by_key(|(handled_aggregate, handled_event)| {
        strsim::levenshtein(handled_aggregate, aggregate_type) + strsim::levenshtein(handled_event, event_type)
    });
    nearest.unwrap_or_default()
}
