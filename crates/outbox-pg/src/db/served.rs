//! Tracks the schemas that a database's open connections have served, whether those connections are idle or busy.
//!
//! A busy connection belongs to its caller, and can be dropped without notice. Each connection therefore holds an `Arc`
//! for every schema that it has served, and this set holds only weak references. A schema is no longer served once the
//! last of its connections is gone.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::db::schema::SchemaName;

/// The schemas that at least one open connection has served.
#[derive(Debug, Default)]
pub(super) struct ServedSchemas(Mutex<HashMap<SchemaName, Weak<SchemaName>>>);

impl ServedSchemas {
    /// Records that a connection serves `schema`. The connection must keep the result for as long as it is open.
    pub(super) fn register(&self, schema: &SchemaName) -> Arc<SchemaName> {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.get(schema).and_then(Weak::upgrade) {
            return entry;
        }

        entries.retain(|_, entry| entry.strong_count() > 0);
        let entry = Arc::new(schema.clone());
        entries.insert(schema.clone(), Arc::downgrade(&entry));
        entry
    }

    pub(super) fn contains(&self, schema: &SchemaName) -> bool {
        self.0.lock().get(schema).is_some_and(|entry| entry.strong_count() > 0)
    }

    /// Returns the number of schemas. One that is no longer served counts until the next new schema is registered.
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }
}
