//! Finds the columns whose names show that they hold the aggregate's type and ID. The modules `aggregate_id` and
//! `aggregate_type` make the final guesses from these columns, or without them.

use super::names;
use super::search::Search;
use super::table::Column;

#[rustfmt::skip]
pub(super) const AGGREGATE_TYPE_NAMES: &[&str] = &[
    "aggregate_type", "aggregate_name", "aggregate_root_type", "aggregate_kind", "entity_type", "entity_name",
    "stream_type", "resource_type", "object_type",
];

#[rustfmt::skip]
pub(super) const AGGREGATE_ID_NAMES: &[&str] = &[
    "aggregate_id", "aggregate_key", "aggregate_root_id", "entity_id", "entity_key", "stream_id", "resource_id",
    "partition_key", "partition_id", "ordering_key", "order_key", "message_key", "*group_id", "*group_key", "event_key",
    "kafka_key", "record_key", "key", "object_id", "subject_id", "*aggregate_id", "*entity_id",
];

/// Names that may stand for the aggregate's type, if the column holds text.
const VAGUE_TYPE_NAMES: &[&str] = &["aggregate", "entity"];

/// Words that come before `id` in a name but are not aggregates, as in `correlation_id` or `worker_id`.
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
    let aggregate_id = find_id_by_name(search).or_else(|| find_id_with_paired_type(search));
    if let Some(column) = aggregate_id {
        search.claim(column);
    }

    let aggregate_type = find_type(search, aggregate_id);
    if let Some(column) = aggregate_type {
        search.claim(column);
    }

    NamedColumns { aggregate_type, aggregate_id }
}

/// Returns the unclaimed references: columns such as `order_id`, which are named after a possible aggregate and whose
/// values can repeat.
pub(super) fn unclaimed_references<'t>(search: &Search<'t>) -> Vec<&'t Column> {
    search
        .unclaimed()
        .filter(|column| can_repeat_identifier(column) && aggregate_in_id_name(&column.name).is_some())
        .collect()
}

/// Returns `order` for `order_id`. Returns `None` if the name is not that of an ID, or not of an aggregate's.
pub(super) fn aggregate_in_id_name(name: &str) -> Option<String> {
    names::entity_of_id(name).filter(|prefix| !names::matches(prefix, NOT_AN_AGGREGATE))
}

/// Returns the column with the best of the [`AGGREGATE_ID_NAMES`].
fn find_id_by_name<'t>(search: &Search<'t>) -> Option<&'t Column> {
    if unclaimed_references(search).is_empty() {
        return search.find_column_where(AGGREGATE_ID_NAMES, can_be_id);
    }

    // A reference such as `order_id` is a better ID than a key that holds event names.
    search.find_column_where(AGGREGATE_ID_NAMES, |column| can_be_id(column) && !is_key_with_event_names(column))
}

/// Returns the first ID that has a type column to go with it.
fn find_id_with_paired_type<'t>(search: &Search<'t>) -> Option<&'t Column> {
    search.unclaimed().find(|column| can_be_id(column) && find_paired_type(search, column).is_some())
}

/// Returns the column that is named like an aggregate type, or else the one that goes with `id_column`, or else a text
/// column with a vaguer name.
fn find_type<'t>(search: &Search<'t>, id_column: Option<&Column>) -> Option<&'t Column> {
    search
        .find_column_where(AGGREGATE_TYPE_NAMES, Column::can_hold_identifier)
        .or_else(|| find_paired_type(search, id_column?))
        .or_else(|| search.find_column_where(VAGUE_TYPE_NAMES, Column::is_text))
}

/// Returns the column that gives the type for `id_column`, as `owner_type` does for `owner_id`.
fn find_paired_type<'t>(search: &Search<'t>, id_column: &Column) -> Option<&'t Column> {
    let aggregate = aggregate_in_id_name(&id_column.name)?;
    let type_name = format!("{aggregate}_type");
    let kind_name = format!("{aggregate}_kind");

    search.find_column_where(&[&type_name, &kind_name, &aggregate], Column::can_hold_identifier)
}

/// An aggregate has many events, so its ID must be able to repeat. The name `aggregate_id` overrules that.
fn can_be_id(column: &Column) -> bool {
    if column.is_named(&["aggregate_id"]) { column.can_hold_identifier() } else { can_repeat_identifier(column) }
}

fn can_repeat_identifier(column: &Column) -> bool {
    column.can_hold_identifier() && !column.is_unique
}

/// Whether a column such as `event_key` turns out to hold the names of events, such as `order.placed`, instead of IDs.
fn is_key_with_event_names(column: &Column) -> bool {
    column.is_named(&["*key"]) && column.holds_only_event_names()
}
