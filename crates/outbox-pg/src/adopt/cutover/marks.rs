//! Builds the SQL conditions for a cut-over from an old relay that polls a table and marks each row that it has sent.
//!
//! The user gives two lists of column values, the published and the pending ones, such as `status = 'sent'` and
//! `status = 'new'`. The cut-over's trigger gives each new row the published values, so that the old relay skips it. If
//! the cut-over is rolled back, the rows that have not been delivered get the pending values again.
//!
//! A column counts as a marker only if it is in both lists with different values. In a date or time column, the value
//! `now` stands for the start of the transaction. If a check constraint compares the column with another time, such as
//! `created_at`, the value is the later of the two.
//!
//! The cut-over marks some rows as a test, and fails unless the table accepts the update. On an empty table, it cannot
//! run the table's triggers, and only inspects their code. A rollback leaves an event in the outbox if its row is gone.

use serde_json::{Map, Value, json};

use super::encode::find_column;
use super::quote::{identifier, json_literal, literal};
use super::requeue;
use crate::adopt::names::SENT_WORDS;
use crate::adopt::table::{Column, Table};
use crate::wal::TableMapping;

// The installed SQL functions paste the conditions into their statements, where rows have these names.
/// Any row of the table.
const ROW: &str = "t";
/// A row before an update, which the statement gets as its first parameter.
const OLD_ROW: &str = "($1)";
/// The same row after the update, which is the second parameter.
const NEW_ROW: &str = "($2)";

/// Names that suggest a count of attempts, such as `attempts`, `retries` or `retry_count`. `*` is a wildcard.
const COUNTER_NAMES: &[&str] = &["*attempt*", "*retr*", "*tries", "*count"];

/// Returns the name and value of each placeholder in the `marks.sql` templates, or explains why the lists do not fit
/// the table. Each list has pairs of a column's name and its value.
pub(super) fn placeholders(
    table: &Table,
    mapping: &TableMapping,
    published_pairs: &[(String, String)],
    pending_pairs: &[(String, Option<String>)],
) -> Result<Vec<(&'static str, String)>, String> {
    require_plain_filter_column(table, mapping)?;
    let pending_values = PendingValue::resolve_all(table, pending_pairs)?;
    let published_values = PublishedValue::resolve_all(table, mapping, published_pairs)?;
    let markers = find_markers(&published_values, &pending_values)?;

    let is_published = any_marker_sql(&markers, |marker| marker.published_sql(ROW));
    let is_pending = any_marker_sql(&markers, |marker| marker.pending_sql(ROW));
    let is_reset = any_marker_sql(&markers, Marker::reset_sql);
    let is_unsent = unsent_sql(&pending_values, &is_published);

    let published_columns: Vec<&Column> = published_values.iter().map(|published| published.column).collect();
    let requeue_order = match requeue::order_sql(table, mapping, &published_columns) {
        Some(sql) => literal(&sql),
        None => "NULL".to_owned(),
    };

    // The conditions are installed as string literals and parsed on each use, so that the columns' types can change.
    Ok(vec![
        ("published", json_literal(&json_object(published_pairs))),
        ("pending", json_literal(&json_object(pending_pairs))),
        ("is_published", literal(&is_published)),
        ("is_pending", literal(&is_pending)),
        ("is_reset", literal(&is_reset)),
        ("is_unsent", literal(&is_unsent)),
        ("requeue_order", requeue_order),
        // This word list lets the script catch a mistake, such as the value `sent` for a table whose rows say `done`.
        ("published_words", literal(&SENT_WORDS.join(" "))),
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

/// Returns the markers among the published columns. Fails if there is none.
fn find_markers<'a>(
    published_values: &[PublishedValue<'a>],
    pending_values: &[PendingValue<'a>],
) -> Result<Vec<Marker<'a>>, String> {
    let mut markers: Vec<Marker<'a>> =
        published_values.iter().filter_map(|published| Marker::of(published, pending_values)).collect();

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

/// Returns the SQL condition that `condition` holds for at least one marker.
fn any_marker_sql<'a>(markers: &[Marker<'a>], condition: impl Fn(&Marker<'a>) -> String) -> String {
    markers.iter().map(condition).collect::<Vec<_>>().join(" OR ")
}

/// Returns the SQL condition that the old relay may still send [`ROW`]. That is so in two cases:
/// - The row has all the pending values, which is how the user has described the rows that the old relay looks for.
/// - No marker shows it as published. With a third value, such as `status = 'sending'`, the old relay may be at work on
///   it.
fn unsent_sql(pending_values: &[PendingValue<'_>], is_published: &str) -> String {
    let conditions: Vec<String> = pending_values
        .iter()
        .filter(|pending| pending.is_testable())
        .map(|pending| equals_sql(ROW, pending.column, pending.value))
        .collect();
    let has_all_pending_values = conditions.join(" AND ");

    // `AND` binds more tightly than `OR`, so the first case needs no parentheses.
    format!("{has_all_pending_values} OR ({is_published}) IS NOT TRUE")
}

/// A column, and its value in a published row.
struct PublishedValue<'a> {
    column: &'a Column,
    value: &'a str,
}

impl<'a> PublishedValue<'a> {
    /// Looks up the columns. Fails if one is missing, or is read by the mapping.
    fn resolve_all(
        table: &'a Table,
        mapping: &TableMapping,
        pairs: &'a [(String, String)],
    ) -> Result<Vec<Self>, String> {
        let mut values = Vec::new();
        for (name, value) in pairs {
            let column = find_column(table, name)?;
            if mapping.columns().contains(&name.as_str()) {
                return Err(format!(
                    "column {name:?} is used by the mapping, so it cannot also mark rows as published"
                ));
            }
            values.push(Self { column, value });
        }
        Ok(values)
    }
}

/// A column, and its value in a pending row.
struct PendingValue<'a> {
    column: &'a Column,
    /// `None` is NULL.
    value: Option<&'a str>,
}

impl<'a> PendingValue<'a> {
    /// Looks up the columns. Fails if one is missing, or cannot be NULL as its value requires.
    fn resolve_all(table: &'a Table, pairs: &'a [(String, Option<String>)]) -> Result<Vec<Self>, String> {
        let mut values = Vec::new();
        for (name, value) in pairs {
            let column = find_column(table, name)?;
            if value.is_none() && column.not_null {
                return Err(format!("column {name:?} is never NULL; give its value with --pending COLUMN=VALUE"));
            }
            values.push(Self { column, value: value.as_deref() });
        }
        Ok(values)
    }

    /// Whether rows can be tested for this value. They cannot for `now`, which is a different time in every row, and
    /// only tells a rollback what to write.
    fn is_testable(&self) -> bool {
        let is_now = self.column.is_date_or_time() && self.value.is_some_and(|value| value.eq_ignore_ascii_case("now"));
        !is_now
    }
}

/// A column whose value tells published rows from pending ones.
struct Marker<'a> {
    column: &'a Column,
    published_value: &'a str,
    /// `None` is NULL.
    pending_value: Option<&'a str>,
}

impl<'a> Marker<'a> {
    /// Returns a marker if the `published` column also has a pending value, which is different and can be tested.
    fn of(published: &PublishedValue<'a>, pending_values: &[PendingValue<'a>]) -> Option<Self> {
        let column = published.column;
        let pending = pending_values.iter().find(|pending| pending.column.name == column.name)?;

        let values_differ = pending.value != Some(published.value);
        if values_differ && pending.is_testable() {
            Some(Self { column, published_value: published.value, pending_value: pending.value })
        } else {
            None
        }
    }

    /// Returns the SQL condition that `row` is pending.
    fn pending_sql(&self, row: &str) -> String {
        equals_sql(row, self.column, self.pending_value)
    }

    /// Returns the SQL condition that `row` is published.
    fn published_sql(&self, row: &str) -> String {
        let name = identifier(&self.column.name);
        let is_time = self.column.is_date_or_time();

        match self.pending_value {
            // The old relay writes the time at which it sent each row, so every time but the pending one counts.
            Some(pending_time) if is_time => format!("{row}.{name} <> {}", literal(pending_time)),
            // Likewise, if a time or a number starts as NULL, every value counts.
            None if is_time || self.column.is_number() => format!("{row}.{name} IS NOT NULL"),
            _ => equals_sql(row, self.column, Some(self.published_value)),
        }
    }

    /// Returns the SQL condition that an update makes a published row pending, which asks for it to be sent again.
    fn reset_sql(&self) -> String {
        format!("{} AND {}", self.published_sql(OLD_ROW), self.pending_sql(NEW_ROW))
    }

    fn is_counter(&self) -> bool {
        self.column.is_named(COUNTER_NAMES)
    }
}

fn equals_sql(row: &str, column: &Column, value: Option<&str>) -> String {
    let name = identifier(&column.name);
    match value {
        Some(value) => format!("{row}.{name} = {}", literal(value)),
        None => format!("{row}.{name} IS NULL"),
    }
}

fn json_object(pairs: &[(String, impl serde::Serialize)]) -> Map<String, Value> {
    pairs.iter().map(|(name, value)| (name.clone(), json!(value))).collect()
}
