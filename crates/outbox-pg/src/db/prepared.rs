//! Statements that are created with SQL `PREPARE` and named by a hash of their text.
//!
//! The driver would number them instead, and behind a transaction pooler a number can refer to another client's
//! statement. A hashed name refers to the same statement or to none, and is prepared on whichever backend turns out to
//! lack it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::time::Instant;

use crate::db::preparing::Mode;
use crate::db::schema::{filled, text_literal};
use crate::db::session::Session;
use crate::db::sqlstate;

/// A statement whose methods take the arguments as SQL literals, and return the text that runs it.
#[derive(Debug)]
pub(crate) struct Prepared {
    name: String,
    pub(crate) text: String,
}

impl Prepared {
    pub(crate) fn new(text: String) -> Self {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        Self { name: format!("outbox_{:016x}", hasher.finish()), text }
    }

    /// Runs it without preparing it.
    pub(crate) fn plain(&self, arguments: &[String]) -> String {
        // `$10` must be tried before `$1`.
        let numbered = arguments.iter().enumerate().rev();
        let values: Vec<_> = numbered.map(|(at, value)| (format!("${}", at + 1), value.as_str())).collect();
        filled(&self.text, &values)
    }

    /// Runs it on a connection that has its own backend.
    pub(crate) fn direct(&self, session: &mut Session<'_>, arguments: &[String]) -> String {
        if session.prepares(&self.name) {
            return format!("{};\n{}", self.prepare(), self.execute(arguments));
        }
        self.execute(arguments)
    }

    /// Runs it on any backend of a pooler. Without `may_be_missing`, it fails on one that lacks the statement.
    pub(crate) fn pooled(&self, may_be_missing: bool, arguments: &[String]) -> String {
        if may_be_missing {
            return format!("{};\n{}", self.prepare_if_missing(), self.execute(arguments));
        }
        self.execute(arguments)
    }

    fn prepare(&self) -> String {
        format!("PREPARE {} AS {}", self.name, self.text)
    }

    fn prepare_if_missing(&self) -> String {
        let values = [("{name}", text_literal(&self.name)), ("{prepare}", text_literal(&self.prepare()))];
        let values = values.each_ref().map(|(placeholder, value)| (*placeholder, value.as_str()));
        format!("DO {}", text_literal(&filled(include_str!("sql/prepare_if_missing.sql"), &values)))
    }

    fn execute(&self, arguments: &[String]) -> String {
        match arguments {
            [] => format!("EXECUTE {}", self.name),
            _ => format!("EXECUTE {} ({})", self.name, arguments.join(", ")),
        }
    }
}

/// Sends `begin`, the calls and `COMMIT` as one message, and returns all rows.
pub(crate) async fn transaction(
    session: &mut Session<'_>,
    begin: &str,
    calls: &[(&Prepared, &[String])],
) -> sqlx::Result<Vec<PgRow>> {
    let mode = session.preparing().mode(Instant::now());
    let mut statements = Vec::new();
    for (statement, arguments) in calls {
        statements.push(match mode {
            Mode::Direct => statement.direct(session, arguments),
            Mode::Pooled | Mode::WarmingUp => statement.pooled(mode == Mode::WarmingUp, arguments),
            Mode::Unprepared => statement.plain(arguments),
        });
    }
    let mut result = run(session, begin, &statements).await;
    if mode == Mode::Unprepared {
        return result;
    }
    if result.as_ref().is_err_and(|error| sqlstate::PREPARED_MISMATCH.matches(error)) {
        session.preparing().missed(Instant::now());
        let again: Vec<String> = calls.iter().map(|(statement, arguments)| statement.pooled(true, arguments)).collect();
        result = run(session, &format!("ROLLBACK;\n{begin}"), &again).await;
    }
    recorded(session, result)
}

async fn run(session: &mut Session<'_>, begin: &str, statements: &[String]) -> sqlx::Result<Vec<PgRow>> {
    let message = format!("{begin};\n{};\nCOMMIT", statements.join(";\n"));
    session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await
}

/// Records the outcome of a message with prepared statements, and passes it through.
pub(crate) fn recorded(session: &Session<'_>, result: sqlx::Result<Vec<PgRow>>) -> sqlx::Result<Vec<PgRow>> {
    match &result {
        Ok(_) => session.preparing().hit(),
        Err(_) => session.preparing().failed(Instant::now()),
    }
    result
}
