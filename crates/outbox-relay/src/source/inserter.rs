//! Inserts a received batch into the consumer's local queue.

use outbox_core::{StoreError, StoreErrorKind};
use outbox_pg::unstable::{Advance, Incoming, LocalQueue};
use sqlx::{PgConnection, PgTransaction};

use super::clash;
use super::database::{Batch, Insertion};
use super::decoder::Decoded;
use super::misfits::MappingProblems;

/// Inserts the batches of one subscription, and remembers what they have shown about the local queue.
#[derive(Debug, Default)]
pub(super) struct Inserter {
    /// Whether the last batch that needed the lock had duplicates or shared IDs. The next one probably has too, so it
    /// skips the optimistic insert, which would only be rolled back.
    expects_known_ids: bool,
}

impl Inserter {
    /// Inserts a batch, and moves the subscription's stored positions as `advance` says. The database refuses a batch
    /// that does not continue from those positions.
    pub(super) async fn insert(
        &mut self,
        queue: &LocalQueue,
        connection: &mut PgConnection,
        batch: &Batch,
        advance: Option<Advance<'_>>,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, StoreError> {
        let messages = &batch.messages;
        if messages.is_empty() {
            return insert_as_they_are(queue, connection, messages, advance).await;
        }

        // A variant, such as the exchange that a message came through, must be recorded even if the ID is new.
        let has_variants = messages.iter().any(|message| message.variant.is_some());
        let needs_lock = self.expects_known_ids || has_variants;

        // A new ID cannot clash with a stored event. So first try an optimistic insert, which stores nothing unless all
        // IDs are new.
        if !needs_lock {
            let incoming: Vec<Incoming<'_>> = messages.iter().map(Decoded::incoming).collect();
            let has_stored_all = queue.store_if_new(connection, &incoming, advance).await?;
            if has_stored_all {
                return Ok(Insertion::Stored { new_events: batch.len() });
            }
        }

        // The optimistic insert does not say why it failed. If the batch was refused, this refuses it again.
        self.finalize_under_lock(queue, connection, messages.clone(), advance, mapping_problems).await
    }

    /// Removes the duplicates, decides the final IDs, and inserts the messages. All of that happens under the queue's
    /// lock, so that no other replica stores anything in between.
    async fn finalize_under_lock(
        &mut self,
        queue: &LocalQueue,
        connection: &mut PgConnection,
        mut messages: Vec<Decoded>,
        advance: Option<Advance<'_>>,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, StoreError> {
        let mut tx = queue.begin(connection).await?;

        let received = messages.len() as u64;
        let clash = clash::deduplicate(queue, &mut tx, &mut messages).await?;
        if let Some(clash) = clash {
            mapping_problems.report_clash(clash);
        }

        let Insertion::Stored { new_events } = insert_as_they_are(queue, &mut tx, &messages, advance).await? else {
            // Dropping the transaction rolls it back.
            return Ok(Insertion::Refused);
        };
        commit(tx).await?;

        self.expects_known_ids = clash.is_some() || new_events < received;
        Ok(Insertion::Stored { new_events })
    }
}

async fn insert_as_they_are(
    queue: &LocalQueue,
    connection: &mut PgConnection,
    messages: &[Decoded],
    advance: Option<Advance<'_>>,
) -> Result<Insertion, StoreError> {
    let incoming: Vec<Incoming<'_>> = messages.iter().map(Decoded::incoming).collect();
    match queue.store_at(connection, &incoming, advance).await? {
        Some(new_events) => Ok(Insertion::Stored { new_events }),
        None => Ok(Insertion::Refused),
    }
}

pub(super) async fn commit(tx: PgTransaction<'_>) -> Result<(), StoreError> {
    tx.commit().await.map_err(|error| StoreError::new(StoreErrorKind::Unavailable, format!("committing: {error}")))
}
