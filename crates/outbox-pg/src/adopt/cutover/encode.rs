//! Encodes a table's mapping as a JSON document for a cut-over.
//!
//! The cut-over's SQL functions use the document in two directions:
//! - The trigger turns a row into an event. It first reads the mapped columns into an array of text cells. For each
//!   field of the event, the document lists a source and its fallbacks: `"payload": [{"column": "body", "cell": 5}]`.
//! - A rollback may have to rebuild the row of an unpublished event. For each mapped column, `columns` says which part
//!   of the event preserves it, that is, holds its whole value: `{"name": "body", "field": "payload", …}`.

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::adopt::table::{Column, Table};
use crate::wal::{Epoch, Field, FieldSource, TableMapping};

// The OIDs of the built-in types whose values need special handling.
const BOOL_OID: u32 = 16;
const BYTEA_OID: u32 = 17;
const JSON_OID: u32 = 114;
const JSONB_OID: u32 = 3802;

/// The document's key for the sources of additional headers. As in the configuration file, they need not be columns.
const HEADERS_KEY: &str = "header_columns";

/// If several fields preserve a column, a rollback restores it from the first of them in this order.
const RESTORE_PRIORITY: [Field; 10] = [
    Field::Payload,
    Field::EventId,
    Field::AggregateType,
    Field::AggregateId,
    Field::EventType,
    Field::Headers,
    Field::ContentType,
    Field::DueAt,
    Field::CreatedAt,
    Field::TraceContext,
];

/// A mapping with its columns looked up in the table.
pub(super) struct Encoder<'a> {
    table: &'a Table,
    mapping: &'a TableMapping,
    /// The columns that the mapping reads, in the order of the cells.
    columns: Vec<&'a Column>,
    /// The name of the payload's column, if it holds the OID of a large object instead of the payload itself.
    large_object: Option<&'a str>,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(table: &'a Table, mapping: &'a TableMapping) -> Result<Self, String> {
        let columns = mapping.columns().into_iter().map(|name| find_column(table, name)).collect::<Result<_, _>>()?;
        let large_object = table.large_object_column(mapping).map(|column| column.name.as_str());
        Ok(Self { table, mapping, columns, large_object })
    }

    /// Returns the mapping as the SQL functions expect it.
    pub(super) fn mapping_json(&self) -> Map<String, Value> {
        let mapping = self.mapping;
        let columns: Vec<_> = self.columns.iter().map(|column| self.encode_column(column)).collect();

        let mut document = Map::new();
        document.insert("name".into(), json!(mapping.name));
        document.insert("columns".into(), json!(columns));
        document.insert("tombstone_on_null".into(), json!(mapping.tombstone_on_null));
        document.insert("tombstone_on_empty".into(), json!(mapping.tombstone_on_empty));
        if let Some(zone) = &mapping.time_zone {
            document.insert("time_zone".into(), json!(zone));
        }

        for field in Field::ALL {
            if let Some(source) = mapping.source(field) {
                document.insert(field.name().into(), self.encode_source(&source));
            }
        }

        let headers =
            mapping.all_headers().into_iter().map(|(name, source)| (name, self.encode_source(&source))).collect();
        document.insert(HEADERS_KEY.into(), Value::Object(headers));

        // An ID that is not a UUID is hashed into one. `id_scope` and `id_salt` are further inputs of that hash.
        if let Some(scope) = &mapping.id_scope {
            document.insert("id_scope".into(), json!(scope));
        }
        if let Some(column) = &mapping.id_salt {
            document.insert("id_salt".into(), self.encode_source(&FieldSource::column(column)));
        }

        if let Some(filter) = &mapping.filter {
            document.insert("filter".into(), self.encode_source(&filter.source()));
            document.insert("equals".into(), json!(filter.equals));
        }
        document
    }

    /// Returns why a rollback could not rebuild the rows of pending events, if it could not.
    pub(super) fn rollback_problem(&self) -> Option<String> {
        let problems: Vec<String> =
            self.table.columns.iter().filter_map(|column| self.column_problem(column)).collect();
        if problems.is_empty() {
            return None;
        }

        let advice = "To roll back, first pause the writers and let outbox-relay publish those events.";
        Some(format!("A rollback will fail while events are pending, because {}. {advice}", problems.join(" and ")))
    }

    /// Returns why a rollback could not give `column` a value. A mapped column is restored from the event, and any
    /// other column gets its default or NULL.
    fn column_problem(&self, column: &Column) -> Option<String> {
        let name = &column.name;
        let is_mapped = self.columns.iter().any(|mapped| mapped.name == *name);

        if is_mapped {
            let is_lost = self.preserved_in(column).is_none();
            is_lost.then(|| format!("the mapping does not preserve column {name:?}"))
        } else {
            let is_required = column.not_null && column.default.is_none();
            is_required.then(|| format!("column {name:?} is NOT NULL without a default"))
        }
    }

    /// Encodes a source and its fallbacks as an array, in the order in which they are tried.
    fn encode_source(&self, source: &FieldSource) -> Value {
        source.with_fallbacks().map(|alternative| json!(self.encode_alternative(alternative))).collect()
    }

    /// Encodes one source without its fallbacks.
    fn encode_alternative<'s>(&self, source: &'s FieldSource) -> EncodedSource<'s> {
        let mut encoded = EncodedSource {
            column: source.column.as_deref(),
            path: source.path.clone(),
            value: source.value.as_deref(),
            unit: source.epoch.map(microseconds_per_unit),
            ..EncodedSource::default()
        };

        // A constant has no column, and so no cell.
        if let Some(name) = &source.column
            && let Some(index) = self.columns.iter().position(|column| column.name == *name)
        {
            encoded.cell = Some(index + 1);
            encoded.kind = kind_of(self.columns[index]);
            encoded.is_large = self.is_large_object(name);
        }
        encoded
    }

    /// Encodes a column, and where a rollback finds its value.
    fn encode_column<'c>(&self, column: &'c Column) -> EncodedColumn<'c> {
        let preserved_in = self.preserved_in(column);
        let epoch_unit = match preserved_in {
            Some(PreservedIn::Field { epoch_unit, .. }) => epoch_unit,
            _ => None,
        };

        EncodedColumn {
            name: &column.name,
            kind: kind_of(column),
            not_null: column.not_null,
            preserved_in: preserved_in.map(PreservedIn::document_key),
            unit: epoch_unit.map(microseconds_per_unit),
            header: self.preserving_header(column),
        }
    }

    /// Returns what preserves the column, or `None` if its value is lost.
    fn preserved_in(&self, column: &Column) -> Option<PreservedIn> {
        for field in RESTORE_PRIORITY {
            if let Some(source) = self.mapping.source(field)
                && self.preserves(&source, column)
            {
                return Some(PreservedIn::Field { field, epoch_unit: source.epoch });
            }
        }

        if self.preserving_header(column).is_some() {
            Some(PreservedIn::Header)
        } else if self.is_fixed_by_filter(column) {
            Some(PreservedIn::Filter)
        } else {
            None
        }
    }

    /// Returns the name of the first header that preserves the column.
    fn preserving_header(&self, column: &Column) -> Option<String> {
        let (name, _) = self.mapping.all_headers().into_iter().find(|(_, source)| self.preserves(source, column))?;
        Some(name)
    }

    /// Whether the value of `source` is always the column's own value, and not a part of it, a fallback or the content
    /// of a large object.
    fn preserves(&self, source: &FieldSource, column: &Column) -> bool {
        let name = column.name.as_str();
        source.column.as_deref() == Some(name)
            && source.path.is_empty()
            && source.fallback.is_none()
            && !self.is_large_object(name)
    }

    fn is_large_object(&self, column_name: &str) -> bool {
        self.large_object == Some(column_name)
    }

    /// Whether the filter allows only one value in the column.
    fn is_fixed_by_filter(&self, column: &Column) -> bool {
        let Some(filter) = &self.mapping.filter else { return false };
        filter.column == column.name && filter.path.is_empty() && filter.equals.len() == 1
    }
}

/// A source in the document. Keys that do not apply are left out, because the SQL tests for their presence.
#[derive(Default, Serialize)]
struct EncodedSource<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    column: Option<&'a str>,
    /// The column's index among the cells. SQL arrays start at 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    cell: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    /// Whether the column holds the OID of a large object.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_large: bool,
    /// Selects a member of the column's JSON.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    path: Vec<String>,
    /// A constant.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    /// For a time that is a number since 1970, the microseconds per unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<u32>,
}

/// An entry of the document's `columns`. It too leaves out the keys that do not apply.
#[derive(Serialize)]
struct EncodedColumn<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    not_null: bool,
    /// The document's key for the part of the mapping that preserves the column.
    #[serde(rename = "field", skip_serializing_if = "Option::is_none")]
    preserved_in: Option<&'static str>,
    /// For a time that is a number since 1970, the microseconds per unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<u32>,
    /// A header that preserves the column. A rollback uses it only if `preserved_in` is [`HEADERS_KEY`].
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<String>,
}

/// Where a rollback finds a column's value.
#[derive(Clone, Copy)]
enum PreservedIn {
    Field {
        field: Field,
        /// Set if the field is a time, and the column holds it as a number since 1970.
        epoch_unit: Option<Epoch>,
    },
    Header,
    /// The mapping's filter allows only one value, so every forwarded row had that.
    Filter,
}

impl PreservedIn {
    const fn document_key(self) -> &'static str {
        match self {
            Self::Field { field, .. } => field.name(),
            Self::Header => HEADERS_KEY,
            Self::Filter => "filter",
        }
    }
}

/// Returns the column of this name, or an error for the user.
pub(super) fn find_column<'t>(table: &'t Table, name: &str) -> Result<&'t Column, String> {
    table.column(name).ok_or_else(|| format!("column {name:?} does not exist in table {:?}", table.name))
}

/// Returns the `kind` of a column: the name of its base type, if its values need special handling.
const fn kind_of(column: &Column) -> Option<&'static str> {
    match column.base_type_oid {
        BOOL_OID => Some("bool"),
        BYTEA_OID => Some("bytea"),
        JSON_OID => Some("json"),
        JSONB_OID => Some("jsonb"),
        _ => None,
    }
}

const fn microseconds_per_unit(epoch_unit: Epoch) -> u32 {
    match epoch_unit {
        Epoch::Seconds => 1_000_000,
        Epoch::Milliseconds => 1_000,
        Epoch::Microseconds => 1,
    }
}
