//! Renders migrations as SQL scripts for administrators.

use std::fmt::Write as _;

use super::{CREATE_TABLE, WAIT_FOR_TABLES, search_path};
use crate::SchemaName;
use crate::migrate::steps::{STEPS, Step};

/// Returns a script that does what [`up`](super::up) does in an empty database. A second run fails and changes nothing.
#[must_use]
pub fn sql(schema: &SchemaName) -> String {
    let (quoted, path, table) = (schema.quoted(), search_path(schema), schema.sql(CREATE_TABLE));
    script(
        &format!("CREATE SCHEMA IF NOT EXISTS {quoted};\nSET LOCAL search_path TO {path};\n{};\n", table.trim_end()),
        STEPS,
    )
}

/// Returns a script that upgrades a schema whose latest migration is `version`, or `None` if that version is unknown.
#[must_use]
pub fn sql_from(schema: &SchemaName, version: i64) -> Option<String> {
    let applied = STEPS.iter().position(|step| step.version == version)?;
    let (path, wait) = (search_path(schema), WAIT_FOR_TABLES.as_millis());
    Some(script(
        &format!("SET LOCAL search_path TO {path};\nSET LOCAL lock_timeout TO '{wait}ms';\n"),
        &STEPS[applied + 1..],
    ))
}

fn script(preamble: &str, steps: &[Step]) -> String {
    let mut text = format!("BEGIN;\n{preamble}");
    for step @ Step { version, name, up, .. } in steps {
        let checksum: String = step.checksum().iter().map(|byte| format!("{byte:02x}")).collect();
        // tidy: this text is printed, not executed
        let _ = write!(
            text,
            "\n-- Migration {version} {name}\n\
             INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)\n  \
             VALUES ({version}, '{name}', true, decode('{checksum}', 'hex'), -1);\n{up}"
        );
    }
    text + "COMMIT;\n"
}
