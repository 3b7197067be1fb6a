//! Renders migrations as SQL scripts for administrators.
//!
//! A script skips the migrations that the schema has. A migration tool can therefore run it after `migrate up`, or
//! after the tool has reset only the application's own schema, as Flyway's `clean` does.
//!
//! Flyway's `clean` keeps the outbox unless `flyway.schemas` lists it.

use super::records::CREATE_TABLE;
use super::steps::{STEPS, Step};
use super::transaction::{TABLE_LOCK_TIMEOUT, search_path};
use crate::SchemaName;
use crate::db::schema::{filled, without_header};

const SAVE_SETTINGS: &str = include_str!("sql/script_save_settings.sql");
const RESTORE_SETTINGS: &str = include_str!("sql/script_restore_settings.sql");
const VERIFY_RECORDS: &str = include_str!("sql/script_verify_records.sql");
const STEP: &str = include_str!("sql/script_step.sql");
const DECLARATIONS: &str = include_str!("sql/script_declarations.sql");

/// Returns a script that does what [`up`](super::up) does in an empty database. A second run changes nothing.
#[must_use]
pub fn sql(schema: &SchemaName) -> String {
    install(schema, Transaction::Script)
}

/// Returns a script that upgrades a schema whose latest migration is `version`, or `None` if that version is unknown.
///
/// Each migration has its own transaction, so stop the script at the first error.
#[must_use]
pub fn sql_from(schema: &SchemaName, version: i64) -> Option<String> {
    upgrade(schema, version, Transaction::Script)
}

/// Returns [`sql`] without `BEGIN` and `COMMIT`, for a migration tool that manages the transaction.
///
/// The script ends by restoring the settings that it changes. Outside a transaction, it is not atomic.
#[must_use]
pub fn sql_no_transaction(schema: &SchemaName) -> String {
    install(schema, Transaction::Caller)
}

/// Returns [`sql_from`] without `BEGIN` and `COMMIT`; see [`sql_no_transaction`].
#[must_use]
pub fn sql_from_no_transaction(schema: &SchemaName, version: i64) -> Option<String> {
    upgrade(schema, version, Transaction::Caller)
}

fn install(schema: &SchemaName, transaction: Transaction) -> String {
    let first = STEPS[0].version.to_string();
    let body = format!(
        "{settings}CREATE SCHEMA IF NOT EXISTS {quoted};\n{verify_records}{create_table};\n{migrations}{declarations}",
        settings = settings(schema, transaction),
        quoted = schema.quoted(),
        verify_records = filled(without_header(VERIFY_RECORDS), &[("{first}", first.as_str())]),
        create_table = schema.sql(CREATE_TABLE).trim_end(),
        migrations = migrations(STEPS),
        declarations = schema.sql(DECLARATIONS),
    );
    transaction.enclose(schema, &body)
}

fn upgrade(schema: &SchemaName, version: i64, transaction: Transaction) -> Option<String> {
    let last_applied = STEPS.iter().position(|step| step.version == version)?;
    let pending = &STEPS[last_applied + 1..];

    let script = |steps: &[Step]| transaction.enclose(schema, &(settings(schema, transaction) + &migrations(steps)));
    Some(match transaction {
        // Like `up`, lock one busy table at a time.
        Transaction::Script if !pending.is_empty() => pending.chunks(1).map(script).collect(),
        _ => script(pending),
    })
}

fn settings(schema: &SchemaName, transaction: Transaction) -> String {
    let set = transaction.set();
    let path = search_path(schema);
    let wait = TABLE_LOCK_TIMEOUT.as_millis();

    // Notices that an object already exists would look like a fault.
    format!("{set} search_path TO {path};\n{set} lock_timeout TO '{wait}ms';\n{set} client_min_messages TO warning;\n")
}

fn migrations(steps: &[Step]) -> String {
    steps.iter().map(migration).collect()
}

/// Returns the statement that records and runs a migration.
fn migration(step: &Step) -> String {
    let version = step.version.to_string();
    let checksum = hex::encode(step.checksum());
    let values = [
        ("{version}", version.as_str()),
        ("{name}", step.name),
        ("{checksum}", checksum.as_str()),
        ("{up}", step.up.trim_end()),
    ];
    format!("\n-- Migration {version} {}\n{}", step.name, filled(without_header(STEP), &values))
}

/// Whether the script or its caller begins and commits the transaction.
#[derive(Debug, Clone, Copy)]
enum Transaction {
    Script,
    Caller,
}

impl Transaction {
    /// Returns the command that changes a setting. A script without its own transaction needs plain `SET`: if the
    /// caller has none either, `SET LOCAL` would have no effect and the tables would be created in the wrong schema.
    const fn set(self) -> &'static str {
        match self {
            Self::Script => "SET LOCAL",
            Self::Caller => "SET",
        }
    }

    fn enclose(self, schema: &SchemaName, body: &str) -> String {
        match self {
            Self::Script => format!("BEGIN;\n{body}COMMIT;\n"),
            Self::Caller => format!("{}{body}\n{}", schema.sql(SAVE_SETTINGS), schema.sql(RESTORE_SETTINGS)),
        }
    }
}
