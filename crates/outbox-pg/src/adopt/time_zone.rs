//! Decides in which zone a table's times are written, if their columns do not store one.
//!
//! The catalog shows only the zone of the database, which defaults such as `now()` use. An ORM may write UTC to the
//! same table, and even to the same column. A wrong zone delays every event or publishes it early, so in case of doubt
//! the user has to answer.

use super::guess::Evidence;
use super::marker::{self, Clue};
use super::table::{Column, Table};
use crate::wal::{Field, TableMapping, is_zone};

const UTC_NAMES: &[&str] = &["UTC", "Etc/UTC", "GMT", "Etc/GMT"];

/// What the table shows about the mapping's `time_zone`.
pub(super) enum Zone {
    /// Every mapped time has its own zone.
    NotNeeded,
    Found {
        name: String,
        evidence: Evidence,
    },
    /// The user has to set it. Holds the note that asks for it.
    Unknown(String),
}

pub(super) fn infer(table: &Table, mapping: &TableMapping) -> Zone {
    let columns = table.zoneless_time_columns(mapping);
    if columns.is_empty() {
        return Zone::NotNeeded;
    }

    let zone = &table.time_zone;
    let due = table.column_of(mapping, Field::DueAt).filter(|due| columns.iter().any(|other| other.name == due.name));
    if let Some(due) = due
        && let Some(sent) = sent_before_due(table, due)
    {
        return ask(&columns, &format!("Sampled rows were sent ({}) before they were due ({})", sent.name, due.name));
    }

    if columns.iter().all(|column| mentions_utc(column)) {
        return Zone::Found { name: "UTC".to_owned(), evidence: Evidence::strong("by the columns' names or defaults") };
    }
    if UTC_NAMES.contains(&zone.as_str()) {
        let evidence = Evidence::weak("the database's zone; a service may write its local time");
        return Zone::Found { name: "UTC".to_owned(), evidence };
    }

    // A default fills a creation time. It says nothing about a due time, which the service writes.
    match columns.as_slice() {
        [created] if due.is_none() && created.default.is_some() && is_zone(zone) => {
            let reason = format!("the database's zone, which {}'s default uses; an ORM may write UTC", created.name);
            Zone::Found { name: zone.clone(), evidence: Evidence::weak(reason) }
        }
        _ => ask(&columns, &format!("The database uses {zone}, but a service may write UTC")),
    }
}

fn ask(columns: &[&Column], reason: &str) -> Zone {
    let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
    Zone::Unknown(format!(
        "{reason}. Set time_zone to the zone of the times in {}. If two columns differ, use that of due_at, and \
         remove created_at.",
        names.join(" and ")
    ))
}

/// Whether the column is named like `created_utc`, or has a default such as `now() AT TIME ZONE 'utc'`.
fn mentions_utc(column: &Column) -> bool {
    column.name.to_lowercase().ends_with("utc")
        || column.default.as_ref().is_some_and(|sql| sql.to_lowercase().contains("utc"))
}

/// Returns a column such as `sent_at` that is before `due` in most sampled rows, if both are read in the same zone. The
/// old relay sends no row early, so the columns have different zones.
fn sent_before_due<'t>(table: &'t Table, due: &Column) -> Option<&'t Column> {
    marker::clues(table).into_iter().find_map(|clue| match clue {
        Clue::SentTime(sent) if is_mostly_before(sent, due) => Some(sent),
        _ => None,
    })
}

fn is_mostly_before(first: &Column, second: &Column) -> bool {
    let mut compared = 0;
    let mut before = 0;
    for (first, second) in first.sample.iter().zip(&second.sample) {
        let (Some(first), Some(second)) = (first, second) else { continue };

        compared += 1;
        if minute(first) < minute(second) {
            before += 1;
        }
    }
    before * 2 > compared
}

/// Cuts a sampled time down to minutes, which hides the skew of clocks. It is ISO text, and so can be compared as text.
fn minute(time: &str) -> &str {
    time.get(.."YYYY-MM-DD HH:MM".len()).unwrap_or(time)
}
