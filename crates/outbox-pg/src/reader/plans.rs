//! Prepared statements for the sample and the speculative read. Planning a read of a few events costs several times as
//! much as executing it.
//!
//! The statements are created with SQL `PREPARE` and named by a hash of their text. The driver would number them
//! instead, and behind a transaction pooler a number can refer to another client's statement. A hashed name refers to
//! the same statement or to none.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use crate::db::schema::{SchemaName, array_literal, filled};
use crate::db::session::Session;
use crate::db::sqlstate;
use crate::reader::cursor::Bounds;

/// The row and byte limits of a speculative read. They are low because the server buffers the whole result of this read
/// before it sends the first row.
const MAX_EVENTS: usize = 100;
const MAX_BYTES: usize = 1024 * 1024;

/// The maximum number of IDs that a speculative read may exclude, because its plan searches the list linearly.
const MAX_EXCLUDED: usize = 100;

/// The SQL text and prepared statement names from which the first message of a forward read is built.
#[derive(Debug)]
pub(crate) struct Plans {
    prepare: String,
    prepared_sample: String,
    plain_sample: String,
    begin: Arc<str>,
    forward: String,
}

/// The statements that follow the sample in the same message. The sample is always the first row of the response.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request<'a> {
    Sample,
    /// Also opens the read's transaction. Its snapshot is the second row.
    Begin,
    /// Also opens the transaction, runs the speculative read and commits. The events follow the snapshot row.
    Read(&'a SpeculativeRead),
}

/// The rows returned for a [`Request`].
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) rows: Vec<PgRow>,
    /// The speculative read ran: its rows are included and its transaction has ended.
    pub(crate) has_read: bool,
}

/// A forward read that is sent together with its sample, before its bounds can be confirmed.
#[derive(Debug)]
pub(crate) struct SpeculativeRead {
    /// The predicted bounds.
    pub(crate) bounds: Bounds,
    /// The row limit, which may be lower than the one requested.
    pub(crate) max_events: usize,
    execute: String,
}

impl Plans {
    /// `forward` is the text of `read_forward_sized.sql`, from which the speculative read is derived.
    pub(crate) fn new(schema: &SchemaName, begin: &Arc<str>, forward: &str) -> Self {
        let sample = schema.sql(include_str!("sql/sample.sql"));
        let processes = format!("({})", schema.sql(include_str!("sql/sample_processes.sql")).trim_end());
        let plain_sample = filled(&sample, &[("{processes}", &processes)]);
        let sample = filled(&sample, &[("{processes}", "'{}'::int[]")]);
        let events = schema.literal("events");
        let changes = [
            // A multi-statement message returns text, and the text of a timestamp depends on session settings.
            ("e.created_at", "timestamptz_send(e.created_at)"),
        ];
        let forward = filled(forward, &changes);
        let (sample_name, forward_name) = (statement_name(&sample), statement_name(&forward));
        Self {
            prepare: format!(
                "PREPARE {sample_name} (regclass) AS {sample};\n\
                 PREPARE {forward_name} (bigint, bigint[], bigint, bigint, bigint) AS {forward};\n"
            ),
            prepared_sample: format!("EXECUTE {sample_name} ({events})"),
            plain_sample: filled(&plain_sample, &[("$1", &events)]),
            begin: Arc::clone(begin),
            forward: forward_name,
        }
    }

    /// Takes a sample and runs the requested statements, in one round trip. Behind a pooler, this uses unprepared
    /// statements and treats [`Request::Read`] as [`Request::Begin`].
    ///
    /// `server_verified` means that the server's process list was checked after this connection was opened, so the
    /// sample can omit it.
    pub(crate) async fn sample(
        &self,
        session: &mut Session<'_>,
        server_verified: bool,
        request: Request<'_>,
    ) -> Result<Response, sqlx::Error> {
        let mut rollback = "";
        if !session.is_pooled() {
            let prepared_on = session.plans();
            let prepare = if prepared_on.is_none() { &*self.prepare } else { "" };
            let sample =
                if prepared_on.is_some() && server_verified { &self.prepared_sample } else { &self.plain_sample };
            match send(session, self.message(prepare, sample, request)).await {
                Ok(rows) => {
                    let pid = rows.first().map(|sample| sample.try_get("pid")).transpose()?;
                    pid.into_iter().for_each(|pid| session.met(pid));
                    if prepared_on.is_none() || prepared_on == pid {
                        return Ok(Response { rows, has_read: matches!(request, Request::Read(_)) });
                    }
                    // A pooler switched to a backend on which another client prepared the same statements. That backend
                    // may have started after a crash, so repeat the sample with the process list.
                    rollback = "ROLLBACK;\n";
                }
                // A pooler switched backends: `EXECUTE` found no such statement, or `PREPARE` found that it exists.
                Err(error) if sqlstate::PREPARED_MISMATCH.matches(&error) => rollback = "ROLLBACK;\n",
                Err(error) => return Err(error),
            }
            session.found_pooled();
        }
        let request = if let Request::Read(_) = request { Request::Begin } else { request };
        let message = format!("{rollback}{}", self.message("", &self.plain_sample, request));
        Ok(Response { rows: send(session, message).await?, has_read: false })
    }

    /// Builds the message, with the sample in a transaction of its own.
    ///
    /// The isolation level is explicit, because under a default of `SERIALIZABLE DEFERRABLE` a read-only transaction
    /// would wait for every writer. The timeout is set first, because `PREPARE` locks the statement's tables, and a
    /// backend that waits for a lock does not notice that the relay has abandoned the read.
    fn message(&self, prepare: &str, sample: &str, request: Request<'_>) -> String {
        let begin = &self.begin;
        let rest = match request {
            Request::Sample => String::new(),
            Request::Begin => format!(";\n{begin}"),
            Request::Read(SpeculativeRead { execute, .. }) => format!(";\n{begin};\n{execute};\nCOMMIT"),
        };
        format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;\nSET LOCAL statement_timeout = '20s';\n{prepare}{sample};\nCOMMIT{rest}"
        )
    }

    /// Builds a speculative read, with its bounds as literals. Returns `None` if too many IDs are excluded.
    pub(crate) fn speculative_read(
        &self,
        bounds: Bounds,
        max_events: usize,
        max_bytes: usize,
    ) -> Option<SpeculativeRead> {
        let Bounds { after, excluded, through, .. } = &bounds;
        if excluded.len() > MAX_EXCLUDED {
            return None;
        }
        let (name, excluded_literal) = (&self.forward, array_literal(excluded));
        let (max_events, bytes) = (max_events.min(MAX_EVENTS), max_bytes.min(MAX_BYTES));
        let execute = format!("EXECUTE {name} ({after}, {excluded_literal}, {max_events}, {bytes}, {through})");
        Some(SpeculativeRead { bounds, max_events, execute })
    }
}

async fn send(session: &mut Session<'_>, message: String) -> Result<Vec<PgRow>, sqlx::Error> {
    session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await
}

/// Derives a prepared statement's name from its text.
fn statement_name(statement: &str) -> String {
    let mut hasher = DefaultHasher::new();
    statement.hash(&mut hasher);
    format!("outbox_{:016x}", hasher.finish())
}

#[cfg(test)]
mod tests {
    use crate::SchemaName;
    use crate::reader::statements::ReadSql;

    #[test]
    fn prepared_read_returns_created_at_in_binary_form() {
        let sql = ReadSql::new(&SchemaName::default());
        let before = &sql.all.forward_sized;
        assert!(before.contains("e.created_at"));
        let prepared = &sql.plans.prepare;
        assert!(prepared.contains("timestamptz_send(e.created_at)"));
    }

    /// Checks only the SQL text. Reproducing the race, in which the sequence's row is briefly ahead of the allocated
    /// IDs, would need a debugger attached to two backends.
    #[test]
    fn watermark_query_reads_the_sequence_with_pg_sequence_last_value() {
        let sql = ReadSql::new(&SchemaName::default());
        assert!(sql.plans.plain_sample.contains("coalesce(pg_sequence_last_value(tableoid), last_value - 1)"));
    }
}
