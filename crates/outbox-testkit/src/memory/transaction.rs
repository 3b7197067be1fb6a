//! In-memory transactions that run concurrently with the relays.

use std::sync::Arc;
use std::time::SystemTime;

use outbox_core::Event;

use super::database::Database;
use super::tables::{Inserted, Row};

/// An open transaction, usually a producer's. Inserts allocate IDs immediately and become visible on commit.
#[derive(Debug)]
pub struct MemoryTransaction {
    pub(super) database: Arc<Database>,
    pub(super) holder: Option<u64>,
    pub(super) rows: Vec<Row>,
    pub(super) locked: Vec<i64>,
    pub(super) created_at: SystemTime,
}

impl MemoryTransaction {
    /// Inserts an event with the next ID. It is invisible until the commit.
    ///
    /// # Panics
    /// If the event is invalid.
    pub fn insert(&mut self, event: &dyn Event) -> Inserted {
        self.insert_row(event, None)
    }

    pub(super) fn insert_row(&mut self, event: &dyn Event, defect: Option<String>) -> Inserted {
        let (holder, created_at) = (&mut self.holder, self.created_at);
        let row = self.database.statement(|tables, _| {
            // Take the table lock before allocating the ID, as PostgreSQL does; the low watermark depends on this.
            let holder = *holder.get_or_insert_with(|| tables.new_holder());
            tables.holders.insert(holder);
            tables.make_row(event, defect, created_at)
        });
        let row = row.unwrap_or_else(|error| panic!("the test's event is not valid: {error}"));
        let inserted = Inserted { id: row.envelope.id, event_id: row.envelope.event_id };
        self.rows.push(row);
        inserted
    }

    /// Locks a committed event and its retry row, like `SELECT … FOR UPDATE`. No relay can delete or update them until
    /// the transaction ends.
    ///
    /// # Panics
    /// If the event does not exist or another transaction has locked it.
    pub fn lock(&mut self, id: i64) {
        let acquired = self.database.statement(|tables, _| tables.rows.contains_key(&id) && tables.locked.insert(id));
        assert!(acquired, "there is no event {id}, or it is locked");
        self.locked.push(id);
    }

    /// Makes all events visible atomically.
    pub fn commit(mut self) {
        let rows = std::mem::take(&mut self.rows);
        self.end(rows);
    }

    /// Discards all events. Their IDs are never reused.
    pub fn rollback(self) {
        drop(self);
    }

    fn end(&mut self, rows: Vec<Row>) {
        let locked = std::mem::take(&mut self.locked);
        if !locked.is_empty() {
            self.database.statement(|tables, _| tables.locked.retain(|id| !locked.contains(id)));
        }
        if let Some(holder) = self.holder.take() {
            self.database.statement(|tables, _| {
                for row in rows {
                    tables.commit_row(row);
                }
                tables.holders.remove(&holder);
            });
        }
    }
}

impl Drop for MemoryTransaction {
    fn drop(&mut self) {
        self.end(Vec::new());
    }
}
