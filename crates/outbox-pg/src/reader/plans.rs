//! The statements that run most often: the quick read and the sample. Planning either costs several times as much as
//! executing it, so they are prepared.
//!
//! They are created with SQL `PREPARE` and named by a hash of their text. The driver would number them instead, and
//! behind a transaction pooler a number can refer to another client's statement. A hashed name refers to the same
//! statement or to none.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use outbox_core::Buckets;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use crate::db::schema::{SchemaName, array_literal, filled};
use crate::db::session::Session;
use crate::db::sqlstate;
use crate::reader::cursor::QuickBounds;
use crate::reader::matching::Matching;

/// The isolation level is explicit, because under a default of `SERIALIZABLE DEFERRABLE` a read-only transaction would
/// wait for every writer. The statements of one message share a transaction, so a quick read needs no `BEGIN`.
const BEGIN_QUICK: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED READ ONLY";
const BEGIN_SAMPLE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL statement_timeout = '20s';
SET LOCAL bytea_output = 'hex'";

#[derive(Debug)]
struct Statement {
    name: String,
    prepared: String,
    /// Also lists the server's processes.
    plain: String,
}

impl Statement {
    fn new(text: &str, processes: &str) -> Self {
        let [prepared, plain] = ["'{}'::int[]", processes].map(|list| filled(text, &[("{processes}", list)]));
        let mut hasher = DefaultHasher::new();
        prepared.hash(&mut hasher);
        Self { name: format!("outbox_{:016x}", hasher.finish()), prepared, plain }
    }
}

/// A part of a message. `PREPARE` locks the statement's tables, and a backend that waits for a lock does not notice
/// that the relay has abandoned the read, so an earlier part must set the timeout.
#[derive(Clone, Copy)]
enum Part<'a> {
    Text(&'a str),
    /// A statement, and its arguments as SQL literals.
    Call(&'a Statement, &'a [String]),
}

impl Part<'_> {
    fn plain(self) -> String {
        match self {
            Self::Text(text) => text.to_owned(),
            Self::Call(statement, arguments) => {
                // `$10` must be tried before `$1`.
                let numbered = arguments.iter().enumerate().rev();
                let values: Vec<_> = numbered.map(|(at, value)| (format!("${}", at + 1), value.as_str())).collect();
                filled(&statement.plain, &values)
            }
        }
    }

    fn prepared(self, session: &mut Session<'_>) -> String {
        let Self::Call(Statement { name, prepared, .. }, arguments) = self else { return self.plain() };
        let prepare = if session.prepares(name) { format!("PREPARE {name} AS {prepared};\n") } else { String::new() };
        let arguments = if arguments.is_empty() { String::new() } else { format!(" ({})", arguments.join(", ")) };
        format!("{prepare}EXECUTE {name}{arguments}")
    }
}

/// What a quick read returns at most.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuickLimits {
    pub(crate) events: usize,
    pub(crate) row_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Plans {
    /// The first two arguments of the sample and the reads.
    tables: [String; 2],
    sample: Statement,
    settings: Statement,
    read_all: Statement,
    read_matching: Statement,
}

impl Plans {
    pub(crate) fn new(schema: &SchemaName) -> Self {
        let identity = schema.sql(include_str!("sql/identity.sql"));
        let processes = format!("({})", schema.sql(include_str!("sql/sample_processes.sql")).trim_end());
        let statement = |template, matching: &str| {
            let text = filled(&schema.sql(template), &[("{identity}", &identity), ("{matching}", matching)]);
            Statement::new(&text, &processes)
        };
        let read = include_str!("sql/read_quick.sql");
        Self {
            tables: ["events", "retries"].map(|table| schema.literal(table)),
            sample: statement(include_str!("sql/sample.sql"), ""),
            settings: statement(include_str!("sql/quick_settings.sql"), ""),
            read_all: statement(read, ""),
            read_matching: statement(read, &schema.sql(include_str!("sql/read_quick_matching.sql"))),
        }
    }

    /// Takes a sample in a transaction of its own and then runs `begin`, in one round trip. Returns the rows of both.
    pub(crate) async fn sample(
        &self,
        session: &mut Session<'_>,
        server_verified: bool,
        begin: &str,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let sample = Part::Call(&self.sample, &self.tables);
        send(session, server_verified, &[Part::Text(BEGIN_SAMPLE), sample, Part::Text("COMMIT"), Part::Text(begin)], 0)
            .await
    }

    /// Runs a quick read in one round trip, and returns the rows of `read_quick.sql`.
    pub(crate) async fn read(
        &self,
        session: &mut Session<'_>,
        server_verified: bool,
        bounds: &QuickBounds,
        limits: QuickLimits,
        (matching, buckets): (&Matching, Buckets),
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let quoted = |value: &dyn std::fmt::Display| format!("'{value}'");
        let mut arguments = self.tables.to_vec();
        arguments.extend([
            quoted(&bounds.after),
            array_literal(&bounds.excluded),
            quoted(&limits.events),
            quoted(&limits.row_bytes),
            quoted(&buckets.bits().cast_signed()),
            quoted(&bounds.max_sequence),
            quoted(&bounds.needs_snapshot),
        ]);
        let mut statement = &self.read_all;
        if matching.is_needed(Buckets::ALL) {
            statement = &self.read_matching;
            arguments.extend(matching.literals());
        }
        let parts = [Part::Text(BEGIN_QUICK), Part::Call(&self.settings, &[]), Part::Call(statement, &arguments)];
        send(session, server_verified, &parts, 1).await
    }
}

/// Sends one message, and returns its rows except for the first `ignored`. The next one must have `identity.sql`'s
/// columns.
///
/// Statements are prepared only on a backend that is known not to follow a crash, because they omit the process list.
/// `server_verified` means that the list was checked after this connection was opened.
async fn send(
    session: &mut Session<'_>,
    server_verified: bool,
    parts: &[Part<'_>],
    ignored: usize,
) -> Result<Vec<PgRow>, sqlx::Error> {
    let mut rollback = None;
    if server_verified && session.has_own_backend() {
        let message = parts.iter().map(|part| part.prepared(session)).collect();
        match run(session, message, ignored).await {
            Ok(rows) if session.has_own_backend() => return Ok(rows),
            // A pooler switched to a backend that may have started after a crash.
            Ok(_) => {}
            // A pooler switched backends: `EXECUTE` found no such statement, or `PREPARE` found that it exists.
            Err(error) if sqlstate::PREPARED_MISMATCH.matches(&error) => session.found_pooled(),
            Err(error) => return Err(error),
        }
        rollback = Some("ROLLBACK".to_owned());
    }
    run(session, rollback.into_iter().chain(parts.iter().map(|part| part.plain())).collect(), ignored).await
}

async fn run(session: &mut Session<'_>, message: Vec<String>, ignored: usize) -> Result<Vec<PgRow>, sqlx::Error> {
    let mut rows = session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message.join(";\n")))).await?;
    rows.drain(..ignored.min(rows.len()));
    session.met(rows.first().ok_or(sqlx::Error::RowNotFound)?.try_get("pid")?);
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::Plans;
    use crate::SchemaName;

    /// Checks only the SQL text. Reproducing the race, in which the sequence's row is briefly ahead of the allocated
    /// IDs, would need a debugger attached to two backends.
    #[test]
    fn watermark_query_reads_the_sequence_with_pg_sequence_last_value() {
        let plans = Plans::new(&SchemaName::default());
        assert!(plans.sample.prepared.contains("coalesce(pg_sequence_last_value(tableoid), last_value - 1)"));
    }
}
