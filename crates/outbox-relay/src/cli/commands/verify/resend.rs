//! Writes the command that sends missing events again. Pure.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use outbox_core::rfc3339_micros;

use super::tally::{Period, Tally};
use crate::admin::Filter;
use crate::command_line::{self, Flag};

/// The most events that the command names by ID. Beyond this, it selects their period and types instead. Inboxes drop
/// its other events as duplicates.
pub(super) const MAX_IDS: usize = 100;

/// Returns the `replay` command for the overdue events, if there are any. `flags` select the producer's outbox, and
/// `filter` is [`narrowed`].
pub(super) fn command(flags: &[Flag], filter: &Filter, tally: &Tally, consumer: &str) -> Option<String> {
    let Period { first, last } = tally.overdue_period?;
    let mut flags = flags.to_vec();
    flags.push(Flag::new("since", rfc3339_micros(first)));

    if selects_period(tally) {
        // `--before` is exclusive.
        flags.push(Flag::new("before", rfc3339_micros(last + Duration::from_micros(1))));
        flags.extend(filter.event_ids.iter().map(|id| Flag::new("event-id", id.to_string())));
        flags.extend(filter.aggregate_types().into_iter().map(|name| Flag::new("aggregate-type", name)));
        flags.extend(filter.aggregate_id.iter().map(|id| Flag::new("aggregate-id", id)));
        flags.extend(filter.event_types().into_iter().map(|name| Flag::new("event-type", name)));
        flags.extend(filter.route.iter().map(|route| Flag::new("route", route)));
    } else {
        let mut named = HashSet::new();
        for event in &tally.overdue_events {
            if named.insert(event.event_id) {
                flags.push(Flag::new("event-id", event.event_id.to_string()));
            }
        }
    }

    flags.push(Flag::new("reason", format!("missing in {consumer}")));
    Some(command_line::with_flags("replay", &flags))
}

/// Whether there are too many overdue events to name them by ID.
pub(super) const fn selects_period(tally: &Tally) -> bool {
    tally.overdue > MAX_IDS as u64
}

/// Narrows a filter to the types of the missing events.
pub(super) fn narrowed(filter: &Filter, tally: &Tally) -> Filter {
    let aggregate_types: BTreeSet<_> = tally.overdue_types.iter().map(|kind| kind.aggregate_type.clone()).collect();
    let event_types: BTreeSet<_> = tally.overdue_types.iter().map(|kind| kind.event_type.clone()).collect();
    filter.clone().with_types(Vec::from_iter(aggregate_types), Vec::from_iter(event_types))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::super::tally::TypeNames;
    use super::*;

    #[test]
    fn many_events_are_selected_by_their_period_their_types_and_the_quoted_filter() {
        let kind =
            |event_type: &str| TypeNames { aggregate_type: "order".to_owned(), event_type: event_type.to_owned() };
        let overdue_types = [kind("paid"), kind("placed")].into();
        let overdue_period = Some(Period { first: UNIX_EPOCH, last: UNIX_EPOCH });
        let tally = Tally { overdue: 101, overdue_types, overdue_period, ..Tally::default() };
        let filter = Filter { aggregate_id: Some("-a'; $(b)".to_owned()), ..Filter::default() };

        let command = command(&[], &narrowed(&filter, &tally), &tally, "c").unwrap();

        let expected = "--before=1970-01-01T00:00:00.000001Z --aggregate-type=order --aggregate-id='-a'\\''; $(b)' \
                        --event-type=paid --event-type=placed --reason='missing in c'";
        assert!(command.ends_with(expected), "{command}");
    }
}
