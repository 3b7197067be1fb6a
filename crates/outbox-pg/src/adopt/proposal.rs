//! Proposes a mapping for an existing outbox table, and reviews a mapping against the table's definition.
//!
//! [`Proposal::infer`] builds a mapping in four steps:
//! 1. It finds a source for each field of an event. If the table has the columns of a known framework, its `Shape`
//!    supplies them. Otherwise `infer::fields` guesses them from names, types and sampled rows.
//! 2. If the framework stores each event several times, such as once for each listener, it adds a filter that selects
//!    one of the duplicates. The discriminator is the column that tells them apart.
//! 3. It sets the options that follow from the sources, such as additional headers and the time zone.
//! 4. It reviews the result like a mapping that the user wrote, which adds the caveats.
//!
//! Each inferred key comes with a short reason for the user, its `Evidence`. A required key without a guess is
//! unresolved.

use super::guess::Evidence;
use super::infer::Inferred;
use super::shapes::Shape;
use super::table::Table;
use super::time_zone::{self, Zone};
use super::{caveats, infer, marker, render};
use crate::wal::{Field, FieldSource, RowFilter, TableMapping};

/// The key in [`Proposal::unresolved`] of a row filter that the table needs.
const FILTER: &str = "filter";

/// The key in [`Proposal::unresolved`] of a time zone that the table does not show.
const TIME_ZONE: &str = "time_zone";

/// A mapping for a table, with what a person should know before using it. The texts can contain names and values from
/// the database, so escape them for a terminal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proposal {
    /// The framework or convention that the table's columns match.
    pub shape: Option<&'static str>,
    /// The mapping. It is incomplete unless [`unresolved`](Self::unresolved) is empty.
    pub mapping: TableMapping,
    /// The configuration keys that the table needs but that could not be inferred.
    pub unresolved: Vec<&'static str>,
    /// Assumptions and caveats.
    pub notes: Vec<String>,
    /// Each inferred key, with the reason for its value. A reason that starts with `CHECK` is weak.
    pub evidence: Vec<(&'static str, String)>,
    /// The columns that the mapping does not read, other than the marker of [`SourceTable::old_relay`].
    ///
    /// [`SourceTable::old_relay`]: super::SourceTable::old_relay
    pub unused: Vec<String>,
    /// Clues to how the old relay finds its rows. Each has the options to pass to `outbox-relay adopt` if the clue is
    /// right, and then the evidence: `--published sent_at=now (by name, and set in 9 of 10 sampled rows)`.
    pub old_relays: Vec<String>,
}

impl Proposal {
    /// Returns the mapping as a `[[capture.table]]` entry, in which unresolved keys are commented out.
    #[must_use]
    pub fn to_toml(&self) -> String {
        render::entry(&self.mapping, &self.unresolved)
    }

    /// Infers a mapping. `discriminator_values` are those seen in a sample of the rows, if there is a discriminator.
    pub(super) fn infer(table: &Table, discriminator_values: &[String]) -> Self {
        let shape = Shape::of(table);
        let Inferred { guesses, mut notes } = match shape.and_then(|shape| shape.known_guesses(table)) {
            Some(guesses) => Inferred { guesses, notes: Vec::new() },
            None => {
                // A time such as `send_at` may be the old relay's marker, and then must not be taken for a field.
                let excluded_columns = marker::ambiguous_sent_times(table);
                infer::fields(table, &excluded_columns)
            }
        };

        let mut unresolved: Vec<_> = Field::ALL
            .into_iter()
            .filter(|field| field.is_required() && !guesses.contains_key(field))
            .map(Field::name)
            .collect();
        if !unresolved.is_empty() {
            notes.push(unresolved_note(table, &unresolved));
        }

        let mut mapping = TableMapping::new(format!("{}.{}", table.schema, table.name));
        let mut reasons = Vec::new();
        for (field, guess) in guesses {
            mapping = mapping.with_source(field, guess.source);
            reasons.push((field.name(), guess.evidence));
        }

        if let Some(discriminator) = shape.and_then(|shape| shape.discriminator(table)) {
            notes.push(discriminator_note(discriminator, discriminator_values));
            match discriminator_values {
                [only] => mapping = mapping.with_filter(RowFilter::new(discriminator, [only.as_str()])),
                // The user has to choose which of the duplicates to keep.
                _ => unresolved.push(FILTER),
            }
        }

        reasons.extend(set_inferred_options(table, &mut mapping));
        match time_zone::infer(table, &mapping) {
            Zone::NotNeeded => {}
            Zone::Found { name, evidence } => {
                mapping.time_zone = Some(name);
                reasons.push((TIME_ZONE, evidence));
            }
            Zone::Unknown(question) => {
                unresolved.push(TIME_ZONE);
                notes.push(question);
            }
        }
        let evidence = reasons.into_iter().map(|(key, reason)| (key, reason.to_string())).collect();

        let Self { shape, mapping, notes: review_notes, unused, old_relays, .. } = Self::review(table, mapping);
        notes.extend(review_notes);
        Self { shape, mapping, unresolved, notes, evidence, unused, old_relays }
    }

    /// Describes an existing mapping, with the caveats that apply to it. It infers nothing, so `unresolved` and
    /// `evidence` are empty.
    pub(super) fn review(table: &Table, mapping: TableMapping) -> Self {
        // If the marker is certain, its column has a known purpose, and is not listed as unused.
        let marker_column = marker::certain_marker(table).map(|marker| marker.column.name.as_str());

        let used = mapping.columns();
        let unused = table
            .columns
            .iter()
            .map(|column| column.name.as_str())
            .filter(|name| !used.contains(name) && marker_column != Some(name))
            .map(str::to_owned)
            .collect();

        Self {
            shape: Shape::of(table).map(|shape| shape.name),
            unresolved: Vec::new(),
            notes: caveats::of(table, &mapping),
            evidence: Vec::new(),
            unused,
            old_relays: marker::clues(table).iter().map(marker::Clue::describe).collect(),
            mapping,
        }
    }
}

/// Checks that a mapping is valid and that the table has its columns. An error names the configuration keys.
pub(super) fn check(table: &Table, mapping: &TableMapping) -> Result<(), String> {
    mapping.validate().map_err(|error| error.to_string())?;

    let mut problems = Vec::new();
    for (key, source) in sources_by_key(mapping) {
        let mut columns = source.with_fallbacks().filter_map(|alternative| alternative.column.as_deref());
        let missing = columns.find(|name| table.column(name).is_none());
        if let Some(name) = missing {
            problems.push(format!("{key}: {} has no column {name:?}", mapping.name));
        }
    }

    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}

/// Returns every source that the mapping reads, each with the configuration key that sets it.
fn sources_by_key(mapping: &TableMapping) -> Vec<(&'static str, FieldSource)> {
    let mut sources = Vec::new();
    for field in Field::ALL {
        if let Some(source) = mapping.source(field) {
            sources.push((field.name(), source));
        }
    }
    for source in mapping.all_headers().into_values() {
        sources.push(("header_columns", source));
    }

    if let Some(filter) = &mapping.filter {
        sources.push((FILTER, FieldSource::column(&filter.column)));
    }
    for column in mapping.retention_key_columns() {
        sources.push(("retention_key", FieldSource::column(column)));
    }
    if let Some(column) = &mapping.id_salt {
        sources.push(("id_salt", FieldSource::column(column)));
    }
    sources
}

fn unresolved_note(table: &Table, unresolved: &[&str]) -> String {
    let columns: Vec<_> = table.columns.iter().map(|column| format!("{} {}", column.name, column.base_type)).collect();
    format!("Could not infer {}. The columns are: {}.", unresolved.join(", "), columns.join(", "))
}

fn discriminator_note(column: &str, values: &[String]) -> String {
    let seen = if values.is_empty() { "none".to_owned() } else { format!("{values:?}") };
    format!("Values of {column} seen in a sample of the rows: {seen}.")
}

/// Sets the options of `mapping` that follow from the columns of its fields, and returns the evidence for each.
fn set_inferred_options(table: &Table, mapping: &mut TableMapping) -> Vec<(&'static str, Evidence)> {
    let mut evidence = Vec::new();

    // Columns that no field reads but that give context, such as a tenant or a trace ID, are sent as headers.
    let used = mapping.columns();
    mapping.header_columns = table
        .columns
        .iter()
        .filter(|column| !used.contains(&column.name.as_str()))
        .filter_map(|column| Some((infer::header_name(column)?, column.name.clone())))
        .collect();
    if !mapping.header_columns.is_empty() {
        evidence.push(("header_columns", Evidence::strong("by name; a route's topic can use them")));
    }

    if table.column_of(mapping, Field::Payload).is_some_and(|column| column.is_large_object) {
        mapping.large_object = true;
        evidence.push(("large_object", Evidence::strong("the payload's column holds the numbers of large objects")));
    }

    // An ID that is not a UUID is hashed into one. Each database needs its own scope in that hash, or ID 42 of two
    // databases would give the same UUID.
    if table.has_hashed_ids(mapping) {
        mapping.id_scope = Some(table.database_identity.clone());
        let reason = "the IDs are not UUIDs; give each database its own, and never change it";
        evidence.push(("id_scope", Evidence::strong(reason)));
    }

    // After a restore, a sequence gives out its numbers again. Hashing the creation time too keeps the UUIDs distinct.
    if table.serial_id_column(mapping).is_some()
        && let Some(column) = table.column_of(mapping, Field::CreatedAt)
        && column.is_always_filled()
    {
        mapping.id_salt = Some(column.name.clone());
        let reason = "new rows reuse numeric IDs after a restore; never update this column or change its type";
        evidence.push(("id_salt", Evidence::strong(reason)));
    }

    evidence
}
