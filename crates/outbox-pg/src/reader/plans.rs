//! The statements that run most often: the quick read and the sample. Planning either costs several times as much as
//! executing it, so they are prepared.

use outbox_core::Buckets;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::time::Instant;

use crate::db::lock_wait::LockWait;
use crate::db::prepared::{Prepared, recorded};
use crate::db::preparing::Mode;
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
    /// Lists the server's processes, which reveals a crash.
    checking: Prepared,
    /// Omits that list, so it is only for a backend that is known not to follow a crash.
    trusting: Prepared,
}

impl Statement {
    fn new(text: &str, processes: &str) -> Self {
        let named = |list| Prepared::new(filled(text, &[("{processes}", list)]));
        Self { checking: named(processes), trusting: named("'{}'::int[]") }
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
            Self::Call(statement, arguments) => statement.checking.plain(arguments),
        }
    }

    /// Renders the part for a connection that has its own backend.
    fn direct(self, session: &mut Session<'_>) -> String {
        match self {
            Self::Text(text) => text.to_owned(),
            Self::Call(statement, arguments) => statement.trusting.direct(session, arguments),
        }
    }

    /// Renders the part for any backend of a pooler. Without `may_be_missing`, it fails on one that lacks the statement.
    fn pooled(self, may_be_missing: bool) -> String {
        match self {
            Self::Text(text) => text.to_owned(),
            Self::Call(statement, arguments) => statement.checking.pooled(may_be_missing, arguments),
        }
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
    pub(crate) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        let identity = schema.sql(include_str!("sql/identity.sql"));
        let processes = format!("({})", schema.sql(include_str!("sql/sample_processes.sql")).trim_end());
        let statement = |template, matching: &str| {
            let text = filled(&schema.sql(template), &[("{identity}", &identity), ("{matching}", matching)]);
            Statement::new(&lock_wait.fill(&text), &processes)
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
/// `server_verified` means that the server's process list was checked after this connection was opened.
async fn send(
    session: &mut Session<'_>,
    server_verified: bool,
    parts: &[Part<'_>],
    ignored: usize,
) -> Result<Vec<PgRow>, sqlx::Error> {
    let mode = session.preparing().mode(Instant::now());
    let message = match mode {
        Mode::Direct if server_verified && session.has_met_backend() => {
            parts.iter().map(|part| part.direct(session)).collect()
        }
        Mode::Pooled | Mode::WarmingUp => parts.iter().map(|part| part.pooled(mode == Mode::WarmingUp)).collect(),
        Mode::Direct | Mode::Unprepared => {
            return run(session, parts.iter().map(|part| part.plain()).collect(), ignored).await;
        }
    };
    match run(session, message, ignored).await {
        // A pooler switched to a backend that may have started after a crash.
        Ok(_) if mode == Mode::Direct && session.preparing().is_pooled() => {}
        // `EXECUTE` found no such statement, or `PREPARE` found that it exists.
        Err(error) if sqlstate::PREPARED_MISMATCH.matches(&error) => session.preparing().missed(Instant::now()),
        result => return recorded(session, result),
    }
    // A quick read's transaction has ended with its message.
    let rollback = matches!(parts, [Part::Text(BEGIN_SAMPLE), ..]).then(|| "ROLLBACK".to_owned());
    let again = parts.iter().map(|part| part.pooled(true));
    let result = run(session, rollback.into_iter().chain(again).collect(), ignored).await;
    recorded(session, result)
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
        let plans = Plans::new(&SchemaName::default(), super::LockWait::Unlimited);
        assert!(plans.sample.trusting.text.contains("coalesce(pg_sequence_last_value(tableoid), last_value - 1)"));
    }
}
