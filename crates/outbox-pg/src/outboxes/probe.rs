//! Probes outboxes: finds out whether they have work, without running a relay for them.
//!
//! A task that watches a database calls [`probe`] with a batch of its outboxes. That takes three steps:
//!
//! 1. The catalogs show which outboxes exist and can be read.
//! 2. A quick probe confirms that those that are expected to be empty still are.
//! 3. A full probe counts the events of all others. It also looks for their owners: the relays, in any process,
//!    that have a lease on them.
//!
//! Each step is one query for all its outboxes. If that query fails in step 2 or 3, it is repeated for each outbox.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::StoreError;
use outbox_core::unstable::LeaseState;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection, Row as _};

use super::channel::Channel;
use crate::SchemaName;
use crate::db::error::{replica, store_error};
use crate::db::schema::{filled, without_header};
use crate::db::{session, sqlstate, statement};

/// A longer time until an event is due is reported as this one. A later probe then reports what remains of it.
const MAX_DUE_IN: Duration = Duration::from_secs(3_600);

/// Probes the outboxes, and returns their results in the order of `targets`. Fails only if the connection has failed.
pub(super) async fn probe(connection: &mut PgConnection, targets: &[Target]) -> Result<Vec<ProbeResult>, StoreError> {
    let catalog = read_catalog(connection, targets).await?;
    let mut results_by_place = BTreeMap::new();

    let mut for_quick_probe = Vec::new();
    let mut for_full_probe = Vec::new();
    for (place, (target, row)) in targets.iter().zip(catalog).enumerate() {
        if let Err(problem) = row.check_readable(&target.schema) {
            results_by_place.insert(place, Err(problem));
            continue;
        }

        let outbox = Readable { place, schema: &target.schema, channel: row.channel() };
        match target.kind {
            ProbeKind::Quick => for_quick_probe.push(outbox),
            ProbeKind::Full => for_full_probe.push(outbox),
        }
    }

    let quick_rows = query_each(connection, include_str!("sql/probe_empty.sql"), &for_quick_probe).await?;
    for (outbox, row) in for_quick_probe.into_iter().zip(quick_rows) {
        if is_confirmed_empty(row) {
            results_by_place.insert(outbox.place, Ok(Probe::of_empty_outbox(outbox.channel)));
        } else {
            for_full_probe.push(outbox);
        }
    }

    let full_rows = query_each(connection, include_str!("sql/probe.sql"), &for_full_probe).await?;
    for (outbox, row) in for_full_probe.into_iter().zip(full_rows) {
        results_by_place.insert(outbox.place, interpret_full_probe(row, outbox.channel));
    }

    Ok(results_by_place.into_values().collect())
}

/// An outbox to probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) schema: SchemaName,
    pub(super) kind: ProbeKind,
}

/// How an outbox is probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeKind {
    /// Confirms that the outbox is empty, and does not look for an owner. If it is not empty, a full probe follows.
    Quick,
    Full,
}

/// What a probe saw in one outbox, or the reason why that outbox cannot be read.
pub(super) type ProbeResult = Result<Probe, String>;

/// What a probe saw in one outbox.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Probe {
    /// The channel that its commits notify. `None` if the trigger that sends the notifications is missing or disabled.
    pub(super) channel: Option<Channel>,
    pub(super) backlog: Backlog,
    /// A live relay owns at least part of the outbox.
    pub(super) has_owner: bool,
    /// An owner reports that it cannot deliver, and has not stepped back in favour of other relays.
    pub(super) has_failing_owner: bool,
    /// The time until the next retry or scheduled event that is not due yet.
    pub(super) due_in: Option<Duration>,
    pub(super) work: Work,
}

impl Probe {
    /// Whether the outbox may have an event of any kind: pending, scheduled, failed or dead.
    pub(super) fn has_events(&self) -> bool {
        self.work.needs_relay() || self.due_in.is_some() || !self.backlog.is_empty()
    }

    fn of_empty_outbox(channel: Option<Channel>) -> Self {
        Self { channel, ..Self::default() }
    }

    fn timed_out(channel: Option<Channel>) -> Self {
        Self { channel, work: Work::Unknown, ..Self::default() }
    }

    /// Decodes the row of `probe.sql`.
    fn decode(row: &PgRow, channel: Option<Channel>) -> sqlx::Result<Self> {
        // Each owner stores its state with its lease, as JSON.
        let owners_json: Vec<String> = row.try_get("states")?;
        let owners: Vec<LeaseState> = owners_json.iter().map(|json| LeaseState::from_json(json)).collect();
        let has_failing_owner = owners
            .iter()
            .filter_map(|owner| owner.report.as_ref())
            .any(|report| report.fault.is_some() && !report.has_yielded);

        let backlog = Backlog {
            pending: count(row, "pending")?,
            oldest_age: duration(row, "oldest_ms")?.unwrap_or_default(),
            overdue: duration(row, "overdue_ms")?.unwrap_or_default(),
            retrying: count(row, "retrying")?,
            blocked: count(row, "blocked")?,
            dead_letters: count(row, "dead_letters")?,
            rank: owners.iter().filter_map(|owner| owner.rank).min(),
        };

        Ok(Self {
            channel,
            backlog,
            has_owner: row.try_get("is_leased")?,
            has_failing_owner,
            due_in: duration(row, "due_ms")?.map(|due_in| due_in.min(MAX_DUE_IN)),
            work: match row.try_get("work")? {
                Some(fingerprint) => Work::Found(WorkFingerprint(fingerprint)),
                None => Work::Nothing,
            },
        })
    }
}

/// Whether an outbox has events that are pending or due.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Work {
    #[default]
    Nothing,
    Found(WorkFingerprint),
    /// The probe has timed out, so its counts mean nothing either. The outbox is assumed to have new work.
    Unknown,
}

impl Work {
    pub(super) const fn needs_relay(&self) -> bool {
        matches!(self, Self::Found(_) | Self::Unknown)
    }

    pub(super) const fn fingerprint(&self) -> Option<&WorkFingerprint> {
        match self {
            Self::Found(fingerprint) => Some(fingerprint),
            Self::Nothing | Self::Unknown => None,
        }
    }
}

/// An opaque text that changes whenever a relay might be able to publish something that it could not before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WorkFingerprint(pub(super) String);

/// The numbers and ages of an outbox's waiting events. Each count is capped at 10,000.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// Events that are committed and not yet acknowledged.
    pub pending: u64,
    /// The age of the first of them.
    pub oldest_age: Duration,
    /// For how long the first scheduled event has been due, or zero.
    pub overdue: Duration,
    /// Failed events that wait for their next attempt.
    pub retrying: u64,
    /// Failed events that block their aggregates.
    pub blocked: u64,
    /// Dead letters.
    pub dead_letters: u64,
    /// How many other busy outboxes share this outbox's process. An outbox is busy if it has published repeatedly of
    /// late.
    ///
    /// It is used to move outboxes to processes with fewer. If several processes serve this outbox, it is the lowest of
    /// their numbers. `None` unless this outbox is busy itself.
    #[doc(hidden)]
    pub rank: Option<u32>,
}

impl Backlog {
    fn is_empty(&self) -> bool {
        let Self { pending, oldest_age, overdue, retrying, blocked, dead_letters, rank: _ } = *self;
        [pending, retrying, blocked, dead_letters] == [0; 4] && oldest_age.is_zero() && overdue.is_zero()
    }
}

/// An outbox that exists, and that this role can read.
struct Readable<'a> {
    /// Its index among the targets.
    place: usize,
    schema: &'a SchemaName,
    channel: Option<Channel>,
}

/// Returns one row for each target, in the same order.
async fn read_catalog(connection: &mut PgConnection, targets: &[Target]) -> Result<Vec<CatalogRow>, StoreError> {
    let names: Vec<&str> = targets.iter().map(|target| target.schema.as_str()).collect();
    let lookup = statement::query(include_str!("sql/probe_catalog.sql")).bind(names);
    let rows: Vec<CatalogRow> = session::fetch_all(connection, lookup).await.map_err(to_store_error)?;

    if rows.iter().any(|row| row.is_replica) {
        return Err(replica());
    }
    Ok(rows)
}

/// A row of `probe_catalog.sql`.
#[derive(FromRow)]
struct CatalogRow {
    is_replica: bool,
    has_schema: bool,
    /// The OID of `events`, if the table exists.
    events_oid: Option<i64>,
    is_migrated: bool,
    may_read: bool,
    has_row_security: bool,
    has_notify_trigger: bool,
}

impl CatalogRow {
    fn check_readable(&self, schema: &SchemaName) -> Result<(), String> {
        let schema = schema.quoted();
        if !self.has_schema {
            return Err(format!("schema {schema} does not exist; run `outbox-relay migrate up`"));
        }
        if self.events_oid.is_none() || !self.is_migrated {
            return Err(format!("schema {schema} is not migrated; run `outbox-relay migrate up`"));
        }
        if !self.may_read {
            return Err(format!(
                "the relay's role may not read schema {schema}; `outbox-relay check --connect` has the GRANT"
            ));
        }
        if self.has_row_security {
            return Err(format!("row-level security hides events in schema {schema} from the relay's role"));
        }
        Ok(())
    }

    fn channel(&self) -> Option<Channel> {
        let table_oid = self.events_oid?;
        self.has_notify_trigger.then_some(Channel { table_oid })
    }
}

/// Interprets one outbox's result of `probe_empty.sql`. After an error, the full probe that follows reports it.
fn is_confirmed_empty(result: sqlx::Result<PgRow>) -> bool {
    let is_empty: sqlx::Result<bool> = result.and_then(|row| row.try_get("is_empty"));
    is_empty.unwrap_or(false)
}

/// Interprets one outbox's result of `probe.sql`.
fn interpret_full_probe(result: sqlx::Result<PgRow>, channel: Option<Channel>) -> ProbeResult {
    match result.and_then(|row| Probe::decode(&row, channel)) {
        Ok(probe) => Ok(probe),
        // The probe can time out on deleted rows that vacuum cannot remove yet. Those do not slow a relay's reads down,
        // so the outbox still counts as readable.
        Err(error) if sqlstate::QUERY_CANCELED.matches(&error) => Ok(Probe::timed_out(channel)),
        Err(error) if sqlstate::LOCK_TIMEOUT.matches(&error) => {
            Err("another session holds an exclusive lock on one of the outbox's tables".to_owned())
        }
        Err(error) => Err(to_store_error(error).to_string()),
    }
}

/// Runs a one-row statement on each of the `outboxes`, and returns the results in the same order.
///
/// This takes one combined query. If that fails, the statement runs on each outbox alone, so that a broken outbox does
/// not hide the others.
async fn query_each(
    connection: &mut PgConnection,
    template: &str,
    outboxes: &[Readable<'_>],
) -> Result<Vec<sqlx::Result<PgRow>>, StoreError> {
    let statements: Vec<String> = outboxes.iter().map(|outbox| statement_with_place(template, outbox)).collect();

    if statements.len() > 1 {
        // After an error, the queries below show which outbox has caused it.
        if let Ok(rows) = send(connection, &statements.join(" UNION ALL ")).await? {
            return Ok(in_order_of(outboxes, rows));
        }
    }

    let mut results = Vec::new();
    for statement in &statements {
        let result = send(connection, statement).await?;
        results.push(result.and_then(|mut rows| rows.pop().ok_or(sqlx::Error::RowNotFound)));
    }
    Ok(results)
}

/// Returns each outbox's row of a combined query.
fn in_order_of(outboxes: &[Readable<'_>], rows: Vec<PgRow>) -> Vec<sqlx::Result<PgRow>> {
    let mut rows_by_place: BTreeMap<usize, PgRow> =
        rows.into_iter().filter_map(|row| place_of(&row).map(|place| (place, row))).collect();
    outboxes.iter().map(|outbox| rows_by_place.remove(&outbox.place).ok_or(sqlx::Error::RowNotFound)).collect()
}

/// Returns the statement for one outbox, with an additional column `place` that identifies the outbox.
fn statement_with_place(template: &str, outbox: &Readable<'_>) -> String {
    let inner = outbox.schema.sql(template);
    let outer = without_header(include_str!("sql/probe_each.sql"));
    let place = outbox.place.to_string();

    filled(outer, &[("{place}", place.as_str()), ("{statement}", inner.as_ref())])
}

/// Reads the column that [`statement_with_place`] adds. Every row of such a statement has a valid one.
fn place_of(row: &PgRow) -> Option<usize> {
    let place: i32 = row.try_get("place").ok()?;
    usize::try_from(place).ok()
}

/// Runs a query in a transaction of its own. The outer error means that the connection has failed, and the inner
/// one that only the query has.
async fn send(connection: &mut PgConnection, query: &str) -> Result<sqlx::Result<Vec<PgRow>>, StoreError> {
    let begin = without_header(include_str!("sql/probe_begin.sql"));
    let message = format!("{begin};\n{query};\nCOMMIT");
    let error = match connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await {
        Ok(rows) => return Ok(Ok(rows)),
        Err(error) => error,
    };

    // If the rollback works, only the query has failed.
    match connection.execute(sqlx::raw_sql("ROLLBACK")).await {
        Ok(_) => Ok(Err(error)),
        Err(_) => Err(to_store_error(error)),
    }
}

/// Decodes a count. It is never negative, so `unsigned_abs` only changes its type.
fn count(row: &PgRow, column: &str) -> sqlx::Result<u64> {
    row.try_get(column).map(i64::unsigned_abs)
}

/// Decodes a number of milliseconds. A negative one counts as zero.
fn duration(row: &PgRow, column: &str) -> sqlx::Result<Option<Duration>> {
    let millis: Option<i64> = row.try_get(column)?;
    Ok(millis.map(|millis| Duration::from_millis(millis.max(0).unsigned_abs())))
}

fn to_store_error(error: sqlx::Error) -> StoreError {
    store_error("reading the outbox", error)
}
