//! Works out how the old relay finds the rows that it must send.
//!
//! A polling relay usually has a marker column, which it changes from a pending value to a published one, such
//! as `published_at` from NULL to the time, or `status` from `new` to `sent`. A cut-over sets the marker in each new
//! row to hide the row from the old relay. With a wrong marker, both relays would send the row.
//!
//! [`clues`] lists each plausible marker, and each replication slot that may read the table, for the user to choose
//! from. Only a [`certain_marker`] is used without asking.

use super::cutover::OldRelay;
use super::initial_value::{InitialValue, MAX_LISTED};
use super::names::{self, SENT_WORDS};
use super::shapes::Shape;
use super::table::{Column, Table};

/// The text of the boolean true in a sampled row.
const SAMPLED_TRUE: &str = "t";

/// What may follow a word such as `sent` in a name that has no separators, as in `sentat`.
const SENT_WORD_SUFFIXES: &[&str] = &["", "at", "on", "date", "time", "atutc", "onutc"];

/// Names that consist of `is` and a word such as `sent`, without a separator.
const SENT_FLAG_NAMES: &[&str] = &["isprocessed", "ispublished", "issent"];

/// Returns how the old relay works, if the table leaves no doubt about it.
pub(super) fn infer(table: &Table) -> Option<OldRelay> {
    let Marker { column, pending, published } = certain_marker(table)?;

    Some(OldRelay::Marks {
        published: vec![(column.name.clone(), published.to_owned())],
        pending: vec![(column.name.clone(), pending.map(str::to_owned))],
    })
}

/// Returns the marker if it is the table's only clue, and both of its values are known.
pub(super) fn certain_marker(table: &Table) -> Option<Marker<'_>> {
    match clues(table).as_slice() {
        [Clue::FrameworkMarker { marker, .. }] => Some(*marker),
        // Some known frameworks have no marker, and may mean something else by such a name. MassTransit's `SentTime` is
        // the creation time.
        [Clue::SentTime(_)] if known_framework(table).is_some() => None,
        [Clue::SentTime(column)] => Some(Marker::sent_time(column)),
        _ => None,
    }
}

/// Returns every clue to how the old relay finds its rows.
pub(super) fn clues(table: &Table) -> Vec<Clue<'_>> {
    let mut clues = match clue_from_framework(table) {
        Some(clue) => vec![clue],
        None => table.columns.iter().filter_map(clue_from_name).collect(),
    };

    clues.extend(ambiguous_sent_times(table).into_iter().map(Clue::AmbiguousSentTime));
    clues.extend(table.slots.iter().map(String::as_str).map(Clue::Slot));
    clues
}

/// Something about the table that suggests how the old relay finds its rows.
pub(super) enum Clue<'t> {
    /// The marker that the table's framework is known to use.
    FrameworkMarker { framework: &'static str, marker: Marker<'t> },
    /// A column such as `published_at`, which is NULL until the row is published.
    SentTime(&'t Column),
    /// One of the [`ambiguous_sent_times`].
    AmbiguousSentTime(&'t Column),
    /// A status or a flag, whose values the user has to confirm.
    Status(&'t Column),
    /// The name of a replication slot that may read the table.
    Slot(&'t str),
}

impl Clue<'_> {
    /// Returns the command-line options of `adopt` that follow this clue, and then the evidence for it.
    pub(super) fn describe(&self) -> String {
        match *self {
            Self::FrameworkMarker { framework, marker } => marker.describe(framework),
            Self::SentTime(column) => Marker::sent_time(column).describe(&sent_time_evidence(column)),
            Self::AmbiguousSentTime(column) => Marker::sent_time(column)
                .describe("only sent rows seem to have it; if it is a due time instead, map it to due_at"),
            Self::Status(column) => describe_status(column),
            Self::Slot(slot) => {
                format!("--old-slot {slot} (this slot may read the table, and a mark does not hide a row from it)")
            }
        }
    }
}

/// A column that the old relay changes from `pending` to `published`.
#[derive(Clone, Copy)]
pub(super) struct Marker<'t> {
    pub(super) column: &'t Column,
    /// `None` is NULL.
    pending: Option<&'static str>,
    published: &'static str,
}

impl<'t> Marker<'t> {
    /// A column that is NULL until it gets the time of sending. A cut-over reads `now` as the current time.
    const fn sent_time(column: &'t Column) -> Self {
        Self { column, pending: None, published: "now" }
    }

    fn describe(self, evidence: &str) -> String {
        format!("--published {}={} ({evidence})", self.column.name, self.published)
    }
}

fn known_framework(table: &Table) -> Option<&'static Shape> {
    Shape::of(table).filter(|shape| shape.is_known_framework())
}

fn clue_from_framework(table: &Table) -> Option<Clue<'_>> {
    let framework = known_framework(table)?;
    let known = framework.marker?;
    let column = table.column_in_any_style(known.column)?;

    let marker = Marker { column, pending: Some(known.pending), published: known.published };
    Some(Clue::FrameworkMarker { framework: framework.name, marker })
}

/// Returns a clue if the column's name and type suggest a marker.
fn clue_from_name(column: &Column) -> Option<Clue<'_>> {
    if column.is_timestamp() {
        let is_sent_time = name_means_sent(column) && is_nullable_without_default(column);
        is_sent_time.then_some(Clue::SentTime(column))
    } else {
        looks_like_status_or_flag(column).then_some(Clue::Status(column))
    }
}

/// Whether the column's name and type suggest a status or a flag.
fn looks_like_status_or_flag(column: &Column) -> bool {
    // `tracestate` matches `*state`, but is a header of W3C Trace Context.
    let has_status_name = column.is_named(&["*status*", "*state"]) && !column.is_named(&["tracestate"]);
    let is_status = has_status_name && !column.is_json();

    let is_flag = column.is_boolean() && column.is_named(&["*pending", "*publish*", "*process*"]);
    is_status || is_flag || name_means_sent(column)
}

/// Whether the column's name contains a word such as `sent`, even without a separator, as in `sentat` or `issent`.
fn name_means_sent(column: &Column) -> bool {
    let has_sent_word = names::words(&column.name).iter().any(|part| name_part_means_sent(part));
    has_sent_word || column.is_named(SENT_FLAG_NAMES)
}

/// Whether this part of a name is one of the `SENT_WORDS`, followed by one of the [`SENT_WORD_SUFFIXES`].
fn name_part_means_sent(part: &str) -> bool {
    SENT_WORDS.iter().filter_map(|&sent| part.strip_prefix(sent)).any(|suffix| SENT_WORD_SUFFIXES.contains(&suffix))
}

/// Returns the columns that seem to record when a row was sent, although their names could also mean when it is due, as
/// `send_at` can.
pub(super) fn ambiguous_sent_times(table: &Table) -> Vec<&Column> {
    table.columns.iter().filter(|column| is_ambiguous_sent_time(table, column)).collect()
}

fn is_ambiguous_sent_time(table: &Table, column: &Column) -> bool {
    let has_ambiguous_name = column.is_named(&["send_at", "publish_at", "process_at", "deliver_at"]);
    if !has_ambiguous_name || !column.is_timestamp() || !is_nullable_without_default(column) {
        return false;
    }

    // A time of sending cannot lie in the future, so a single future time shows that these are due times. The times are
    // ISO text, so they can be compared as text.
    let now = table.sampled_at.as_str();
    let has_past_times_only = column.has_any_value() && column.values().all(|time| time <= now);
    if !has_past_times_only {
        return false;
    }

    // If other columns look like markers, at least one of them must confirm that the time is set when a row is sent.
    let markers: Vec<&Column> = table.columns.iter().filter(|other| clue_from_name(other).is_some()).collect();
    markers.is_empty() || markers.iter().any(|marker| confirms_sent_time(marker, column))
}

/// Whether `time_column` is set in exactly those sampled rows that `marker_column` shows as sent. A sample in which
/// every row has the time set confirms nothing.
fn confirms_sent_time(marker_column: &Column, time_column: &Column) -> bool {
    let is_set_in_every_row = time_column.sample.iter().all(Option::is_some);
    if is_set_in_every_row {
        return false;
    }

    time_column.sample.iter().zip(&marker_column.sample).all(|(time, marker_value)| {
        let is_set = time.is_some();
        let is_sent = value_means_sent(marker_column, marker_value.as_deref());
        is_set == is_sent
    })
}

/// Whether this value of `marker_column` shows a row as sent: any time, the boolean true, or a word such as `sent`.
fn value_means_sent(marker_column: &Column, value: Option<&str>) -> bool {
    let Some(value) = value else { return false };
    marker_column.is_timestamp() || value == SAMPLED_TRUE || value_is_sent_word(value)
}

fn value_is_sent_word(value: &str) -> bool {
    SENT_WORDS.iter().any(|word| value.eq_ignore_ascii_case(word))
}

fn is_nullable_without_default(column: &Column) -> bool {
    !column.not_null && column.default.is_none()
}

fn sent_time_evidence(column: &Column) -> String {
    let rows = column.sample.len();
    let set = column.values().count();
    if set == 0 && rows > 0 {
        "by name, but NO sampled row has it set; does the relay delete rows instead?".to_owned()
    } else {
        format!("by name, and set in {set} of {rows} sampled rows")
    }
}

fn describe_status(column: &Column) -> String {
    let name = &column.name;
    let mut values = known_values(column);

    // `VALUE` is a placeholder for the user to fill in.
    let published = likely_published_value(column, &values).unwrap_or("VALUE");
    let pending_option = match InitialValue::of(column) {
        InitialValue::Unknown => format!(" --pending {name}=VALUE"),
        InitialValue::Constant(_) | InitialValue::Null => String::new(),
    };

    values.truncate(MAX_LISTED);
    format!("--published {name}={published}{pending_option} (by name; values found: {values:?})")
}

/// Returns the sampled values, followed by those that only an enum or a check constraint names.
fn known_values(column: &Column) -> Vec<&str> {
    let sampled = column.distinct_values();
    let only_allowed = column.allowed_values.iter().map(String::as_str).filter(|value| !sampled.contains(value));
    sampled.iter().copied().chain(only_allowed).collect()
}

fn likely_published_value<'v>(column: &Column, values: &[&'v str]) -> Option<&'v str> {
    match values.iter().find(|value| value_is_sent_word(value)) {
        Some(&value) => Some(value),
        None if column.is_boolean() && name_means_sent(column) => Some("true"),
        None => None,
    }
}
