//! Chooses the order in which an optional step after a cut-over requeues rows. It forwards the rows that the table's
//! old relay gave up on, and should do so in the order in which they were inserted.
//!
//! Writers wait while the requeue puts those rows ahead of their aggregates' waiting events. If a requeue is planned,
//! the cut-over needs a reset for rollbacks, such as `--pending attempts=0`.

use super::quote::identifier;
use crate::adopt::table::{Column, Table};
use crate::wal::{Field, TableMapping};

/// How the requeue's statement refers to a row.
const REQUEUED_ROW: &str = "(r)";

/// Returns the `ORDER BY` list, or `None` if there is nothing to order by. `overwritten` are the columns that are set
/// to mark a row as published.
///
/// The order is by a numeric primary key, or else by the creation time and then the primary key.
pub(super) fn order_sql(table: &Table, mapping: &TableMapping, overwritten: &[&Column]) -> Option<String> {
    let has_single_numeric_key = match table.primary_key.as_slice() {
        [key] => table.column(key).is_some_and(Column::is_number),
        _ => false,
    };

    let mut names = Vec::new();
    if !has_single_numeric_key && let Some(column) = creation_time(table, mapping, overwritten) {
        names.push(&column.name);
    }
    names.extend(&table.primary_key);

    let expressions: Vec<String> = names.iter().map(|name| format!("{REQUEUED_ROW}.{}", identifier(name))).collect();
    if expressions.is_empty() { None } else { Some(expressions.join(", ")) }
}

/// Returns the column that most likely holds the creation time. A column that is `overwritten` cannot.
fn creation_time<'t>(table: &'t Table, mapping: &TableMapping, overwritten: &[&Column]) -> Option<&'t Column> {
    if let Some(column) = table.column_of(mapping, Field::CreatedAt) {
        return Some(column);
    }

    let times: Vec<&Column> = table
        .columns
        .iter()
        .filter(|column| column.is_date_or_time())
        .filter(|column| overwritten.iter().all(|other| other.name != column.name))
        .collect();

    let named = times.iter().find(|column| column.name.to_ascii_lowercase().starts_with("creat"));
    named.or_else(|| times.iter().find(|column| column.not_null)).copied()
}
