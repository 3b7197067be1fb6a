//! Prints pages of events, one line per event.

use serde::Serialize;

use super::columns::Columns;
use super::output::Output;
use crate::admin::Page;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::{Count, EventSummary, Items};

/// Prints a page of events. `describe` turns an item into its row.
pub(crate) fn print_page<T: Serialize>(
    output: Output,
    page: Page,
    found: &Items<T>,
    describe: fn(&T) -> Row<'_>,
) -> Result<(), CommandError> {
    columns(page, found, describe).print(output, found)?;
    print_warning(output, found.warning.as_deref());
    Ok(())
}

/// Prints a list's warning on stderr. JSON output has it as a field.
pub(crate) fn print_warning(output: Output, warning: Option<&str>) {
    if let (Output::Text, Some(warning)) = (output, warning) {
        eprintln!("warning: {}", one_line(warning));
    }
}

/// For example `1 event`, or `100000+ events` for a lower bound.
pub(crate) fn event_count(count: Count) -> String {
    match count {
        Count { rows: 1, exact: true } => "1 event".to_owned(),
        Count { rows, exact: true } => format!("{rows} events"),
        Count { rows, exact: false } => format!("{rows}+ events"),
    }
}

/// For example `1 crash` or `2 crashes`.
pub(crate) fn counted(count: u32, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

/// One event in a list.
pub(crate) struct Row<'a> {
    pub(crate) event: &'a EventSummary,
    /// The last column, which depends on the event's state.
    pub(crate) details: String,
}

pub(crate) fn columns<T>(page: Page, found: &Items<T>, describe: fn(&T) -> Row<'_>) -> Columns<5> {
    let mut list = Columns::new(["ID", "EVENT ID", "AGGREGATE", "TYPE", "DETAILS"]);
    let mut last_id = 0;
    for Row { event, details } in found.items.iter().map(describe) {
        let EventSummary { id, event_id, aggregate_type, aggregate_id, event_type } = event;
        let aggregate = format!("{aggregate_type} {aggregate_id}");
        list.row([&id.to_string(), &event_id.to_string(), &aggregate, event_type, &details]);
        last_id = *id;
    }

    if found.items.len() >= page.limit as usize {
        list.note(&format!("there may be more: --after {last_id}"));
    }
    list
}

/// Says how an event failed. One that has used no attempt gets no count.
pub(crate) fn failure(kind: &str, attempts: u32, crashes: Option<u32>) -> String {
    let used = counted(attempts, "attempt", "attempts");
    match (attempts, crashes) {
        (0, None | Some(0)) => kind.to_owned(),
        (_, None) => format!("{kind} after {used}"),
        (_, Some(crashes)) => format!("{kind} after {used} and {}", counted(crashes, "crash", "crashes")),
    }
}
