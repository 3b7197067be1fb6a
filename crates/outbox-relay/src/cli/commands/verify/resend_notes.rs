//! What an operator should know before running the `replay` command that `inbox verify` suggests for missing events.

use std::time::SystemTime;

use super::resend;
use super::tally::{Period, Tally, TypeNames};
use crate::admin::Filter;
use crate::cli::settings::Outbox;
use crate::command_line;

const BEFORE_FIRST: &str = "some were published before this consumer received its first event; if it handled them \
                            under another name or schema, do not send them again, because that repeats their effects";

const WHOLE_PERIOD: &str =
    "the command sends every event of their period and types again, also those that have arrived";

/// Warns if the missing events are older than the consumer.
///
/// The missing events were published in `period`. `first_receipt` is when the consumer received its first event.
pub(super) fn about_timing(period: Period, first_receipt: Option<SystemTime>) -> Option<String> {
    let is_older = first_receipt.is_none_or(|first_receipt| period.first < first_receipt);
    is_older.then(|| BEFORE_FIRST.to_owned())
}

/// Warns if the command sends more events than the consumer is missing. It names a few events by ID, but selects many
/// by their period and by `filter`.
pub(super) fn about_selection(producer: &Outbox, filter: &Filter, tally: &Tally) -> Vec<String> {
    let selects_period = resend::selects_period(tally);

    let mut notes = Vec::new();
    if selects_period {
        notes.push(WHOLE_PERIOD.to_owned());
    }
    if producer.routes.len() > 1 && filter.route.is_none() {
        notes.push("if the consumer does not subscribe to every route, add --route".to_owned());
    }

    // The command selects every combination of its aggregate types and its event types. That can include a type which
    // the consumer has never received, and probably does not want.
    for TypeNames { aggregate_type, event_type } in tally.never_received.keys() {
        let is_selected = filter.aggregate_types().contains(&aggregate_type.as_str())
            && filter.event_types().contains(&event_type.as_str());
        if is_selected && selects_period {
            notes.push(format!(
                "the command also selects {event_type} of {aggregate_type}; to avoid that, verify one \
                 --aggregate-type at a time"
            ));
        }
    }
    notes
}

/// Advises to fix the cause of the loss first. `provision` can help only a consumer that is in the configuration.
pub(super) fn about_cause(consumer: &Outbox) -> String {
    let advice = "fix the cause first, or they are lost again";
    let is_configured = consumer.consumer().is_some();
    if !is_configured {
        return advice.to_owned();
    }

    let text = format!("{advice}; `outbox-relay provision --apply` restores a missing binding or queue");
    command_line::complete(&text, Some(&consumer.name))
}
