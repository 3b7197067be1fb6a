//! Logs and lists the types of skipped events.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use outbox_core::{MAX_NAME_BYTES, TypeNames};

/// The most skipped types that are logged and listed. Producers choose the names, so there can be any number.
const MAX_SKIPPED_TYPES: usize = 1_000;

/// A type of events that a replica has skipped because no version of the consumer handles it.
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

#[derive(Debug, Clone, Default)]
pub(crate) struct SkippedTypes(Arc<Mutex<BTreeMap<(String, String), SkippedType>>>);

impl SkippedTypes {
    pub(crate) fn list(&self) -> Vec<SkippedType> {
        self.lock().values().cloned().collect()
    }

    pub(crate) fn add(&self, aggregate_type: &str, event_type: &str, handled: &[TypeNames]) {
        let cut = |name: &str| name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned();
        let (mut skipped, key) = (self.lock(), (cut(aggregate_type), cut(event_type)));
        if let Some(known) = skipped.get_mut(&key) {
            known.events += 1;
        } else if skipped.len() < MAX_SKIPPED_TYPES {
            let distance =
                |names: &TypeNames| strsim::levenshtein(names.0, &key.0) + strsim::levenshtein(names.1, &key.1);
            let nearest_handler = handled.iter().copied().min_by_key(distance).unwrap_or_default();
            let (aggregate_type, event_type) = key.clone();
            tracing::warn!(aggregate_type, event_type, ?nearest_handler, "skipping events that have no handler");
            skipped.insert(key, SkippedType { aggregate_type, event_type, events: 1, nearest_handler });
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), SkippedType>> {
        // The map is valid between any two statements, so poisoning can be ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
