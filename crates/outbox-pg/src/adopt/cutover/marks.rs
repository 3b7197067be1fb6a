//! Builds the SQL conditions for a cut-over from an old relay that polls a table and marks each row that it has sent.
//!
//! The user gives two lists of column values. The *published* values mark a row as sent, and the *pending* values
//! describe a row that is still to be sent. An example is `status = 'sent'` and `status = 'new'`. The cut-over's
//! trigger gives each new row the published values, so that the old relay skips it. If the cut-over is rolled back, the
//! rows that have not been delivered get the pending values again.
//!
//! A *marker* is a column that is in both lists with different values, so that it shows which of the two a row is. In a
//! date or time column, the value `now` stands for the current time.

use serde_json::{Map, Value, json};

use super::encode::find_column;
use super::quote::{identifier, json_literal, literal};
use crate::adopt::names::SENT_WORDS;
use crate::adopt::table::{Column, Table};
use crate::wal::{Field, TableMapping};

// The installed SQL functions paste the conditions into their statements, where rows have these names.
/// Any row of the table.
const ROW: &str = "t";
/// A row before an update, which the statement gets as its first parameter.
const OLD_ROW: &str = "($1)";
/// The same row after the update, which is the second parameter.
const NEW_ROW: &str = "($2)";
/// A row that is being requeued.
const REQUEUED_ROW: &str = "(r)";

/// Names that suggest a count of attempts, such as `attempts`, `retries` or `retry_count`. `*` is a wildcard.
const COUNTER_NAMES: &[&str] = &["*attempt*", "*retr*", "*tries", "*count"];

/// A column's name, and its value in a published row.
type PublishedValue = (String, String);

/// A column's name, and its value in a pending row. `None` is NULL.
type PendingValue = (String, Option<String>);

/// Returns the name and value of each placeholder in the `marks.sql` templates, or explains why the lists do not fit
/// the table.
pub(super) fn placeholders(
    table: &Table,
    mapping: &TableMapping,
    published: &[PublishedValue],
    pending: &[PendingValue],
) -> Result<Vec<(&'static str, String)>, String> {
    require_plain_filter_column(table, mapping)?;
    let pending_value_tests = pending_value_tests(table, pending)?;
    let markers = markers(table, mapping, published, pending)?;

    let any_published_sql = any_marker_sql(&markers, |marker| marker.published_sql(ROW));
    let any_pending_sql = any_marker_sql(&markers, |marker| marker.pending_sql(ROW));

    // An update that makes a published row pending again asks for the row to be sent again.
    let reset_sql = any_marker_sql(&markers, |marker| {
        format!("{} AND {}", marker.published_sql(OLD_ROW), marker.pending_sql(NEW_ROW))
    });

    // A row with a third value, such as `status = 'sending'`, is neither pending nor published. The old relay may still
    // be working on it, so it counts as unsent, like a pending one.
    let unsent_sql = format!("{} OR ({any_published_sql}) IS NOT TRUE", pending_value_tests.join(" AND "));

    let published_json: Map<String, Value> =
        published.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
    let pending_json: Map<String, Value> = pending.iter().map(|(name, value)| (name.clone(), json!(value))).collect();

    let ordering = match requeue_order_sql(table, mapping, published) {
        Some(sql) => literal(&sql),
        None => "NULL".to_owned(),
    };

    // The conditions are installed as string literals and parsed on each use, so that the columns' types can change.
    Ok(vec![
        ("published", json_literal(&published_json)),
        ("pending", json_literal(&pending_json)),
        ("is_published", literal(&any_published_sql)),
        ("is_pending", literal(&any_pending_sql)),
        ("is_reset", literal(&reset_sql)),
        ("is_unsent", literal(&unsent_sql)),
        // The script uses these to catch a mistake, such as the value `sent` for a table whose rows say `done`.
        ("published_words", literal(&SENT_WORDS.join(" "))),
        ("ordering", ordering),
    ])
}

/// A mapping may have a filter, which selects the rows to forward and mark. Fails if that reads a generated column.
fn require_plain_filter_column(table: &Table, mapping: &TableMapping) -> Result<(), String> {
    let Some(filter) = &mapping.filter else { return Ok(()) };

    let name = &filter.column;
    if find_column(table, name)?.is_generated {
        return Err(format!("the filter's column {name:?} is generated, so it cannot decide which rows to mark"));
    }
    Ok(())
}

/// Returns an SQL condition on [`ROW`] for each of the `pending` values that can be tested. A marker's always can.
fn pending_value_tests(table: &Table, pending: &[PendingValue]) -> Result<Vec<String>, String> {
    let mut conditions = Vec::new();
    for (name, value) in pending {
        let column = find_column(table, name)?;
        match value.as_deref() {
            None if column.not_null => {
                return Err(format!("column {name:?} is never NULL; give its value with --pending COLUMN=VALUE"));
            }
            // `now` is a different time in every row, so it cannot be tested. It only tells a rollback what to write.
            Some(value) if is_now(column, value) => {}
            value => conditions.push(equals_sql(ROW, column, value)),
        }
    }
    Ok(conditions)
}

/// Returns the SQL condition that `condition` holds for at least one marker.
fn any_marker_sql(markers: &[Marker<'_>], condition: impl Fn(&Marker<'_>) -> String) -> String {
    markers.iter().map(condition).collect::<Vec<_>>().join(" OR ")
}

/// A column whose value tells published rows from pending ones.
struct Marker<'a> {
    column: &'a Column,
    published: &'a str,
    pending: Option<&'a str>,
}

impl Marker<'_> {
    /// Returns the SQL condition that `row` is pending.
    fn pending_sql(&self, row: &str) -> String {
        equals_sql(row, self.column, self.pending)
    }

    /// Returns the SQL condition that `row` is published.
    fn published_sql(&self, row: &str) -> String {
        let name = identifier(&self.column.name);

        // In a time column, the old relay writes the time at which it sent each row. Any value other than the pending
        // one therefore means published. The same goes for a number that starts as NULL.
        match self.pending {
            None if self.column.is_date_or_time() || self.column.is_number() => format!("{row}.{name} IS NOT NULL"),
            Some(pending) if self.column.is_date_or_time() => format!("{row}.{name} <> {}", literal(pending)),
            _ => equals_sql(row, self.column, Some(self.published)),
        }
    }

    fn is_counter(&self) -> bool {
        self.column.is_named(COUNTER_NAMES)
    }
}

/// Returns the markers among the `published` columns. Fails if there is none.
fn markers<'a>(
    table: &'a Table,
    mapping: &TableMapping,
    published: &'a [PublishedValue],
    pending: &'a [PendingValue],
) -> Result<Vec<Marker<'a>>, String> {
    let mut markers = Vec::new();
    for (name, value) in published {
        let column = find_column(table, name)?;
        if mapping.columns().contains(&name.as_str()) {
            return Err(format!("column {name:?} is used by the mapping, so it cannot also mark rows as published"));
        }

        // A column without a pending value is set by the trigger, but says nothing about a row.
        let Some((_, pending_value)) = pending.iter().find(|(other, _)| other == name) else { continue };
        let pending_value = pending_value.as_deref();

        let identifies_pending_rows = pending_value.is_none_or(|pending| pending != value && !is_now(column, pending));
        if identifies_pending_rows {
            markers.push(Marker { column, published: value, pending: pending_value });
        }
    }

    // A row can have any number of attempts, whether it is published or not. So a counter serves as a marker only if
    // there is no other.
    let has_better_marker = markers.iter().any(|marker| !marker.is_counter());
    if has_better_marker {
        markers.retain(|marker| !marker.is_counter());
    }

    if markers.is_empty() {
        return Err("--published and --pending must give different values for at least one column".to_owned());
    }
    Ok(markers)
}

fn equals_sql(row: &str, column: &Column, value: Option<&str>) -> String {
    let name = identifier(&column.name);
    match value {
        Some(value) => format!("{row}.{name} = {}", literal(value)),
        None => format!("{row}.{name} IS NULL"),
    }
}

fn is_now(column: &Column, value: &str) -> bool {
    column.is_date_or_time() && value.eq_ignore_ascii_case("now")
}

/// Returns the `ORDER BY` list for the *requeue*, an optional step after the cut-over that forwards the rows on which
/// the old relay gave up. Returns `None` if there is nothing to order by.
///
/// It reproduces the order of insertion as well as possible: by a numeric primary key, or else by the creation time and
/// then the primary key.
fn requeue_order_sql(table: &Table, mapping: &TableMapping, published: &[PublishedValue]) -> Option<String> {
    let is_serial = match table.primary_key.as_slice() {
        [key] => table.column(key).is_some_and(Column::is_number),
        _ => false,
    };

    let mut keys = Vec::new();
    if !is_serial && let Some(column) = creation_time(table, mapping, published) {
        keys.push(&column.name);
    }
    keys.extend(&table.primary_key);

    let expressions: Vec<String> = keys.iter().map(|name| format!("{REQUEUED_ROW}.{}", identifier(name))).collect();
    if expressions.is_empty() { None } else { Some(expressions.join(", ")) }
}

/// Returns the column that most likely holds the creation time.
fn creation_time<'t>(table: &'t Table, mapping: &TableMapping, published: &[PublishedValue]) -> Option<&'t Column> {
    if let Some(column) = table.column_of(mapping, Field::CreatedAt) {
        return Some(column);
    }

    // Marking a row overwrites the `published` columns, so those cannot hold it.
    let times: Vec<&Column> = table
        .columns
        .iter()
        .filter(|column| column.is_date_or_time() && published.iter().all(|(name, _)| *name != column.name))
        .collect();

    let named = times.iter().find(|column| column.name.to_ascii_lowercase().starts_with("creat"));
    named.or_else(|| times.iter().find(|column| column.not_null)).copied()
}
