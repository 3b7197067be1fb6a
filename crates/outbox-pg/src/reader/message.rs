//! Sends a reader's prepared statements as one message, in one round trip.
//!
//! A transaction pooler can give each message to another backend, which may lack the statements. The session's [`Mode`]
//! says what is known about that. If a message turns out to have reached an unexpected backend, it is sent again in a
//! form that works on any.
//!
//! The reader must also notice a crash of the server, after which event IDs can be used again. A crash replaces all
//! background processes, so a statement can list them to check for one.

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::time::Instant;

use crate::db::prepared::{self, Prepared};
use crate::db::preparing::Mode;
use crate::db::schema::filled;
use crate::db::session::Session;
use crate::db::sqlstate;

/// SQL that is sent in one round trip.
pub(super) struct Message<'a> {
    /// `PREPARE` locks the statement's tables, and a backend that waits for a lock does not notice that the relay has
    /// abandoned the read. A part that sets a timeout must therefore precede any that reads a table.
    pub(super) parts: &'a [Part<'a>],
    /// The number of leading rows that come from settings. The next row must have the columns of `identity.sql`.
    pub(super) ignored_rows: usize,
    /// The message has a `BEGIN`, so its transaction must be rolled back before the message can be sent again.
    pub(super) leaves_transaction_open: bool,
}

impl Message<'_> {
    /// Sends the message, a second time if necessary, and returns its rows.
    pub(super) async fn send(&self, session: &mut Session<'_>, crash_check: CrashCheck) -> sqlx::Result<Vec<PgRow>> {
        match self.first_attempt(session, crash_check).await? {
            Attempt::Succeeded(rows) => Ok(rows),
            Attempt::WrongBackend => self.second_attempt(session).await,
        }
    }

    /// Sends the message in the cheapest form that the mode allows.
    async fn first_attempt(&self, session: &mut Session<'_>, crash_check: CrashCheck) -> sqlx::Result<Attempt> {
        // The check may be omitted only if the same backend answers as last time, so that backend must be known.
        let may_omit_check = crash_check == CrashCheck::Optional && session.knows_backend();

        let mode = session.mode_selector().mode_for_read(Instant::now());
        let sql = match mode {
            Mode::Direct if may_omit_check => self.render(|statement, arguments| {
                statement.without_crash_check.direct_sql_marking_prepared(session, arguments)
            }),
            Mode::Pooled => self.render(|statement, arguments| statement.with_crash_check.pooled_sql(arguments)),
            Mode::WarmingUp => self.render(|statement, arguments| statement.with_crash_check.warm_up_sql(arguments)),
            // A direct connection needs the check only at first, so it prepares only the variant without it.
            Mode::Direct | Mode::Unprepared => {
                let sql = self.render(|statement, arguments| statement.with_crash_check.unprepared_sql(arguments));
                return self.round_trip(session, sql).await.map(Attempt::Succeeded);
            }
        };
        let result = self.round_trip(session, sql).await;

        // `EXECUTE` found no such statement, or `PREPARE` found that it exists.
        if result.as_ref().is_err_and(|error| sqlstate::PREPARED_MISMATCH.matches(error)) {
            session.mode_selector().record_miss(Instant::now());
            return Ok(Attempt::WrongBackend);
        }

        // The message assumed a direct connection, but this round trip or another has since revealed a pooler. The
        // backend that answered may have started after a crash, and the message did not check for one.
        let wrongly_omitted_check = result.is_ok() && mode == Mode::Direct && session.mode_selector().is_pooled();
        if wrongly_omitted_check {
            return Ok(Attempt::WrongBackend);
        }

        prepared::record_result(session.mode_selector(), &result);
        result.map(Attempt::Succeeded)
    }

    /// Repeats the message with the crash check, and prepares each statement that the backend lacks.
    async fn second_attempt(&self, session: &mut Session<'_>) -> sqlx::Result<Vec<PgRow>> {
        let mut sql = self.render(|statement, arguments| statement.with_crash_check.warm_up_sql(arguments));
        if self.leaves_transaction_open {
            sql.insert(0, "ROLLBACK".to_owned());
        }

        let result = self.round_trip(session, sql).await;
        prepared::record_result(session.mode_selector(), &result);
        result
    }

    /// Returns the SQL of each part.
    fn render(&self, mut render_call: impl FnMut(&Statement, &[String]) -> String) -> Vec<String> {
        self.parts
            .iter()
            .map(|part| match *part {
                Part::Text(text) => text.to_owned(),
                Part::Call(statement, arguments) => render_call(statement, arguments),
            })
            .collect()
    }

    /// Sends the rendered parts, and records which backend answered. A change of backend reveals a pooler.
    async fn round_trip(&self, session: &mut Session<'_>, sql: Vec<String>) -> sqlx::Result<Vec<PgRow>> {
        let mut rows = session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(sql.join(";\n")))).await?;
        rows.drain(..self.ignored_rows.min(rows.len()));

        let first = rows.first().ok_or(sqlx::Error::RowNotFound)?;
        session.record_backend(first.try_get("pid")?);
        Ok(rows)
    }
}

/// The result of a message's first attempt.
enum Attempt {
    Succeeded(Vec<PgRow>),
    /// A pooler gave the message to an unexpected backend, so it must be sent again.
    WrongBackend,
}

#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    /// SQL that is never prepared.
    Text(&'a str),
    /// A statement, and its arguments as SQL literals.
    Call(&'a Statement, &'a [String]),
}

/// Whether a message must check for a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrashCheck {
    Required,
    /// The connection was already open at the last check. A crash closes all connections, so if this one still works,
    /// there was none. That does not hold behind a pooler, which keeps the connection open and replaces its backend.
    Optional,
}

/// A statement in two variants, with and without the crash check.
#[derive(Debug)]
pub(super) struct Statement {
    with_crash_check: Prepared,
    pub(super) without_crash_check: Prepared,
}

impl Statement {
    /// `processes` is the subquery that lists the processes, for the placeholder `{processes}` in `text`.
    pub(super) fn new(text: &str, processes: &str) -> Self {
        Self {
            with_crash_check: Prepared::new(filled(text, &[("{processes}", processes)])),
            without_crash_check: Prepared::new(filled(text, &[("{processes}", "'{}'::int[]")])),
        }
    }
}
