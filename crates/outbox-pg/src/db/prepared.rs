//! Prepared statements that are safe behind a transaction pooler.
//!
//! A prepared statement exists only in the backend that prepared it, and a pooler can give each transaction to another
//! backend. The driver names its statements by a counter, so behind a pooler such a name can refer to another client's
//! statement. This module instead uses SQL `PREPARE`, with a hash of the text as the name. That name refers to the
//! right statement or to none.
//!
//! [`transaction`] sends several statements in one protocol message, which takes one round trip. The outcomes of
//! earlier messages decide its `Mode`:
//!
//! | Mode | Situation | SQL for each statement |
//! |---|---|---|
//! | `Direct` | No pooler has been seen | `EXECUTE`, after `PREPARE` if this connection has not sent it yet |
//! | `Pooled` | There is a pooler | `EXECUTE` alone, which fails if the backend lacks the statement |
//! | `WarmingUp` | A backend has just lacked a statement | `EXECUTE`, after `PREPARE` if the backend lacks it |
//! | `Unprepared` | Preparing is untested, refused or not worthwhile | The statement's whole text |
//!
//! Behind a pooler, the server's log lines about `prepared statement "outbox_…"` are harmless.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::LazyLock;
use std::time::Duration;

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::time::Instant;

use crate::db::fence::{self, ServerFence};
use crate::db::lock_wait::LockWait;
use crate::db::preparing::{Failure, Mode, ModeSelector};
use crate::db::schema::{SchemaName, filled, text_literal, without_header};
use crate::db::session::Session;
use crate::db::sqlstate;

/// Overrides the role's default isolation level, under which a wait for a row lock could end in a serialization error.
/// No `BEGIN` is needed, because the statements of one message share a transaction.
const SET_ISOLATION: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// A statement with longer array arguments than this is planned anew. The cached generic plan assumes short arrays.
const MAX_GENERIC_ARRAY_LEN: usize = 64;

/// The statement that applies [`Settings`].
static APPLY_SETTINGS: LazyLock<Prepared> = LazyLock::new(|| {
    let template = without_header(include_str!("sql/call_settings.sql"));

    // The statement fails with this text if the server has been replaced, and `ServerFence` recognizes it.
    let error_text = fence::REPLACED;
    Prepared::new(filled(template, &[("{replaced}", error_text)]))
});

/// A statement, and its arguments as SQL literals.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    statement: &'a Prepared,
    arguments: &'a [String],
}

impl<'a> Call<'a> {
    pub(crate) const fn new(statement: &'a Prepared, arguments: &'a [String]) -> Self {
        Self { statement, arguments }
    }

    pub(crate) const fn without_arguments(statement: &'a Prepared) -> Self {
        Self::new(statement, &[])
    }
}

/// A statement that can be prepared. It has one method for each `Mode`, which takes the arguments as SQL literals and
/// returns the SQL to send.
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

    pub(crate) fn in_schema(schema: &SchemaName, template: &str) -> Self {
        Self::new(schema.sql(template).as_ref().to_owned())
    }

    /// Returns the statement's text with the arguments filled in.
    pub(crate) fn unprepared_sql(&self, arguments: &[String]) -> String {
        let values: Vec<_> =
            arguments.iter().enumerate().map(|(index, value)| (format!("${}", index + 1), value.as_str())).collect();

        filled(&self.text, &values)
    }

    /// Returns the SQL for a connection that has its own backend. The first time, it includes `PREPARE`, and `session`
    /// is marked as having the statement. The caller must therefore send the SQL.
    pub(crate) fn direct_sql_marking_prepared(&self, session: &mut Session<'_>, arguments: &[String]) -> String {
        if session.has_prepared(&self.name) {
            return self.execute_sql(arguments);
        }

        session.record_prepared(&self.name);
        format!("{};\n{}", self.prepare_sql(), self.execute_sql(arguments))
    }

    /// Returns the SQL for use behind a pooler. It fails on a backend that lacks the statement.
    pub(crate) fn pooled_sql(&self, arguments: &[String]) -> String {
        self.execute_sql(arguments)
    }

    /// Returns SQL that works on any backend of a pooler, because it prepares the statement there if necessary.
    pub(crate) fn warm_up_sql(&self, arguments: &[String]) -> String {
        format!("{};\n{}", self.prepare_if_missing(), self.execute_sql(arguments))
    }

    fn prepare_sql(&self) -> String {
        format!("PREPARE {} AS {}", self.name, self.text)
    }

    fn prepare_if_missing(&self) -> String {
        let name = text_literal(&self.name);
        let prepare = text_literal(&self.prepare_sql());
        let block = filled(include_str!("sql/prepare_if_missing.sql"), &[("{name}", &*name), ("{prepare}", &*prepare)]);

        format!("DO {}", text_literal(&block))
    }

    fn execute_sql(&self, arguments: &[String]) -> String {
        match arguments {
            [] => format!("EXECUTE {}", self.name),
            _ => format!("EXECUTE {} ({})", self.name, arguments.join(", ")),
        }
    }
}

/// The settings of a [`transaction`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings<'a> {
    pub(crate) statement_timeout: Duration,
    pub(crate) lock_wait: LockWait,
    /// The length of the statements' array arguments, which decides whether cached plans are used.
    pub(crate) array_len: usize,
    /// Makes the transaction fail if the server has restarted or failed over since the events were read.
    pub(crate) fence: Option<&'a ServerFence>,
}

impl Settings<'_> {
    pub(crate) const fn new(statement_timeout: Duration, lock_wait: LockWait) -> Self {
        Self { statement_timeout, lock_wait, array_len: 1, fence: None }
    }

    /// Returns a statement that applies the settings to an open transaction.
    pub(crate) fn unprepared_sql(self) -> String {
        APPLY_SETTINGS.unprepared_sql(&self.to_arguments())
    }

    /// Returns the arguments of `call_settings.sql`.
    fn to_arguments(self) -> [String; 4] {
        // PostgreSQL treats a timeout of zero as no timeout.
        let statement_timeout = self.statement_timeout.as_millis().max(1).to_string();
        let has_long_arrays = self.array_len > MAX_GENERIC_ARRAY_LEN;
        let plan_cache_mode = if has_long_arrays { "force_custom_plan" } else { "force_generic_plan" };
        let fence = match self.fence {
            Some(fence) => fence.literal(),
            None => "NULL".to_owned(),
        };

        [
            text_literal(self.lock_wait.milliseconds()),
            text_literal(&statement_timeout),
            text_literal(plan_cache_mode),
            fence,
        ]
    }
}

/// Runs the calls as one transaction, and returns their rows. The server completes a message without waiting for the
/// client, so a relay that freezes holds no lock.
///
/// This is for all calls except reads of events, which build their own messages.
///
/// Drop the session after an error, because it is then unknown which statements it has prepared.
pub(crate) async fn transaction(
    session: &mut Session<'_>,
    settings: Settings<'_>,
    calls: &[Call<'_>],
) -> sqlx::Result<Vec<PgRow>> {
    let settings_arguments = settings.to_arguments();

    let mode = session.mode_selector().mode_for_non_read(Instant::now());
    if mode == Mode::Unprepared {
        // Such a message shows nothing about whether preparing works, so its result is not recorded.
        return send(session, mode, &settings_arguments, calls).await;
    }

    let mut result = send(session, mode, &settings_arguments, calls).await;

    // A pooler has given the message to an unexpected backend, where `EXECUTE` found no such statement or `PREPARE`
    // found that it exists. Switch to warming up, which works on any backend, and send the message again.
    if result.as_ref().is_err_and(|error| sqlstate::PREPARED_MISMATCH.matches(error)) {
        session.mode_selector().record_miss(Instant::now());
        result = send(session, Mode::WarmingUp, &settings_arguments, calls).await;
    }

    record_result(session.mode_selector(), &result);
    result
}

/// Sends the settings and the calls in one message. Returns the rows of the calls.
async fn send(
    session: &mut Session<'_>,
    mode: Mode,
    settings_arguments: &[String],
    calls: &[Call<'_>],
) -> sqlx::Result<Vec<PgRow>> {
    // The settings come first, because `PREPARE` can wait for a lock and must already be subject to the timeouts.
    let apply_settings = Call::new(&APPLY_SETTINGS, settings_arguments);

    let mut message = vec![SET_ISOLATION.to_owned()];
    for &Call { statement, arguments } in [apply_settings].iter().chain(calls) {
        message.push(match mode {
            Mode::Direct => statement.direct_sql_marking_prepared(session, arguments),
            Mode::Pooled => statement.pooled_sql(arguments),
            Mode::WarmingUp => statement.warm_up_sql(arguments),
            Mode::Unprepared => statement.unprepared_sql(arguments),
        });
    }

    let rows = session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message.join(";\n")))).await?;

    // The first row is that of the settings.
    Ok(rows.into_iter().skip(1).collect())
}

/// Records the final result of a message with prepared statements.
///
/// - A success shows that preparing works, and counts towards the end of a warm-up.
/// - Any error makes later messages `Unprepared` for a while if preparing has never worked.
/// - A syntax or access error also does so during a warm-up, because that needs the privilege to use PL/pgSQL.
pub(crate) fn record_result(selector: &ModeSelector, result: &sqlx::Result<Vec<PgRow>>) {
    match result {
        Ok(_) => selector.record_hit(),
        Err(error) if sqlstate::SYNTAX_OR_ACCESS.matches(error) => {
            selector.record_failure(Instant::now(), Failure::SyntaxOrAccess);
        }
        Err(_) => selector.record_failure(Instant::now(), Failure::Other),
    }
}
