//! Guesses where an unknown outbox table stores each field of an event, from the columns' names, types and constraints
//! and from a sample of the rows. [`event_id`] and [`aggregate`] have the rules for the fields that decide
//! deduplication and order.
//!
//! The rules share a `Search`, and run one after another. A rule *claims* the column that it chooses, so that no
//! later rule can use it. A field can also be read from a member of the JSON in the payload or the headers. Each
//! `Guess` has *evidence*, a reason that is shown to the user.
//!
//! Lists of names have the best one first. They match in any naming convention. `*` is a wildcard for other words, and
//! a leading `-` for the start of a word: `-able_at` matches `processable_at`.

use std::collections::BTreeMap;

use super::guess::{Evidence, Guess};
use super::members::JsonMember;
use super::search::Search;
use super::table::{Column, Table};
use super::{aggregate, event_id, names};
use crate::wal::{Epoch, Field, FieldSource};

// The names of each field.
#[rustfmt::skip]
const EVENT_TYPE: &[&str] = &[
    "event_type", "event_name", "message_type", "message_name", "*event_type", "*event_name", "event_kind",
    "event_type_name", "message_type_name",
];
const GENERIC_TYPE: &[&str] =
    &["type", "name", "kind", "event", "type_name", "payload_type", "action", "operation", "event_class"];
#[rustfmt::skip]
const DESTINATION: &[&str] = &[
    "topic", "destination", "*topic", "*topic_name", "routing_key", "subject", "channel", "queue", "*queue_name",
    "stream", "stream_name", "exchange", "*exchange_name",
];
#[rustfmt::skip]
const PAYLOAD: &[&str] = &[
    "payload", "event_payload", "event_data", "body", "data", "content", "message", "*payload", "*body", "*content",
    "event", "value", "envelope", "serialized*", "payload*", "*data", "*value", "*event", "*message", "detail",
    "details", "args", "arguments", "params",
];
const HEADERS: &[&str] = &["headers", "metadata", "*header*", "*metadata", "meta"];
#[rustfmt::skip]
const CREATED_AT: &[&str] = &[
    "created_at", "occurred_at", "occurred_on", "inserted_at", "creat*", "occur*", "insert*", "timestamp", "enqueue*",
    "added*", "recorded*", "raised*", "emitted*", "queued*", "stored*", "*created*", "event_time*", "event_date*",
    "time", "ts",
];
#[rustfmt::skip]
const DUE_AT: &[&str] = &[
    "due*", "deliver_at", "deliver_after", "publish_at", "publish_after", "schedule*", "available*", "not_before",
    "visible*", "process_at", "run_at", "send_at", "execute_at", "delay*", "-able_at", "-able_from", "process_after",
    "run_after", "send_after", "execute_after", "-able_after",
];

/// Words for a tenant, as in `tenant_id` or `org_id`.
const TENANT: &[&str] = &["tenant", "org", "organization", "organisation", "workspace", "company"];

/// The result of [`fields`].
pub(super) struct Inferred {
    /// A guess for each field that has one.
    pub(super) guesses: BTreeMap<Field, Guess>,
    /// A note for each column that looks like a field but is not used.
    pub(super) notes: Vec<String>,
}

/// Guesses the source of each field. No field reads one of the `excluded` columns.
pub(super) fn fields(table: &Table, excluded: &[&Column]) -> Inferred {
    let mut search = Search::new(table, excluded);

    // Each rule claims its column, so the order matters: the fields with the least doubt come first.
    let rules: [(Field, Rule); 7] = [
        (Field::TraceContext, claim_trace_context),
        (Field::ContentType, claim_content_type),
        (Field::Payload, claim_payload),
        (Field::Headers, claim_headers),
        (Field::CreatedAt, |search| claim_time(search, CREATED_AT)),
        (Field::DueAt, |search| claim_time(search, DUE_AT)),
        (Field::EventId, event_id::guess),
    ];
    let mut guesses = BTreeMap::new();
    for (field, rule) in rules {
        if let Some(guess) = rule(&mut search) {
            guesses.insert(field, guess);
        }
    }

    // The remaining fields always get a guess, if only a constant. Columns that are named like the aggregate are
    // claimed first. Without them, the event types hint at the aggregate: `OrderPaid` suggests `order_id`.
    let named = aggregate::claim_named_columns(&mut search);
    let event_type = claim_event_type(&mut search);
    let aggregate_id = aggregate::guess_id(&mut search, named.aggregate_id, &event_type.values);
    let aggregate_type = match named.aggregate_type {
        Some(column) => Guess::by_name(column),
        None => aggregate::guess_type(&mut search, &aggregate_id.source),
    };

    guesses.insert(Field::AggregateType, aggregate_type);
    guesses.insert(Field::AggregateId, aggregate_id);
    guesses.insert(Field::EventType, event_type.guess);
    Inferred { guesses, notes: search.into_notes() }
}

/// Guesses the source of one field, if it can, and claims its column.
type Rule = fn(&mut Search<'_>) -> Option<Guess>;

/// Returns a header name for a column that no field reads, if the column is worth sending: a trace context, a tenant, a
/// correlation ID or a destination.
pub(super) fn header_name(column: &Column) -> Option<String> {
    if column.is_generated || !column.can_hold_identifier() {
        return None;
    }

    let words = names::words(&column.name);
    if column.is_named(&["traceparent", "tracestate"]) {
        // W3C Trace Context spells these headers without a separator.
        return Some(words.concat());
    }

    let is_tenant = names::entity_of_id(&column.name).is_some_and(|entity| names::matches(&entity, TENANT));
    let is_context = is_tenant || column.is_named(&["correlation_id", "causation_id", "trace_id"]);
    (is_context || column.is_named(DESTINATION)).then(|| words.join("_"))
}

fn claim_trace_context(search: &mut Search<'_>) -> Option<Guess> {
    search.claim_best(&["tracing_span_context"], Column::is_text).map(Guess::by_name)
}

fn claim_content_type(search: &mut Search<'_>) -> Option<Guess> {
    let column = search.claim_best(&["content_type", "mime_type", "data_content_type"], |column| {
        column.is_text() && column.values().all(|value| value.contains('/'))
    })?;
    Some(Guess::by_name(column))
}

fn claim_payload(search: &mut Search<'_>) -> Option<Guess> {
    let structured: Vec<_> =
        search.unclaimed().filter(|column| holds_structured_data(column) && !is_metadata(column)).collect();
    let (column, evidence) = find_payload(search, &structured)?;
    search.claim(column);
    search.offer_members_to_later_rules(column);

    for other in structured.iter().filter(|other| other.name != column.name) {
        let name = &other.name;
        search.add_note(format!("Column {name:?} also holds structured data, which consumers will not receive."));
    }

    Some(Guess::column(column, evidence))
}

/// Chooses the payload's column. `structured` are the columns that hold structured data, whatever their names.
fn find_payload<'t>(search: &Search<'t>, structured: &[&'t Column]) -> Option<(&'t Column, Evidence)> {
    let by_name_and_type = search.find_best(PAYLOAD, |column| {
        // Without rows, nothing shows what a text column holds.
        let is_untested_text = column.is_text() && !column.has_any_value();
        (holds_structured_data(column) || is_untested_text) && !has_misleading_name(column)
    });
    if let Some(column) = by_name_and_type {
        return Some((column, Evidence::strong("by name and type")));
    }

    match structured {
        [] => {
            let plain_text = search.find_best(PAYLOAD, |column| column.is_text() && !has_misleading_name(column));
            plain_text.map(|column| (column, Evidence::strong("by name")))
        }
        [only] => Some((*only, Evidence::strong("the only column with JSON or binary data"))),
        // None of these columns is named like a payload. The user has to choose.
        _ => None,
    }
}

/// Whether a match with [`PAYLOAD`] is no evidence. A column called just `event` may hold the event type.
fn has_misleading_name(column: &Column) -> bool {
    is_metadata(column) || column.is_named(&["event"])
}

/// Whether the column's name says that it describes the event or its delivery.
fn is_metadata(column: &Column) -> bool {
    column.is_named(HEADERS) || column.is_named(&["*error*", "*exception*", "*trace*"])
}

/// Whether the type or the rows show that the column holds JSON or binary data.
fn holds_structured_data(column: &Column) -> bool {
    let has_json = column.is_text() && column.values().any(|value| value.starts_with(['{', '[']));
    column.is_json() || column.base_type == "bytea" || column.is_large_object || has_json
}

fn claim_headers(search: &mut Search<'_>) -> Option<Guess> {
    if let Some(column) = search.claim_best(HEADERS, holds_objects) {
        search.offer_members_to_later_rules(column);
        return Some(Guess::column(column, Evidence::strong("by name and type")));
    }

    if let Some(Column { name, .. }) = search.find_by_name_alone(HEADERS) {
        search.add_note(format!("Column {name:?} is not mapped to headers, because it is not a JSON object."));
    }
    None
}

/// Whether every sampled value is a JSON object, or stands for an empty one. PHP and Lua write an empty map as `[]`.
fn holds_objects(column: &Column) -> bool {
    (column.is_text() || column.is_json())
        && column.values().all(|value| value.trim_start().starts_with('{') || matches!(value, "null" | "[]"))
}

/// Claims a column with one of these names that holds a time: a timestamp, or else a number since 1970.
fn claim_time(search: &mut Search<'_>, patterns: &[&str]) -> Option<Guess> {
    if let Some(column) = search.claim_best(patterns, Column::is_timestamp) {
        return Some(Guess::column(column, Evidence::strong("by name and type")));
    }

    // Names such as `created_by` match the patterns too, but are not times.
    let column =
        search.find_best(patterns, |column| column.is_number() && !column.is_named(&["*by", "*id", "*count"]))?;
    let Some(epoch) = common_epoch(column) else {
        search.add_note(format!(
            "Column {:?} is a number. If it is a time since 1970, map it with epoch = \"seconds\", \"milliseconds\" \
             or \"microseconds\".",
            column.name
        ));
        return None;
    };

    search.claim(column);
    let source = FieldSource::column(&column.name).with_epoch(epoch);
    Some(Guess { source, evidence: Evidence::strong("by name, with the unit from the size of the sampled values") })
}

/// Returns the unit that all sampled values seem to have.
fn common_epoch(column: &Column) -> Option<Epoch> {
    let first = epoch_of(column.values().next()?)?;
    column.values().all(|value| epoch_of(value) == Some(first)).then_some(first)
}

fn epoch_of(number: &str) -> Option<Epoch> {
    let whole = number.split('.').next()?;

    // Times between the years 2001 and 2286 have these lengths.
    match whole.len() {
        10 => Some(Epoch::Seconds),
        13 => Some(Epoch::Milliseconds),
        16 => Some(Epoch::Microseconds),
        _ => None,
    }
}

/// The guess for the event type, with its sampled values.
struct EventType {
    guess: Guess,
    values: Vec<String>,
}

impl EventType {
    fn column(column: &Column, evidence: Evidence) -> Self {
        Self { guess: Guess::column(column, evidence), values: column.values().map(str::to_owned).collect() }
    }

    fn member(member: &JsonMember<'_>) -> Self {
        Self { guess: Guess::member(member), values: member.values.clone() }
    }
}

/// Tries the possible sources of the event type, from the most to the least likely.
fn claim_event_type(search: &mut Search<'_>) -> EventType {
    if let Some(found) = claim_event_type_by_name(search) {
        return found;
    }
    if let Some(member) = search.find_member(EVENT_TYPE) {
        return EventType::member(member);
    }

    if let Some(column) = search.claim_best(&["event_key"], Column::holds_only_event_names) {
        return EventType::column(column, Evidence::weak("by name, and its values are names rather than IDs"));
    }
    if let Some(column) = search.claim_best(DESTINATION, Column::can_hold_identifier) {
        return EventType::column(column, Evidence::weak("the destination, because no column holds the type"));
    }

    // If several such columns are left, this takes the first.
    let other_type =
        search.claim_best(&["*type"], |column| column.can_hold_identifier() && !column.is_named(&["content_type"]));
    if let Some(column) = other_type {
        return EventType::column(column, Evidence::weak("the only type that no other field reads"));
    }

    match search.find_member_where(&["type", "event"], |member| !member.is_nested()) {
        Some(member) => EventType::member(member),
        None => EventType { guess: Guess::constant(&search.table.name, "no column holds it"), values: Vec::new() },
    }
}

/// Claims a column that is named like an event type. If there are two, their sampled values decide.
fn claim_event_type_by_name(search: &mut Search<'_>) -> Option<EventType> {
    let patterns = [EVENT_TYPE, GENERIC_TYPE].concat();
    let first = search.find_best(&patterns, Column::can_hold_identifier)?;
    let Some(rival) = search.find_best(&patterns, |column| column.can_hold_identifier() && column.name != first.name)
    else {
        search.claim(first);
        return Some(EventType::column(first, Evidence::strong("by name")));
    };

    // The better name wins, unless that column has only one value while the other varies. It is then a category, such
    // as `event` or `command`.
    let is_category = first.distinct_values().len() == 1 && rival.distinct_values().len() > 1;
    let chosen = if is_category { rival } else { first };
    let other = if is_category { first } else { rival };

    search.claim(chosen);
    Some(EventType::column(chosen, Evidence::weak(format!("by name and values; {} also fits", other.name))))
}
