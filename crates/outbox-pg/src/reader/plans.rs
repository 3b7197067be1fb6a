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
use crate::reader::cursor::Start;

/// The most events of a read by a kept plan, and the most bytes: the server holds them all before it sends the first.
const MAX_EVENTS: usize = 100;
const MAX_BYTES: usize = 1024 * 1024;

/// The most ids that such a read may have to leave out: its plan compares them one by one.
const MAX_LEFT_OUT: usize = 100;

/// The texts that make a read, with the names of what is prepared.
#[derive(Debug)]
pub(crate) struct Plans {
    prepare: String,
    kept_note: String,
    plain_note: String,
    begin: Arc<str>,
    forward: String,
}

/// What a message asks for beside a note, which is its first row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wanted<'a> {
    Note,
    /// The begin of a snapshot behind it, which is the second.
    Begin,
    /// That, the rows of a read, and the end of the snapshot.
    Read(&'a Guess),
}

/// The answers to such a message.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) rows: Vec<PgRow>,
    /// The rows of a read are among them, and the snapshot has ended.
    pub(crate) has_read: bool,
}

/// A forward read that is made before anything tells that it is the right one.
#[derive(Debug)]
pub(crate) struct Guess {
    /// Where it begins.
    pub(crate) start: Start,
    /// The most events that it returns.
    pub(crate) max_events: usize,
    execute: String,
}

impl Plans {
    /// `forward` is the statement that reads forward and counts bytes.
    pub(crate) fn new(schema: &SchemaName, begin: &Arc<str>, forward: &str) -> Self {
        let note = schema.sql(include_str!("sql/note.sql"));
        let processes = format!("({})", schema.sql(include_str!("sql/note_processes.sql")).trim_end());
        let plain_note = filled(&note, &[("{processes}", &processes)]);
        let note = filled(&note, &[("{processes}", "'{}'::int[]")]);
        let events = schema.literal("events");
        let changes = [
            // What several statements return in one message comes as text. That of a time would depend on the role's settings.
            ("e.created_at", "timestamptz_send(e.created_at)"),
        ];
        let forward = filled(forward, &changes);
        let (note_name, forward_name) = (name(&note), name(&forward));
        Self {
            prepare: format!(
                "PREPARE {note_name} (regclass) AS {note};\n\
                 PREPARE {forward_name} (bigint, bigint[], bigint, bigint, bigint) AS {forward};\n"
            ),
            kept_note: format!("EXECUTE {note_name} ({events})"),
            plain_note: filled(&plain_note, &[("$1", &events)]),
            begin: Arc::clone(begin),
            forward: forward_name,
        }
    }

    /// Makes a note, and what else is wanted. `knows_server`: the caller has a note that tells the server's processes.
    pub(crate) async fn open(
        &self,
        session: &mut Session<'_>,
        knows_server: bool,
        wanted: Wanted<'_>,
    ) -> Result<Opened, sqlx::Error> {
        let mut undo = "";
        if !session.is_pooled() {
            let before = session.plans();
            let prepare = if before.is_none() { &*self.prepare } else { "" };
            let note = if before.is_some() && knows_server { &self.kept_note } else { &self.plain_note };
            match ask(session, self.message(prepare, note, wanted)).await {
                Ok(rows) => {
                    let pid = rows.first().map(|note| note.try_get("pid")).transpose()?;
                    pid.into_iter().for_each(|pid| session.met(pid));
                    if before.is_none() || before == pid {
                        return Ok(Opened { rows, has_read: matches!(wanted, Wanted::Read(_)) });
                    }
                    // Another session, in which somebody else has prepared the same: it may be of after a crash.
                    undo = "ROLLBACK;\n";
                }
                // Another session than the one that has prepared them, or one in which they were prepared before.
                Err(error) if sqlstate::PREPARED_MISMATCH.matches(&error) => undo = "ROLLBACK;\n",
                Err(error) => return Err(error),
            }
            session.found_pooled();
        }
        let wanted = if let Wanted::Read(_) = wanted { Wanted::Begin } else { wanted };
        let message = format!("{undo}{}", self.message("", &self.plain_note, wanted));
        Ok(Opened { rows: ask(session, message).await?, has_read: false })
    }

    /// Where the default is serializable and deferrable, a transaction that only reads would wait for every writer. With a
    /// limit from its first statement on: to prepare a statement takes a lock on its tables, and a server that waits
    /// for one does not notice that the relay has given the read up.
    fn message(&self, prepare: &str, note: &str, wanted: Wanted<'_>) -> String {
        let begin = &self.begin;
        let behind = match wanted {
            Wanted::Note => String::new(),
            Wanted::Begin => format!(";\n{begin}"),
            Wanted::Read(Guess { execute, .. }) => format!(";\n{begin};\n{execute};\nCOMMIT"),
        };
        format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;\nSET LOCAL statement_timeout = '20s';\n{prepare}{note};\nCOMMIT{behind}"
        )
    }

    /// A read by a kept plan, with its bounds written out. `None` where it would be long.
    pub(crate) fn guess(&self, start: Start, max_events: usize, max_bytes: usize) -> Option<Guess> {
        let Start { after, leave_out, through, .. } = &start;
        if leave_out.len() > MAX_LEFT_OUT {
            return None;
        }
        let (name, left_out) = (&self.forward, array_literal(leave_out));
        let (max_events, bytes) = (max_events.min(MAX_EVENTS), max_bytes.min(MAX_BYTES));
        let execute = format!("EXECUTE {name} ({after}, {left_out}, {max_events}, {bytes}, {through})");
        Some(Guess { start, max_events, execute })
    }
}

async fn ask(session: &mut Session<'_>, message: String) -> Result<Vec<PgRow>, sqlx::Error> {
    session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await
}

/// A name that says what the statement does: one text, one name.
fn name(statement: &str) -> String {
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
        let kept = &sql.plans.prepare;
        assert!(kept.contains("timestamptz_send(e.created_at)"));
    }

    /// No test can bring it about that the sequence's row is read while it is ahead: that takes a debugger on two sessions.
    #[test]
    fn a_note_waits_for_who_takes_an_id() {
        let sql = ReadSql::new(&SchemaName::default());
        assert!(sql.plans.plain_note.contains("coalesce(pg_sequence_last_value(tableoid), last_value - 1)"));
    }
}
