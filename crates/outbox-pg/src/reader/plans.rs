//! Plans that the server's sessions keep for the reads of a lane: to plan a read of a few events costs several times what it
//! costs to make it.
//!
//! They are prepared by SQL and named after what they say. The driver would number them, and a pooler may give a connection
//! one session after the other: under a number somebody else's statement can lie there, under such a name the same or none.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use crate::db::schema::{SchemaName, array_literal, filled};
use crate::db::session::Session;
use crate::db::sqlstate;
use crate::reader::cursor::Bounds;

/// The most events of a read by a kept plan, and the most bytes: the server holds them all before it sends the first.
const MAX_EVENTS: usize = 100;
const MAX_BYTES: usize = 1024 * 1024;

/// The most ids that such a read may have to leave out: its plan compares them one by one.
const MAX_EXCLUDED: usize = 100;

/// The texts that make a read, with the names of what is prepared.
#[derive(Debug)]
pub(crate) struct Plans {
    prepare: String,
    prepared_sample: String,
    plain_sample: String,
    begin: Arc<str>,
    forward: String,
}

/// What a message asks for beside a note, which is its first row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request<'a> {
    Sample,
    /// The begin of a snapshot behind it, which is the second.
    Begin,
    /// That, the rows of a read, and the end of the snapshot.
    Read(&'a SpeculativeRead),
}

/// The answers to such a message.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) rows: Vec<PgRow>,
    /// The rows of a read are among them, and the snapshot has ended.
    pub(crate) has_read: bool,
}

/// A forward read that is made before anything tells that it is the right one.
#[derive(Debug)]
pub(crate) struct SpeculativeRead {
    /// Where it begins.
    pub(crate) bounds: Bounds,
    /// The most events that it returns.
    pub(crate) max_events: usize,
    execute: String,
}

impl Plans {
    /// `forward` is the statement that reads forward and counts bytes.
    pub(crate) fn new(schema: &SchemaName, begin: &Arc<str>, forward: &str) -> Self {
        let sample = schema.sql(include_str!("sql/sample.sql"));
        let processes = format!("({})", schema.sql(include_str!("sql/sample_processes.sql")).trim_end());
        let plain_sample = filled(&sample, &[("{processes}", &processes)]);
        let sample = filled(&sample, &[("{processes}", "'{}'::int[]")]);
        let events = schema.literal("events");
        let changes = [
            // What several statements return in one message comes as text. That of a time would depend on the role's settings.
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

    /// Makes a note, and what else is wanted. `knows_server`: the caller has a note that tells the server's processes.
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
                    // Another session, in which somebody else has prepared the same: it may be of after a crash.
                    rollback = "ROLLBACK;\n";
                }
                // Another session than the one that has prepared them, or one in which they were prepared before.
                Err(error) if sqlstate::PREPARED_MISMATCH.matches(&error) => rollback = "ROLLBACK;\n",
                Err(error) => return Err(error),
            }
            session.found_pooled();
        }
        let request = if let Request::Read(_) = request { Request::Begin } else { request };
        let message = format!("{rollback}{}", self.message("", &self.plain_sample, request));
        Ok(Response { rows: send(session, message).await?, has_read: false })
    }

    /// Where the default is serializable and deferrable, a transaction that only reads would wait for every writer. With a
    /// limit from its first statement on: to prepare a statement takes a lock on its tables, and a server that waits
    /// for one does not notice that the relay has given the read up.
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

    /// A read by a kept plan, with its bounds written out. `None` where it would be long.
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

/// A name that says what the statement does: one text, one name.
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
    fn the_kept_read_is_changed_where_it_has_to_be() {
        let sql = ReadSql::new(&SchemaName::default());
        let before = &sql.all.forward_sized;
        assert!(before.contains("e.created_at"));
        let prepared = &sql.plans.prepare;
        assert!(prepared.contains("timestamptz_send(e.created_at)"));
    }

    /// No test can bring it about that the sequence's row is read while it is ahead: that takes a debugger on two sessions.
    #[test]
    fn a_note_waits_for_who_takes_an_id() {
        let sql = ReadSql::new(&SchemaName::default());
        assert!(sql.plans.plain_sample.contains("coalesce(pg_sequence_last_value(tableoid), last_value - 1)"));
    }
}
