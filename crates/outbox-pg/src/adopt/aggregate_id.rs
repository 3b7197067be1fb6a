//! Guesses where a table stores the aggregate ID.
//!
//! A wrong guess would break the order of an aggregate's events. Without evidence, the ID is therefore the constant
//! `SINGLE_STREAM`, which keeps all events in order.
//!
//! An event type mentions an ID if it contains the aggregate's name, as `OrderPaid` does for `order_id`.

use super::aggregate::{AGGREGATE_ID_NAMES, aggregate_in_id_name, unclaimed_references};
use super::guess::{Evidence, Guess, SINGLE_STREAM};
use super::members::JsonMember;
use super::names;
use super::search::Search;
use super::table::Column;
use crate::wal::FieldSource;

/// The patterns among `AGGREGATE_ID_NAMES` that are too general to count for a member.
const TOO_GENERAL_IN_JSON: &[&str] = &["key", "*group_id"];

const MENTIONED: &str = "the ID of what the event types mention";

/// Tries the possible sources of the ID, from the most to the least likely. `named_column` is the column that is named
/// like an aggregate ID, which is already claimed. `event_types` are the sampled ones.
pub(super) fn guess(search: &mut Search<'_>, named_column: Option<&Column>, event_types: &[String]) -> Guess {
    if let Some(column) = named_column {
        return from_column(column, evidence_for_named_column(search, column, event_types));
    }

    guess_named_member(search)
        .or_else(|| claim_mentioned_reference(search, event_types))
        .or_else(|| guess_mentioned_member(search, event_types))
        .or_else(|| claim_only_reference(search))
        .unwrap_or_else(|| Guess::constant(SINGLE_STREAM, "no column holds it"))
}

/// Returns the evidence for a column that was chosen by its name. It is weak if another column could be the ID.
fn evidence_for_named_column(search: &Search<'_>, column: &Column, event_types: &[String]) -> Evidence {
    // A name such as `aggregate_id` leaves no doubt.
    if column.is_named(&["aggregate*"]) {
        return Evidence::strong("by name");
    }

    // `column` is claimed, so it is not among these.
    let others = unclaimed_references(search);
    if let Some(rival) = find_rival(column, &others, event_types) {
        return Evidence::weak(format!("by name, but the event types mention {}", rival.name));
    }

    // Without rows, nothing shows whether `event_key` holds IDs or event names.
    let is_unsampled_event_key = column.is_named(&["event_key"]) && column.sample.is_empty();
    if is_unsampled_event_key && let Some(other) = others.first() {
        return Evidence::weak(format!("by name; {} also fits", other.name));
    }

    Evidence::strong("by name")
}

/// Returns the first of the `others` that the event types mention. One that equals `column` in every sampled row does
/// not count, because either would give the same result.
fn find_rival<'t>(column: &Column, others: &[&'t Column], event_types: &[String]) -> Option<&'t Column> {
    others.iter().copied().find(|other| count_mentions(event_types, &other.name) > 0 && other.sample != column.sample)
}

/// Chooses a member that is named like an aggregate ID.
fn guess_named_member(search: &Search<'_>) -> Option<Guess> {
    let member =
        search.find_member_where(AGGREGATE_ID_NAMES, |member| !names::matches(member.name(), TOO_GENERAL_IN_JSON))?;
    Some(from_member(member, Evidence::named_member(member)))
}

/// Claims the reference that the most event types mention.
fn claim_mentioned_reference(search: &mut Search<'_>, event_types: &[String]) -> Option<Guess> {
    let references = unclaimed_references(search);
    let column = most_mentioned(&references, |column| count_mentions(event_types, &column.name))?;

    search.claim(column);
    Some(from_column(column, Evidence::weak(MENTIONED)))
}

/// Chooses the member that the most event types mention.
fn guess_mentioned_member(search: &Search<'_>, event_types: &[String]) -> Option<Guess> {
    let member = most_mentioned(search.members(), |member| count_mentions(event_types, member.name()))?;
    Some(from_member(member, Evidence::weak(MENTIONED)))
}

/// Claims the only remaining reference, if it is NOT NULL.
fn claim_only_reference(search: &mut Search<'_>) -> Option<Guess> {
    match unclaimed_references(search).as_slice() {
        [only] if only.not_null => {
            search.claim(only);
            Some(from_column(only, Evidence::weak("the only ID that no other field reads")))
        }
        _ => None,
    }
}

/// Reads the ID from `column`. If a sampled row has no value there, such rows fall back to the single stream.
fn from_column(column: &Column, evidence: Evidence) -> Guess {
    if column.has_value_in_every_row() {
        return Guess::column(column, evidence);
    }

    let source = with_single_stream_as_fallback(FieldSource::column(&column.name));
    Guess { source, evidence: evidence.with_remark("rows without it share one stream") }
}

/// Reads the ID from `member`. Rows that lack it fall back to the single stream.
fn from_member(member: &JsonMember<'_>, evidence: Evidence) -> Guess {
    Guess { source: with_single_stream_as_fallback(member.source()), evidence }
}

fn with_single_stream_as_fallback(source: FieldSource) -> FieldSource {
    let fallback = FieldSource::value(SINGLE_STREAM);
    source.or(fallback)
}

/// Counts the event types that mention the ID called `id_name`.
fn count_mentions(event_types: &[String], id_name: &str) -> usize {
    let Some(aggregate) = aggregate_in_id_name(id_name) else { return 0 };

    let pattern = format!("*{aggregate}*");
    event_types.iter().filter(|event_type| names::matches(event_type, &[&pattern])).count()
}

/// Returns the candidate with the most mentions, or `None` if none is mentioned. The first one wins a tie.
fn most_mentioned<T>(candidates: &[T], mentions_of: impl Fn(&T) -> usize) -> Option<&T> {
    let mut best = None;
    let mut best_mentions = 0;
    for candidate in candidates {
        let mentions = mentions_of(candidate);
        if mentions > best_mentions {
            best = Some(candidate);
            best_mentions = mentions;
        }
    }
    best
}
