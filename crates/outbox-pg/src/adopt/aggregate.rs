//! Guesses where a table stores the aggregate's type and ID. The *aggregate* is the thing that an event is about, such
//! as order 7, and the events of one aggregate are published in order.
//!
//! A wrong guess would break that order. Without evidence, the ID is therefore the constant `SINGLE_STREAM`, which
//! keeps all events in order.
//!
//! `infer::fields` calls [`claim_named_columns`], then [`guess_id`], and then [`guess_type`] if no column is named like
//! the type. A rule *claims* the column that it chooses, so that no later rule can use it. Each guess comes with
//! *evidence*, a reason that is shown to the user.
//!
//! Lists of names have the best one first. They match in any naming convention, and `*` is a wildcard.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::guess::{Evidence, Guess, SINGLE_STREAM};
use super::members::JsonMember;
use super::names;
use super::search::Search;
use super::table::Column;
use crate::wal::FieldSource;

// The names of the two fields.
#[rustfmt::skip]
const AGGREGATE_TYPE: &[&str] = &[
    "aggregate_type", "aggregate_name", "aggregate_root_type", "aggregate_kind", "entity_type", "entity_name",
    "stream_type", "resource_type", "object_type",
];
#[rustfmt::skip]
pub(super) const AGGREGATE_ID: &[&str] = &[
    "aggregate_id", "aggregate_key", "aggregate_root_id", "entity_id", "entity_key", "stream_id", "resource_id",
    "partition_key", "partition_id", "ordering_key", "order_key", "message_key", "*group_id", "*group_key", "event_key",
    "kafka_key", "record_key", "key", "object_id", "subject_id", "*aggregate_id", "*entity_id",
];

/// Names that may stand for the aggregate's type, if the column holds text.
const VAGUE_AGGREGATE_TYPE: &[&str] = &["aggregate", "entity"];

/// The names among [`AGGREGATE_ID`] that are too general to count for a member of the payload's or the headers' JSON.
const TOO_GENERAL_IN_JSON: &[&str] = &["key", "*group_id"];

/// The names of a column that says where the event was to be sent.
const DESTINATION: &[&str] = &["topic", "destination"];

/// Things that have IDs but are not aggregates, as in `correlation_id` or `worker_id`.
#[rustfmt::skip]
const NOT_AN_AGGREGATE: &[&str] = &[
    "event", "message", "msg", "outbox", "correlation", "causation", "conversation", "trace", "span", "request",
    "transaction", "tx", "lock*", "lease*", "claim*", "worker*", "instance", "node", "schema", "*by", "*event",
    "*message", "idempotency", "dedup*", "batch",
];

/// The columns whose names show that they hold the aggregate.
pub(super) struct NamedColumns<'t> {
    pub(super) aggregate_type: Option<&'t Column>,
    pub(super) aggregate_id: Option<&'t Column>,
}

/// Claims the columns whose names show that they hold the aggregate's type and ID.
pub(super) fn claim_named_columns<'t>(search: &mut Search<'t>) -> NamedColumns<'t> {
    let aggregate_id = find_id_column(search);
    if let Some(column) = aggregate_id {
        search.claim(column);
    }

    let aggregate_type = find_type_column(search, aggregate_id);
    if let Some(column) = aggregate_type {
        search.claim(column);
    }

    NamedColumns { aggregate_type, aggregate_id }
}

/// Returns the column that is named like an aggregate ID, or else the first ID that has a type column to go with it.
fn find_id_column<'t>(search: &Search<'t>) -> Option<&'t Column> {
    // A column such as `event_key` may hold event names rather than IDs. Skip it if another column could be the ID.
    let has_alternative = !unclaimed_entity_ids(search).is_empty();
    let by_name = search
        .find_best(AGGREGATE_ID, |column| can_be_id(column) && !(has_alternative && is_key_with_event_names(column)));

    by_name.or_else(|| search.unclaimed().find(|column| can_be_id(column) && paired_type(search, column).is_some()))
}

/// Returns the column that is named like an aggregate type, or else the one that goes with the `id` column, or else a
/// text column with a vaguer name.
fn find_type_column<'t>(search: &Search<'t>, id: Option<&Column>) -> Option<&'t Column> {
    search
        .find_best(AGGREGATE_TYPE, Column::can_hold_identifier)
        .or_else(|| id.and_then(|id| paired_type(search, id)))
        .or_else(|| search.find_best(VAGUE_AGGREGATE_TYPE, Column::is_text))
}

/// An aggregate has many events, so a unique column qualifies only if it is named `aggregate_id`.
fn can_be_id(column: &Column) -> bool {
    column.can_hold_identifier() && (!column.is_unique || column.is_named(&["aggregate_id"]))
}

/// Whether a column such as `event_key` turns out to hold the names of events, such as `order.placed`, instead of IDs.
fn is_key_with_event_names(column: &Column) -> bool {
    column.is_named(&["*key"]) && column.holds_only_event_names()
}

/// Whether the column is named `event_key`, and there are no rows to tell whether it holds IDs or event names.
fn is_unsampled_event_key(column: &Column) -> bool {
    column.is_named(&["event_key"]) && column.sample.is_empty()
}

/// Returns the column that gives the type for `id`, as `owner_type` does for `owner_id`.
fn paired_type<'t>(search: &Search<'t>, id: &Column) -> Option<&'t Column> {
    let owner = aggregate_of_id(&id.name)?;
    search.find_best(&[&format!("{owner}_type"), &format!("{owner}_kind"), &owner], Column::can_hold_identifier)
}

/// Guesses the aggregate ID. `named` is the column from [`claim_named_columns`], and `event_types` are the sampled
/// event types. The first of these applies:
/// 1. The `named` column.
/// 2. A JSON member that is named like an aggregate ID.
/// 3. The ID of the thing that the most event types mention, as `OrderPaid` does for `order_id`. A column is preferred
///    to a JSON member.
/// 4. The only remaining ID column, if it is NOT NULL.
/// 5. A constant.
pub(super) fn guess_id(search: &mut Search<'_>, named: Option<&Column>, event_types: &[String]) -> Guess {
    if let Some(column) = named {
        return id_from_column(column, evidence_for_named_id(search, column, event_types));
    }

    let named_member =
        search.find_member_where(AGGREGATE_ID, |member| !names::matches(member.name(), TOO_GENERAL_IN_JSON));
    if let Some(member) = named_member {
        return id_from_member(member);
    }

    let ids = unclaimed_entity_ids(search);
    let mention_evidence = Evidence::weak("the ID of what the event types mention");
    if let Some(&column) = most_mentioned(&ids, |column| count_mentions(event_types, &column.name)) {
        search.claim(column);
        return id_from_column(column, mention_evidence);
    }
    if let Some(member) = most_mentioned(search.members(), |member| count_mentions(event_types, member.name())) {
        return Guess { evidence: mention_evidence, ..id_from_member(member) };
    }

    match ids.as_slice() {
        [only] if only.not_null => {
            search.claim(only);
            id_from_column(only, Evidence::weak("the only ID that no other field reads"))
        }
        _ => Guess::constant(SINGLE_STREAM, "no column holds it"),
    }
}

/// Returns the evidence for a column that was chosen by its name. It is weak if another column could be the ID.
fn evidence_for_named_id(search: &Search<'_>, column: &Column, event_types: &[String]) -> Evidence {
    let others = unclaimed_entity_ids(search);

    // A rival is another ID that the event types mention. A column that equals `column` in every sampled row is no
    // rival, because either would give the same result. An explicit name such as `aggregate_id` outweighs any rival.
    let rival =
        others.iter().find(|other| count_mentions(event_types, &other.name) > 0 && other.sample != column.sample);
    if !column.is_named(&["aggregate*"])
        && let Some(rival) = rival
    {
        return Evidence::weak(format!("by name, but the event types mention {}", rival.name));
    }

    if is_unsampled_event_key(column)
        && let Some(other) = others.first()
    {
        return Evidence::weak(format!("by name; {} also fits", other.name));
    }

    Evidence::strong("by name")
}

/// Reads the ID from `column`. If a sampled row has no value there, such rows fall back to the single stream.
fn id_from_column(column: &Column, evidence: Evidence) -> Guess {
    if column.has_value_in_every_row() {
        return Guess::column(column, evidence);
    }

    let source = FieldSource::column(&column.name).or(FieldSource::value(SINGLE_STREAM));
    Guess { source, evidence: evidence.with_remark("rows without it share one stream") }
}

/// Reads the ID from `member`. Rows that lack it fall back to the single stream.
fn id_from_member(member: &JsonMember<'_>) -> Guess {
    Guess { source: member.source().or(FieldSource::value(SINGLE_STREAM)), ..Guess::member(member) }
}

/// Guesses the aggregate type of a table that has no column for it. `id` is the source of the aggregate ID.
pub(super) fn guess_type(search: &mut Search<'_>, id: &FieldSource) -> Guess {
    if let Some(member) = search.find_member(AGGREGATE_TYPE) {
        return Guess::member(member);
    }

    if let Some(column) = destination_as_type(search, id) {
        search.claim(column);
        return Guess::column(column, Evidence::weak("the destination, because no column holds the type"));
    }

    let name = type_from_id_name(id).unwrap_or_else(|| search.table.name.clone());
    Guess::constant(&name, "no column holds it")
}

/// Returns a destination column that can serve as the aggregate type, because it keeps the order. That can be tested
/// only if the ID is a whole column.
fn destination_as_type<'t>(search: &Search<'t>, id: &FieldSource) -> Option<&'t Column> {
    let id_column = search.table.whole_column(id)?;
    search.find_best(DESTINATION, |column| column.can_hold_identifier() && keeps_order(column, id_column))
}

/// Whether every sampled row has a destination, and rows with the same `id` have the same one. Events are ordered by
/// type and ID together, so a type that varies for one ID would split its events into separately ordered streams.
fn keeps_order(destination: &Column, id: &Column) -> bool {
    let mut destination_by_id = BTreeMap::new();
    for (id, destination) in id.sample.iter().zip(&destination.sample) {
        let Some(destination) = destination else { return false };

        let first_destination = *destination_by_id.entry(id).or_insert(destination);
        if destination != first_destination {
            return false;
        }
    }
    true
}

/// Returns `order` for an ID that is read from `order_id`. A general name such as `entity_id` gives no type.
fn type_from_id_name(id: &FieldSource) -> Option<String> {
    let name = id.path.last().or(id.column.as_ref())?;
    if names::matches(name, AGGREGATE_ID) { None } else { names::entity_of_id(name) }
}

/// Returns the unclaimed columns that hold the ID of something that could be an aggregate.
fn unclaimed_entity_ids<'t>(search: &Search<'t>) -> Vec<&'t Column> {
    search
        .unclaimed()
        .filter(|column| column.can_hold_identifier() && !column.is_unique && aggregate_of_id(&column.name).is_some())
        .collect()
}

/// Returns the thing that the name of an ID refers to, such as `order` for `order_id`, if that could be an aggregate.
fn aggregate_of_id(name: &str) -> Option<String> {
    names::entity_of_id(name).filter(|entity| !names::matches(entity, NOT_AN_AGGREGATE))
}

/// Counts the event types that mention the aggregate whose ID is called `id_name`.
fn count_mentions(event_types: &[String], id_name: &str) -> usize {
    let Some(aggregate) = aggregate_of_id(id_name) else { return 0 };

    let pattern = format!("*{aggregate}*");
    event_types.iter().filter(|event_type| names::matches(event_type, &[&pattern])).count()
}

/// Returns the candidate with the most mentions, or `None` if none is mentioned. The first one wins a tie, which is why
/// this does not use `max_by_key`.
fn most_mentioned<T>(candidates: &[T], mentions: impl Fn(&T) -> usize) -> Option<&T> {
    candidates.iter().filter(|candidate| mentions(candidate) > 0).min_by_key(|candidate| Reverse(mentions(candidate)))
}
