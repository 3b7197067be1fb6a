//! Proposes a mapping for a table, and reviews a mapping against the table's definition.

use super::names;
use super::render;
use super::shapes::{SINGLE_STREAM, Shape};
use super::table::Table;
use crate::wal::{Field, FieldSource, RowFilter, TableMapping};

/// The key in [`Proposal::unresolved`] of a row filter that the table needs.
pub(super) const FILTER: &str = "filter";

/// A mapping for a table, with what a person should know before using it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proposal {
    /// The framework or convention that the table's columns match.
    pub shape: Option<&'static str>,
    /// The mapping. It is incomplete unless [`unresolved`](Self::unresolved) is empty.
    pub mapping: TableMapping,
    /// The configuration keys that the table needs but that could not be inferred.
    pub unresolved: Vec<&'static str>,
    /// Assumptions and caveats. They can contain text from the database, so escape them for a terminal.
    pub notes: Vec<String>,
}

impl Proposal {
    /// Returns the mapping as a `[[capture.table]]` entry, in which unresolved keys are commented out.
    #[must_use]
    pub fn to_toml(&self) -> String {
        render::entry(&self.mapping, &self.unresolved)
    }

    /// Infers a mapping. `repeats` are the values seen in the shape's `repeated_by` column.
    pub(super) fn infer(table: &Table, repeats: &[String]) -> Self {
        let shape = Shape::of(table);
        let mut notes = Vec::new();
        let sources = match shape.filter(|shape| shape.has_sources()) {
            Some(shape) => shape.sources(table),
            None => names::sources(table, &mut notes),
        };
        let is_missing = |field: &Field| field.is_required() && sources.iter().all(|(found, _)| found != field);
        let mut unresolved: Vec<_> = Field::ALL.into_iter().filter(is_missing).map(Field::name).collect();
        if !unresolved.is_empty() {
            let columns: Vec<_> =
                table.columns.iter().map(|column| format!("{} {}", column.name, column.base_type)).collect();
            notes.push(format!("Could not infer {}. The columns are: {}.", unresolved.join(", "), columns.join(", ")));
            notes.push(
                "A field can be a column, a constant such as { value = \"order\" }, or a JSON member such as \
                 { column = \"payload\", path = [\"orderId\"] }. If order does not matter, unordered = true replaces \
                 aggregate_id."
                    .to_owned(),
            );
        }
        let mut mapping = TableMapping::new(format!("{}.{}", table.schema, table.name));
        for (field, source) in sources {
            mapping = mapping.with_source(field, source);
        }
        for (header, column) in names::trace_headers(table) {
            mapping = mapping.with_header_column(header, column.name.as_str());
        }
        if let Some(column) = shape.and_then(|shape| shape.repeated_by) {
            let seen = if repeats.is_empty() { "none".to_owned() } else { format!("{repeats:?}") };
            notes.push(format!("Values of {column} seen in a sample of the rows: {seen}."));
            match repeats {
                [only] => mapping = mapping.with_filter(RowFilter::new(column, [only.as_str()])),
                _ => unresolved.push(FILTER),
            }
        }
        notes.extend(caveats(table, &mapping));
        Self { shape: shape.map(|shape| shape.name), mapping, unresolved, notes }
    }

    pub(super) fn review(table: &Table, mapping: TableMapping) -> Self {
        let notes = caveats(table, &mapping);
        Self { shape: Shape::of(table).map(|shape| shape.name), mapping, unresolved: Vec::new(), notes }
    }
}

fn caveats(table: &Table, mapping: &TableMapping) -> Vec<String> {
    let mut notes = Vec::new();
    if mapping.source(Field::AggregateId) == Some(FieldSource::value(SINGLE_STREAM)) {
        notes.push(
            "No column holds the aggregate ID, so it is a constant and all events form one ordered stream, in which a \
             failing event delays the rest. To order by aggregate, name a JSON member: aggregate_id = { column = \
             \"COLUMN\", path = [\"MEMBER\"] }. If order does not matter, replace aggregate_id with unordered = true."
                .to_owned(),
        );
    }
    let (mut nullable, mut local) = (Vec::new(), Vec::new());
    for field in Field::ALL {
        let source = mapping.source(field);
        let Some(column) = source.as_ref().and_then(FieldSource::plain_column).and_then(|name| table.column(name))
        else {
            continue;
        };
        if field.is_required() && field != Field::Payload && !column.not_null {
            nullable.push(field.name());
        }
        if matches!(field, Field::CreatedAt | Field::DueAt) && column.base_type == "timestamp" {
            local.push(field.name());
        }
        if field == Field::EventId && table.primary_key != [column.name.as_str()] {
            let name = &column.name;
            notes
                .push(format!("Column {name:?} is not the primary key. Check that it is unique, as event_id must be."));
        }
    }
    if !nullable.is_empty() {
        let fields = nullable.join(", ");
        notes.push(format!("Can be NULL, which makes the row a dead letter unless you add a fallback: {fields}."));
    }
    if !local.is_empty() {
        notes.push(format!("Stored without a time zone, and read as UTC: {}.", local.join(", ")));
    }
    for column in mapping.columns().into_iter().filter_map(|name| table.column(name)) {
        if column.is_generated {
            notes.push(format!("Column {:?} is generated, so capture cannot read it.", column.name));
        }
    }
    if let Some(shape) = Shape::of(table) {
        if let Some(column) = shape.repeated_by.filter(|_| mapping.filter.is_none()) {
            notes.push(format!(
                "Each event is stored once per {column}, and would be published as often. Select one with filter = \
                 {{ column = \"{column}\", equals = \"VALUE\" }}."
            ));
        }
        notes.extend(shape.caveats.iter().map(|&caveat| caveat.to_owned()));
    }
    notes
}

/// Checks that a mapping is valid and that the table has its columns. An error names the configuration keys.
pub(super) fn check(table: &Table, mapping: &TableMapping) -> Result<(), String> {
    mapping.validate().map_err(|error| error.to_string())?;
    let fields = Field::ALL.into_iter().filter_map(|field| Some((field.name(), mapping.source(field)?)));
    let headers = mapping.all_headers().into_values().map(|source| ("header_columns", source));
    let filter = mapping.filter.iter().map(|filter| (FILTER, FieldSource::column(filter.column.as_str())));
    let key = mapping.key_columns().into_iter().map(|column| ("retention_key", FieldSource::column(column)));
    let mut problems = Vec::new();
    for (key, source) in fields.chain(headers).chain(filter).chain(key) {
        let missing =
            source.chain().filter_map(|link| link.column.as_deref()).find(|name| table.column(name).is_none());
        problems.extend(missing.map(|name| format!("{key}: {} has no column {name:?}", mapping.name)));
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}
