//! Writes the command that sends missing events again. Pure.

use std::time::Duration;

use outbox_core::rfc3339_micros;

use super::tally::Tally;
use crate::admin::Filter;
use crate::cli::print::program;

/// Beyond this, the command selects the events' period instead. Inboxes drop its other events.
pub(super) const MAX_IDS: usize = 100;

pub(super) const fn selects_period(tally: &Tally) -> bool {
    tally.overdue > MAX_IDS as u64
}

/// `flags` select the producer's outbox.
pub(super) fn command(flags: &[(&str, String)], filter: &Filter, tally: &Tally, consumer: &str) -> Option<String> {
    let (first, last) = tally.period?;
    let mut flags = flags.to_vec();
    flags.push(("since", rfc3339_micros(first)));
    if selects_period(tally) {
        flags.push(("before", rfc3339_micros(last + Duration::from_micros(1))));
        flags.extend(filter.event_ids.iter().map(|id| ("event-id", id.to_string())));
        for (name, value) in [
            ("aggregate-type", &filter.aggregate_type),
            ("aggregate-id", &filter.aggregate_id),
            ("event-type", &filter.event_type),
            ("route", &filter.route),
        ] {
            flags.extend(value.clone().map(|value| (name, value)));
        }
    } else {
        flags.extend(tally.listed.iter().map(|event| ("event-id", event.event_id.to_string())));
    }
    flags.push(("reason", format!("missing in {consumer}")));
    let words: Vec<String> = flags.iter().map(|(name, value)| format!("--{name}={}", quoted(value))).collect();
    Some(format!("{}{}", program::in_examples("outbox-relay replay "), words.join(" ")))
}

/// Quotes a word for a POSIX shell.
fn quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=".contains(c)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn many_events_are_selected_by_their_period_and_the_quoted_filter() {
        let tally = Tally { overdue: 101, period: Some((UNIX_EPOCH, UNIX_EPOCH)), ..Tally::default() };
        let filter = Filter { aggregate_id: Some("-a'; $(b)".to_owned()), ..Filter::default() };
        let command = command(&[], &filter, &tally, "c").unwrap();
        let expected = r"--before=1970-01-01T00:00:00.000001Z --aggregate-id='-a'\''; $(b)' --reason='missing in c'";
        assert!(command.ends_with(expected), "{command}");
    }
}
