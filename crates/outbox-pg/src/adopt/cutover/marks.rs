//! Checks the column values by which a polling relay tells published rows from pending ones, and turns them into SQL.

use serde_json::{Map, Value, json};

use super::encode::find_column;
use super::quote::{identifier, json_literal, literal};
use crate::adopt::table::{Column, Table};
use crate::wal::{Field, TableMapping};

/// Returns the values of the placeholders in `marks.sql`.
pub(super) fn placeholders(
    table: &Table,
    mapping: &TableMapping,
    published: &[(String, String)],
    pending: &[(String, Option<String>)],
) -> Result<[(&'static str, String); 5], String> {
    if let Some(filter) = &mapping.filter
        && find_column(table, &filter.column)?.is_generated
    {
        return Err(format!(
            "the filter's column {:?} is generated, so it cannot decide which rows to mark",
            filter.column
        ));
    }
    let mut is_pending = Vec::new();
    for (name, value) in pending {
        let column = find_column(table, name)?;
        match value {
            None if column.not_null => {
                return Err(format!("column {name:?} is never NULL; give its value with --pending COLUMN=VALUE"));
            }
            None => is_pending.push(format!("(r).{} IS NULL", identifier(name))),
            // A rollback restores this value, but no row can be recognized by it.
            Some(value) if is_now(column, value) => {}
            Some(value) => is_pending.push(format!("(r).{} = {}", identifier(name), literal(value))),
        }
    }
    let mut is_published = Vec::new();
    for (name, value) in published {
        let column = find_column(table, name)?;
        if mapping.columns().contains(&name.as_str()) {
            return Err(format!("column {name:?} is used by the mapping, so it cannot also mark rows as published"));
        }
        let Some((_, before)) = pending.iter().find(|(other, _)| other == name) else { continue };
        let name = identifier(name);
        // The old relay writes its own times, so any time other than the pending one means published.
        match (before, column.category) {
            (Some(before), _) if before == value || is_now(column, before) => {}
            (None, 'D' | 'N') => is_published.push(format!("(r).{name} IS NOT NULL")),
            (Some(before), 'D') => is_published.push(format!("(r).{name} <> {}", literal(before))),
            _ => is_published.push(format!("(r).{name} = {}", literal(value))),
        }
    }
    if is_published.is_empty() {
        return Err("--published and --pending must give different values for at least one column".to_owned());
    }
    let published: Map<String, Value> = published.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
    let pending: Map<String, Value> = pending.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
    let order = ordering(table, mapping, &published);
    Ok([
        ("published", json_literal(&published)),
        ("pending", json_literal(&pending)),
        ("is_published", is_published.join(" OR ")),
        ("is_pending", is_pending.join(" AND ")),
        ("ordering", if order.is_empty() { "NULL".to_owned() } else { literal(&order.join(", ")) }),
    ])
}

fn is_now(column: &Column, value: &str) -> bool {
    column.category == 'D' && value.eq_ignore_ascii_case("now")
}

/// Returns the sort keys that best reproduce the order of insertion: a numeric primary key, or else the creation time
/// and then the primary key.
fn ordering(table: &Table, mapping: &TableMapping, published: &Map<String, Value>) -> Vec<String> {
    let is_serial = matches!(
        table.primary_key.as_slice(),
        [key] if find_column(table, key).is_ok_and(|column| column.category == 'N')
    );
    let mapped = mapping.source(Field::CreatedAt).filter(|source| source.path.is_empty());
    let created_at = mapped.and_then(|source| source.column).or_else(|| {
        let times = || table.columns.iter().filter(|c| c.category == 'D' && !published.contains_key(&c.name));
        let named = times().find(|column| column.name.to_ascii_lowercase().starts_with("creat"));
        named.or_else(|| times().find(|column| column.not_null)).map(|column| column.name.clone())
    });
    let keys = created_at.iter().filter(|_| !is_serial).chain(&table.primary_key);
    keys.map(|name| format!("(r).{}", identifier(name))).collect()
}
