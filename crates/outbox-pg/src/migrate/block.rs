//! Wraps the statements of a script that lock tables in use.
//!
//! A waiting request for a table's lock stops every later user of that table. Without a timeout, one long transaction,
//! such as a backup, would stop them for as long as it lasts.

use super::transaction::TABLE_LOCK_TIMEOUT;
use crate::SchemaName;
use crate::db::schema::{filled, text_literal, without_header};

/// A column that a migration adds.
pub(crate) struct Column {
    pub(crate) table: &'static str,
    pub(crate) name: &'static str,
}

/// Returns a `DO` block that runs `statements`, and fails if they wait long for a lock.
pub(crate) fn with_lock_timeout(statements: &str) -> String {
    let lock_ms = TABLE_LOCK_TIMEOUT.as_millis().to_string();
    let values = [("{lock_ms}", lock_ms.as_str()), ("{statements}", &indented(statements))];
    let body = filled(without_header(include_str!("sql/block.sql")), &values);

    // The quoting tag must not occur in the body, and a schema's name could contain any fixed one.
    let mut tag = "$migration".to_owned();
    while body.contains(&tag) {
        tag.push('_');
    }

    // tidy: this text is printed, not executed
    format!("DO {tag}$\n{body}{tag}$;\n")
}

/// Like [`with_lock_timeout`], but skips the statements if the columns exist. `IF NOT EXISTS` cannot replace this,
/// because PostgreSQL locks the table before it looks for the column or index.
pub(crate) fn unless_applied(schema: &SchemaName, columns: &[Column], statements: &str) -> String {
    let template = without_header(include_str!("sql/block_column_missing.sql")).trim_end();

    let mut conditions = Vec::new();
    for column in columns {
        let table = schema.literal(column.table);
        let name = text_literal(column.name);
        conditions.push(filled(template, &[("{table}", table.as_str()), ("{column}", &name)]));
    }

    with_lock_timeout(&format!("IF {} THEN\n{}\nEND IF;", conditions.join("\nOR "), indented(statements)))
}

/// This cannot change a quoted schema name, which never contains a line break.
fn indented(statements: &str) -> String {
    format!("  {}", statements.trim_end().replace('\n', "\n  "))
}
