//! Removes events from a consumer's local queue, in the transaction of their handler.

use std::io;
use std::sync::Arc;

use outbox_core::{Envelope, EventId};
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection};

use crate::SchemaName;
use crate::db::fence::{REPLACED, ServerFence};
use crate::db::primary::StartTime;
use crate::db::statement;

/// Completes the events of one local queue.
#[derive(Debug, Clone)]
pub(super) struct Completer {
    delete_one_sql: Arc<str>,
    delete_many_sql: Arc<str>,
    move_to_history_sql: Arc<str>,
    /// Whether this replica is configured with a history. If not, it still moves events there while another one is.
    keeps_history: bool,
    /// Knows the server from which the events were read. If it is set, they can be completed only on that server.
    fence: Option<ServerFence>,
}

impl Completer {
    pub(super) fn new(queue: &SchemaName) -> Self {
        Self {
            delete_one_sql: queue.sql(include_str!("sql/queue_complete.sql")),
            delete_many_sql: queue.sql(include_str!("sql/queue_complete_all.sql")),
            move_to_history_sql: queue.sql(include_str!("sql/queue_complete_history.sql")),
            keeps_history: false,
            fence: None,
        }
    }

    /// Moves the events to the table `history` from now on, instead of deleting them.
    pub(super) const fn keep_history(&mut self) {
        self.keeps_history = true;
    }

    pub(super) fn set_fence(&mut self, fence: ServerFence) {
        self.fence = Some(fence);
    }

    /// Returns 1, or 0 if the event is no longer queued. `uses_named_statements` allows a named prepared statement.
    pub(super) async fn complete_one(
        &self,
        tx: &mut PgConnection,
        event: &Envelope,
        uses_named_statements: bool,
    ) -> sqlx::Result<u64> {
        if !self.keeps_history {
            let query = statement::query(AssertSqlSafe(Arc::clone(&self.delete_one_sql)))
                .persistent(uses_named_statements)
                .bind(event.id)
                .bind(event.event_id);
            let deleted = Completed::from_row(&tx.fetch_one(query).await?)?;

            self.verify_server(deleted.server)?;
            if !deleted.needs_history {
                return Ok(deleted.count);
            }
        }

        Ok(self.run_for_many(tx, &self.move_to_history_sql, &[event]).await?.count)
    }

    /// Returns how many of the events were still queued.
    pub(super) async fn complete_many(&self, tx: &mut PgConnection, events: &[&Envelope]) -> sqlx::Result<u64> {
        if !self.keeps_history {
            let deleted = self.run_for_many(tx, &self.delete_many_sql, events).await?;
            if !deleted.needs_history {
                return Ok(deleted.count);
            }
        }

        Ok(self.run_for_many(tx, &self.move_to_history_sql, events).await?.count)
    }

    async fn run_for_many(
        &self,
        tx: &mut PgConnection,
        sql: &Arc<str>,
        events: &[&Envelope],
    ) -> sqlx::Result<Completed> {
        let ids: Vec<i64> = events.iter().map(|event| event.id).collect();
        let event_ids: Vec<EventId> = events.iter().map(|event| event.event_id).collect();

        // This statement is never a named one. A plan that was cached for an empty queue would scan a full one.
        let query = statement::query(AssertSqlSafe(Arc::clone(sql))).bind(ids).bind(event_ids);
        let completed = Completed::from_row(&tx.fetch_one(query).await?)?;

        self.verify_server(completed.server)?;
        Ok(completed)
    }

    /// Fails if the events were read from another server, so that the handler's transaction rolls back.
    fn verify_server(&self, server: StartTime) -> sqlx::Result<()> {
        if let Some(fence) = &self.fence
            && !fence.admits(server)
        {
            let problem = format!("{REPLACED}, or the handlers' pool leads to another server");
            return Err(io::Error::other(problem).into());
        }
        Ok(())
    }
}

/// The row that each statement of a [`Completer`] returns.
#[derive(FromRow)]
struct Completed {
    /// The number of events that it has removed.
    #[sqlx(try_from = "i64")]
    count: u64,
    /// The server that ran it.
    server: StartTime,
    /// Whether it has removed nothing, because the events must go to the history.
    needs_history: bool,
}
