//! Prints pages of events, one line per event.

use serde::Serialize;

use super::output::{Output, print};
use crate::admin::Page;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::{EventSummary, Items};

/// Prints a page of events. `describe` returns an item's common fields and the text for the rest of its line.
pub(super) fn print_page<T: Serialize>(
    output: Output,
    page: Page,
    found: &Items<T>,
    describe: fn(&T) -> (&EventSummary, String),
) -> Result<(), CommandError> {
    let (mut text, mut last) = (String::new(), 0);
    for (event, details) in found.items.iter().map(describe) {
        let EventSummary { id, event_id, aggregate_type, aggregate_id, event_type } = event;
        text += &one_line(&format!("{id}  {event_id}  {aggregate_type} {aggregate_id}  {event_type}  {details}"));
        text.push('\n');
        last = *id;
    }
    if found.items.len() >= page.limit as usize {
        text += &format!("there may be more: --after {last}\n");
    }
    print(output, &text, found)
}
