//! Guesses where a table stores the event type, such as `OrderPaid`: in a column, or in a member of the JSON in the
//! payload or the headers.

use super::guess::{Evidence, Guess};
use super::members::JsonMember;
use super::names;
use super::search::Search;
use super::table::Column;

#[rustfmt::skip]
const EVENT_TYPE_NAMES: &[&str] = &[
    "event_type", "event_name", "message_type", "message_name", "*event_type", "*event_name", "event_kind",
    "event_type_name", "message_type_name",
];

/// Names that suggest the event type for a column, but are too general for a member.
const GENERIC_TYPE_NAMES: &[&str] =
    &["type", "name", "kind", "event", "type_name", "payload_type", "action", "operation", "event_class"];

/// The words of values that give a message's kind or encoding instead of what has happened, such as `MT_EVENT`.
#[rustfmt::skip]
const CATEGORY_WORDS: &[&str] = &[
    "mt", "event", "command", "message", "document", "domain", "integration", "none", "application", "json", "avro",
    "protobuf", "xml",
];

/// The names of a column that says where the event was to be sent.
#[rustfmt::skip]
pub(super) const DESTINATION_NAMES: &[&str] = &[
    "topic", "destination", "*topic", "*topic_name", "routing_key", "subject", "channel", "queue", "*queue_name",
    "stream", "stream_name", "exchange", "*exchange_name",
];

/// The guess for the event type, with its sampled values.
pub(super) struct EventType {
    pub(super) guess: Guess,
    pub(super) values: Vec<String>,
}

impl EventType {
    fn column(column: &Column, evidence: Evidence) -> Self {
        Self { guess: Guess::column(column, evidence), values: column.values().map(str::to_owned).collect() }
    }

    fn member(member: &JsonMember<'_>) -> Self {
        Self { guess: Guess::member(member), values: member.values.clone() }
    }
}

/// Tries the possible sources of the event type, from the most to the least likely. Returns `None` if the user has to
/// choose.
pub(super) fn guess(search: &mut Search<'_>) -> Option<EventType> {
    let has_unfit_column = claim_unfit_columns(search);

    if let Some(found) = claim_named_column(search) {
        return unless_constant_across_destinations(search, found);
    }
    if let Some(member) = search.find_member_where(EVENT_TYPE_NAMES, |member| !are_categories(&member.values)) {
        return Some(EventType::member(member));
    }

    if let Some(column) = search.claim_column_where(&["event_key"], Column::holds_only_event_names) {
        return Some(EventType::column(column, Evidence::weak("by name, and its values are names rather than IDs")));
    }
    if let Some(column) = search.claim_column_where(DESTINATION_NAMES, Column::can_hold_identifier) {
        return Some(EventType::column(column, Evidence::weak("the destination, because no column holds the type")));
    }
    if let Some(column) = search.claim_column_where(&["*type"], can_be_event_type) {
        return Some(EventType::column(column, Evidence::weak("the only type that no other field reads")));
    }

    let member =
        search.find_member_where(&["type", "event"], |member| !member.is_nested() && !are_categories(&member.values));
    match member {
        Some(member) => Some(EventType::member(member)),
        None if has_unfit_column => None,
        None => {
            Some(EventType { guess: Guess::constant(&search.table.name, "no column holds it"), values: Vec::new() })
        }
    }
}

/// Claims the columns that are named like an event type but cannot hold it, so that no field reads them. Returns
/// whether there are any.
fn claim_unfit_columns(search: &mut Search<'_>) -> bool {
    let patterns = [EVENT_TYPE_NAMES, GENERIC_TYPE_NAMES].concat();
    // Brighter's `MessageType` is a category, which an empty table does not show.
    let is_brighter = ["header_bag", "topic"].iter().all(|name| search.table.column_in_any_style(name).is_some());
    let is_unfit = |column: &Column| {
        column.can_hold_identifier()
            && (!can_be_event_type(column) || is_brighter && column.is_named(&["message_type"]))
    };

    let mut has_claimed = false;
    while let Some(Column { name, .. }) = search.claim_column_where(&patterns, is_unfit) {
        search.add_note(format!("Column {name:?} is not the event type, because it holds a category or nothing."));
        has_claimed = true;
    }
    has_claimed
}

/// Returns `None` if the sampled rows have one type but several destinations. Either could be the event's name.
fn unless_constant_across_destinations(search: &mut Search<'_>, found: EventType) -> Option<EventType> {
    let is_constant = found.values.first().is_some_and(|first| found.values.iter().all(|value| value == first));
    let destination = search.find_column_where(DESTINATION_NAMES, |column| column.distinct_values().len() > 1);

    match destination {
        Some(Column { name, .. }) if is_constant => {
            let column = found.guess.source.column.unwrap_or_default();
            search
                .add_note(format!("Column {column:?} never varies, but {name:?} does. Set event_type to one of them."));
            None
        }
        _ => Some(found),
    }
}

/// Claims a column that is named like an event type. If there are two, their sampled values decide.
fn claim_named_column(search: &mut Search<'_>) -> Option<EventType> {
    let patterns = [EVENT_TYPE_NAMES, GENERIC_TYPE_NAMES].concat();
    let best = search.find_column_where(&patterns, Column::can_hold_identifier)?;
    let second = search.find_column_where(&patterns, |column| column.can_hold_identifier() && column.name != best.name);

    let Some(second) = second else {
        search.claim(best);
        return Some(EventType::column(best, Evidence::strong("by name")));
    };

    // The best name wins, unless that column has only one value while the second varies. It is then a category.
    let is_best_a_category = best.distinct_values().len() == 1 && second.distinct_values().len() > 1;
    let (winner, loser) = if is_best_a_category { (second, best) } else { (best, second) };

    search.claim(winner);
    Some(EventType::column(winner, Evidence::weak(format!("by name and values; {} also fits", loser.name))))
}

fn can_be_event_type(column: &Column) -> bool {
    let is_never_set = !column.sample.is_empty() && !column.has_any_value();
    column.can_hold_identifier()
        && !column.is_named(&["content_type"])
        && !is_never_set
        && !are_categories(&column.distinct_values())
}

/// Whether there are values, and each consists only of [`CATEGORY_WORDS`].
fn are_categories(values: &[impl AsRef<str>]) -> bool {
    let words: Vec<String> = values.iter().flat_map(|value| names::words(value.as_ref())).collect();
    !words.is_empty() && words.iter().all(|word| CATEGORY_WORDS.contains(&word.as_str()))
}
