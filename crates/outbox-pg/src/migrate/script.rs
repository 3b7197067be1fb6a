//! Renders migrations as SQL scripts for administrators.

use std::fmt::Write as _;

use super::records::CREATE_TABLE;
use super::steps::{STEPS, Step};
use super::transaction::{TABLE_LOCK_TIMEOUT, search_path};
use crate::SchemaName;

const SAVE_SETTINGS: &str = include_str!("sql/script_save_settings.sql");
const RESTORE_SETTINGS: &str = include_str!("sql/script_restore_settings.sql");

/// Returns a script that does what [`up`](super::up) does in an empty database. A second run fails and changes nothing.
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
/// The script ends by restoring `search_path` and `lock_timeout`. Outside a transaction, it is not atomic.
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
    let preamble = format!(
        "CREATE SCHEMA IF NOT EXISTS {quoted};\n{set} search_path TO {path};\n{create_table};\n",
        quoted = schema.quoted(),
        set = transaction.set(),
        path = search_path(schema),
        create_table = schema.sql(CREATE_TABLE).trim_end(),
    );
    transaction.enclose(schema, &(preamble + &migrations(STEPS)))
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
    format!("{set} search_path TO {path};\n{set} lock_timeout TO '{wait}ms';\n")
}

/// Returns each migration's script, preceded by the statement that records it.
fn migrations(steps: &[Step]) -> String {
    let mut text = String::new();
    for step in steps {
        let Step { version, name, up, .. } = step;
        let checksum = hex::encode(step.checksum());

        // tidy: this text is printed, not executed
        let _ = write!(
            text,
            "\n-- Migration {version} {name}\n\
             INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)\n  \
             VALUES ({version}, '{name}', true, decode('{checksum}', 'hex'), -1);\n{up}"
        );
    }
    text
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
