//! Checks whether a database is configured correctly for an outbox.
//!
//! [`facts`] runs the queries, and [`Facts::findings`] then turns their results into errors and warnings.

use std::cmp::Reverse;
use std::fmt;

use sqlx::{Connection as _, FromRow, PgConnection};

#[doc(hidden)]
pub use super::table_locks::lasting_locks;
use crate::SchemaName;
use crate::db::error::QueryError;
use crate::db::{sequence, session, statement};
use crate::layout::{self, Layout};
use crate::migrate::{self, MigrateError, MigrationStatus};

/// The supported major versions of PostgreSQL.
const SERVER_VERSIONS: std::ops::RangeInclusive<u32> = 14..=19;

/// Inspects a database. Needs only the `CONNECT` privilege; tables that the role cannot read are skipped.
///
/// # Errors
/// Returns the database error.
pub async fn facts(conn: &mut PgConnection, schema: &SchemaName) -> Result<Facts, QueryError> {
    let mut tx = session::begin_query(conn).await?;
    let conn = &mut *tx;

    let server: ServerFacts = statement::query_as(include_str!("sql/check_server.sql")).fetch_one(&mut *conn).await?;
    let table = TableFacts::read(conn, schema).await?;
    let missing_privileges = MissingPrivilegeRow::read_all(conn, schema).await?;

    // Read `_sqlx_migrations` only if the role may, because a permission error would abort the transaction.
    let can_read_migrations = !missing_privileges.iter().any(MissingPrivilegeRow::hides_migrations);
    let migrations = if can_read_migrations { Some(migrate::status(conn, schema).await?) } else { None };

    // A replica is reported as an error in any case, so its data is not checked.
    let has_events_table = table.is_some();
    let data_problems = if has_events_table && !server.in_recovery {
        let is_schema_current = migrations.as_ref().is_some_and(MigrationStatus::is_current);
        sequence::problems(conn, schema, is_schema_current).await?
    } else {
        Vec::new()
    };

    let layout = layout::read(conn, schema).await?;
    tx.commit().await?;

    let missing_privileges = missing_privileges.into_iter().map(|row| row.describe(schema, &server.role)).collect();
    Ok(Facts {
        server_major: server.major_version,
        in_recovery: server.in_recovery,
        read_only: server.read_only,
        synchronous_commit: server.synchronous_commit,
        encoding: server.encoding,
        fsync: server.fsync,
        allows_prepare: server.max_prepared_transactions > 0 && !layout.is_citus(),
        role: server.role,
        database: server.database,
        schema: schema.quoted().to_owned(),
        migrations,
        table,
        missing_privileges,
        data_problems,
        layout,
    })
}

/// Returns a warning, with the fix, for each publication whose subscribers would stop at the next history partition. It
/// matters only while relays keep a history. Needs no privileges.
///
/// # Errors
/// Returns the database error.
pub async fn partition_publications(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<String>, QueryError> {
    let query = statement::query(include_str!("sql/check_publications.sql")).bind(schema.as_str());
    let names: Vec<(String,)> = session::fetch_all(conn, query).await?;

    let mut warnings = Vec::new();
    for (name,) in names {
        warnings.push(format!(
            "publication {name} sends each partition of {}.history as a table of its own, so a PostgreSQL subscriber \
             stops replicating at the next new partition. Stop the relays and all writes to partitioned tables, run \
             `ALTER PUBLICATION {name} SET (publish_via_partition_root = true)`, and refresh each subscription with \
             copy_data = false before writes resume; it skips the changes until then.",
            schema.quoted()
        ));
    }
    Ok(warnings)
}

/// Tests whether two connections reach the same database. Neither may be in a transaction.
///
/// # Errors
/// Returns the error of either database.
pub async fn is_same_database(one: &mut PgConnection, other: &mut PgConnection) -> Result<bool, QueryError> {
    // Take an advisory lock with a random key on one connection, and look for it from the other. Such a lock is visible
    // only within its own database.
    let lock_key = fastrand::i64(..);
    let mut holder_tx = one.begin().await?;
    statement::query(include_str!("sql/check_mark.sql")).bind(lock_key).execute(&mut *holder_tx).await?;

    let query = statement::query_scalar(include_str!("sql/check_marked.sql")).bind(lock_key);
    let mut other_tx = session::begin_query(other).await?;
    let is_lock_visible = query.fetch_one(&mut *other_tx).await?;
    other_tx.commit().await?;

    holder_tx.rollback().await?;
    Ok(is_lock_visible)
}

/// The database settings and schema state that [`Facts::findings`] evaluates.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Facts {
    /// The server's major version, for example 15.
    pub server_major: u32,
    /// The server is a replica.
    pub in_recovery: bool,
    /// This session's transactions are read only.
    pub read_only: bool,
    /// The setting `synchronous_commit` of this session.
    pub synchronous_commit: String,
    /// The database's encoding, for example `UTF8`.
    pub encoding: String,
    /// The setting `fsync`.
    pub fsync: bool,
    /// Producers may use `PREPARE TRANSACTION`, because `max_prepared_transactions` is above 0. That does not count on
    /// Citus, which needs the setting for itself.
    pub allows_prepare: bool,
    /// The current role, quoted where needed.
    pub role: String,
    /// The database name.
    pub database: String,
    /// The quoted schema name.
    pub schema: String,
    /// The migration status, or `None` if the role cannot read it.
    pub migrations: Option<MigrationStatus>,
    /// The properties of the table `events` and of the outbox's other objects, or `None` if `events` does not exist.
    pub table: Option<TableFacts>,
    /// Privileges that a relay needs and this role lacks.
    pub missing_privileges: Vec<MissingPrivilege>,
    /// Problems with stored data, such as an id sequence that is behind its table. Each message includes the fix.
    pub data_problems: Vec<String>,
    /// The kind of database that holds the outbox: plain PostgreSQL, or a distributed one such as Citus.
    layout: Layout,
}

impl Facts {
    /// Returns the reasons, with their fixes, why no relay can run on this outbox, whichever role it has.
    ///
    /// That is one of the errors among the [`findings`](Self::findings): an id sequence with wrong settings.
    #[must_use]
    pub fn blockers(&self) -> Vec<String> {
        let mut blockers = Vec::new();
        if let Some(table) = &self.table {
            blockers.extend(table.sequence_settings_problem(&self.schema));
        }
        blockers
    }

    /// Returns all problems, most severe first.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        self.check_server(&mut findings);
        self.check_migrations(&mut findings);
        findings.extend(self.data_problems.iter().map(Finding::error));
        self.check_rights(&mut findings);
        if let Some(table) = &self.table {
            self.check_events_table(table, &mut findings);
            self.check_other_objects(table, &mut findings);
        }
        self.check_missing_tables(&mut findings);
        self.check_settings(&mut findings);

        findings.sort_by_key(|finding| Reverse(finding.severity));
        findings
    }

    fn check_server(&self, findings: &mut Vec<Finding>) {
        let major = self.server_major;
        let low = *SERVER_VERSIONS.start();
        let high = *SERVER_VERSIONS.end();
        if major < low {
            findings.push(Finding::error(format!("PostgreSQL {major} is too old: {low} to {high} are supported")));
        } else if major > high {
            let text = format!("PostgreSQL {major} is newer than the tested versions ({low} to {high})");
            findings.push(Finding::warning(text));
        }

        if let Some(problem) = self.layout.problem() {
            findings.push(Finding::error(problem));
        }

        if self.in_recovery {
            findings.push(Finding::error("the server is a replica: connect to the primary"));
        } else if self.read_only {
            findings.push(Finding::error("transactions of this role are read only: see default_transaction_read_only"));
        }
    }

    fn check_migrations(&self, findings: &mut Vec<Finding>) {
        let Some(status) = &self.migrations else { return };
        let schema = &self.schema;

        if status.is_foreign() {
            findings.push(Finding::error(MigrateError::Foreign { schema: schema.clone() }.to_string()));
        } else if !status.is_current() {
            let text = format!("schema {schema} lacks migrations {:?}: run `outbox-relay migrate up`", status.pending);
            findings.push(Finding::error(text));
        } else if !status.unknown.is_empty() {
            let text = format!("schema {schema} has migrations {:?} from a newer release", status.unknown);
            findings.push(Finding::warning(text));
        }
    }

    fn check_rights(&self, findings: &mut Vec<Finding>) {
        for MissingPrivilege { privilege, object, grant } in &self.missing_privileges {
            findings.push(Finding::error(format!("role {} lacks {privilege} ON {object}: {grant}", self.role)));
        }
    }

    /// Checks the sequence, primary key, rules and triggers of `events`.
    fn check_events_table(&self, table: &TableFacts, findings: &mut Vec<Finding>) {
        let schema = &self.schema;
        if let Some(problem) = table.sequence_settings_problem(schema) {
            findings.push(Finding::error(problem));
        }

        if !table.has_primary_key {
            findings.push(Finding::error(format!(
                "{schema}.events has no primary key, so each read scans the whole table: ALTER TABLE \
                 {schema}.events ADD CONSTRAINT events_pkey PRIMARY KEY (id);"
            )));
        }

        for name in &table.instead_rules {
            findings.push(Finding::error(format!(
                "the rule {name} replaces inserts or deletes on {schema}.events, so events are lost or \
                 published repeatedly: DROP RULE {name} ON {schema}.events;"
            )));
        }

        for name in &table.row_triggers {
            findings.push(Finding::warning(format!(
                "the trigger {name} runs before each row insert or delete on {schema}.events, and returning NULL \
                 silently skips the row; make sure it never does, or run it AFTER"
            )));
        }
    }

    /// Checks row-level security, unlogged tables, public functions and logical subscriptions.
    fn check_other_objects(&self, table: &TableFacts, findings: &mut Vec<Finding>) {
        let schema = &self.schema;
        for name in &table.row_security {
            findings.push(Finding::error(format!(
                "row-level security on {schema}.{name} may hide rows from role {}: give the role BYPASSRLS, or ALTER \
                 TABLE {schema}.{name} DISABLE ROW LEVEL SECURITY;",
                self.role
            )));
        }

        for name in &table.unlogged {
            findings.push(Finding::warning(format!(
                "{schema}.{name} is unlogged, so a server crash empties it: ALTER TABLE {schema}.{name} SET LOGGED;"
            )));
        }

        if !table.public_functions.is_empty() {
            findings.push(Finding::warning(format!(
                "every role with access to {schema} can call SECURITY DEFINER functions that delete events or change \
                 the history: apply the SQL from `outbox-relay migrate roles`, or REVOKE ALL ON FUNCTION {} FROM \
                 PUBLIC;",
                table.public_functions.join(", ")
            )));
        }

        if table.is_subscriber {
            findings.push(Finding::error(format!(
                "{schema}.events is filled by a logical subscription, which does not insert in id order: \
                 run the relay at the publisher"
            )));
        }
    }

    fn check_missing_tables(&self, findings: &mut Vec<Finding>) {
        // Report missing tables only if all migrations are applied; otherwise the pending migrations explain them.
        if !self.migrations.as_ref().is_some_and(MigrationStatus::is_current) {
            return;
        }

        let schema = &self.schema;
        let missing = match &self.table {
            Some(table) => table.missing.clone(),
            None => vec!["events".to_owned()],
        };
        for name in missing {
            findings.push(Finding::error(format!(
                "the table {schema}.{name} is missing: restore it, or recreate it from `outbox-relay migrate sql`"
            )));
        }
    }

    fn check_settings(&self, findings: &mut Vec<Finding>) {
        if self.synchronous_commit == "off" {
            findings.push(Finding::warning(
                "synchronous_commit is off: a server crash can lose acknowledged commits, including ones \
                 whose events were already delivered",
            ));
        }

        if self.encoding != "UTF8" {
            findings.push(Finding::warning(format!(
                "the database's encoding is {}: text with no UTF-8 equivalent stops the relay \
                 until its row is removed; use a database with encoding UTF8",
                self.encoding
            )));
        }

        if !self.fsync {
            findings.push(Finding::warning("fsync is off: a power failure can corrupt the database"));
        }
    }
}

/// Properties of the table `events` and its sequence, and of the outbox's other tables and functions.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct TableFacts {
    /// The increment of the id sequence, or `None` if it does not exist.
    pub sequence_increment: Option<i64>,
    /// The number of ids that each session caches.
    pub sequence_cache: Option<i64>,
    /// The sequence wraps around.
    pub sequence_cycles: bool,
    /// `events` has its primary key.
    pub has_primary_key: bool,
    /// `INSTEAD` rules for inserts or deletes on `events`, quoted where needed.
    pub instead_rules: Vec<String>,
    /// Row-level `BEFORE` triggers for inserts or deletes on `events`, quoted where needed.
    pub row_triggers: Vec<String>,
    /// Tables whose row-level security applies to this role.
    pub row_security: Vec<String>,
    /// A logical subscription writes into `events`.
    pub is_subscriber: bool,
    /// `events` has the doorbell, the trigger by which inserts wake idle relays. No finding depends on it.
    pub has_doorbell: bool,
    /// Unlogged tables: a crash of the server empties them.
    pub unlogged: Vec<String>,
    /// Tables that a migration created but that no longer exist.
    pub missing: Vec<String>,
    /// Signatures of the outbox's `SECURITY DEFINER` functions that `PUBLIC` can execute.
    pub public_functions: Vec<String>,
}

impl TableFacts {
    /// Returns `None` if `events` does not exist.
    async fn read(conn: &mut PgConnection, schema: &SchemaName) -> Result<Option<Self>, sqlx::Error> {
        statement::query_as(include_str!("sql/check_table.sql")).bind(schema.as_str()).fetch_optional(conn).await
    }

    /// Checks that the id sequence hands out ids in insert order, which the relay relies on to skip no event.
    fn sequence_settings_problem(&self, schema: &str) -> Option<String> {
        match (self.sequence_increment, self.sequence_cache) {
            (Some(1), Some(1)) if !self.sequence_cycles => None,
            (Some(increment), Some(cache)) => {
                let cycle = if self.sequence_cycles { "CYCLE" } else { "NO CYCLE" };
                Some(format!(
                    "the sequence of {schema}.events has INCREMENT {increment}, CACHE {cache} and {cycle}, so ids do \
                     not follow insert order: ALTER SEQUENCE {schema}.events_id_seq INCREMENT 1 CACHE 1 NO CYCLE;"
                ))
            }
            _ => Some(format!("{schema}.events has no sequence events_id_seq")),
        }
    }
}

/// A privilege that a relay needs and the role lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingPrivilege {
    /// The privilege, for example `SELECT`.
    pub privilege: String,
    /// `SCHEMA`, `TABLE` or `SEQUENCE`, and the quoted name.
    pub object: String,
    /// The statement that grants it.
    pub grant: String,
}

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// A relay can run, with weaker guarantees.
    Warning,
    /// A relay cannot or must not run.
    Error,
}

/// A configuration problem.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The severity.
    pub severity: Severity,
    /// The problem and its fix, on one line.
    pub text: String,
}

impl Finding {
    fn error(text: impl Into<String>) -> Self {
        Self { severity: Severity::Error, text: text.into() }
    }

    fn warning(text: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, text: text.into() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        write!(f, "{severity}: {}", self.text)
    }
}

/// The row of `check_server.sql`: the server's version and settings, and the session's role and database.
#[derive(FromRow)]
struct ServerFacts {
    #[sqlx(try_from = "i32")]
    major_version: u32,
    in_recovery: bool,
    read_only: bool,
    synchronous_commit: String,
    encoding: String,
    fsync: bool,
    max_prepared_transactions: i32,
    role: String,
    database: String,
}

/// A row of `check_rights.sql`.
#[derive(FromRow)]
struct MissingPrivilegeRow {
    privilege: String,
    /// `SCHEMA`, `TABLE` or `SEQUENCE`.
    kind: String,
    /// The name of the table or sequence, or `None` for the schema.
    relation: Option<String>,
}

impl MissingPrivilegeRow {
    async fn read_all(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<Self>, sqlx::Error> {
        statement::query_as(include_str!("sql/check_rights.sql")).bind(schema.as_str()).fetch_all(conn).await
    }

    /// Whether the lack of this privilege keeps the role from reading the table `_sqlx_migrations`.
    fn hides_migrations(&self) -> bool {
        self.kind == "SCHEMA" || self.relation.as_deref() == Some("_sqlx_migrations")
    }

    /// Adds the object's full name, and the statement that grants the privilege to `role`.
    fn describe(self, schema: &SchemaName, role: &str) -> MissingPrivilege {
        let Self { privilege, kind, relation } = self;

        let object = match relation {
            Some(relation) => format!("{kind} {}.{relation}", schema.quoted()),
            None => format!("{kind} {}", schema.quoted()),
        };
        let grant = format!("GRANT {privilege} ON {object} TO {role};");
        MissingPrivilege { privilege, object, grant }
    }
}
