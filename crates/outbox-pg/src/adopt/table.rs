//! What the catalog and a sample of the rows say about a table.

use uuid::Uuid;

use super::names;
use crate::wal::{Field, TableMapping};

#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    pub(crate) schema: String,
    pub(crate) name: String,
    /// In the table's order, without dropped columns.
    pub(crate) columns: Vec<Column>,
    /// The key's columns in index order. Empty if the table has no primary key.
    pub(crate) primary_key: Vec<String>,
    pub(crate) is_partitioned: bool,
    /// The logical replication slots that may read the table.
    pub(crate) slots: Vec<String>,
    /// The time zone with which sessions probably start.
    pub(crate) time_zone: String,
    /// The time of the sample, in the format of its timestamps.
    pub(crate) sampled_at: String,
    /// Text that tells this database from others.
    pub(crate) database: String,
    /// Why the columns have no samples, unless the table is empty.
    pub(crate) unreadable: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// The column's type, with domains resolved.
    pub(crate) base_type_oid: u32,
    /// `pg_type.typname` of the base type, such as `timestamptz`.
    pub(crate) base_type: String,
    /// `pg_type.typcategory` of the base type.
    pub(crate) category: char,
    pub(crate) not_null: bool,
    /// The default, or the expression of a generated column, as `pg_get_expr` prints it. An identity
    /// column has one too.
    pub(crate) default: Option<String>,
    /// Whether the column is `GENERATED ALWAYS AS (...)`. Identity columns are not.
    pub(crate) is_generated: bool,
    /// Whether a unique index covers this column alone.
    pub(crate) is_unique: bool,
    /// The labels of an enum, and the strings in the check constraints on this column alone.
    pub(crate) allowed: Vec<String>,
    /// The column's text in the sampled rows. A long value is cut off.
    pub(crate) sample: Vec<Option<String>>,
    /// Whether the column holds the numbers of large objects.
    pub(crate) is_large_object: bool,
}

impl Table {
    pub(crate) fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the column that has this name in any convention.
    pub(crate) fn column_like(&self, name: &str) -> Option<&Column> {
        let wanted = names::words(name).concat();
        self.column(name).or_else(|| self.columns.iter().find(|column| names::words(&column.name).concat() == wanted))
    }

    /// Returns the payload's column if the mapping reads it as a large object.
    pub(crate) fn large_object(&self, mapping: &TableMapping) -> Option<&Column> {
        let column = self.column(&mapping.source(Field::Payload)?.column?)?;
        (mapping.large_object || column.base_type == "oid").then_some(column)
    }

    pub(crate) fn sampled_rows(&self) -> usize {
        self.columns.first().map_or(0, |column| column.sample.len())
    }
}

impl Column {
    /// Whether its definition or the sampled rows suggest that new rows have a value.
    pub(crate) fn is_always_filled(&self) -> bool {
        let has_nulls = self.sample.contains(&None);
        self.not_null || !has_nulls && (self.default.is_some() || !self.sample.is_empty())
    }

    /// Whether the name matches one of the patterns of [`names::rank`].
    pub(crate) fn is_named(&self, patterns: &str) -> bool {
        names::rank(&self.name, patterns).is_some()
    }

    pub(crate) fn is_timestamp(&self) -> bool {
        matches!(self.base_type.as_str(), "timestamp" | "timestamptz")
    }

    /// Whether the type or the sampled values show that the column holds UUIDs.
    pub(crate) fn has_uuids(&self) -> bool {
        self.base_type == "uuid"
            || self.values().next().is_some() && self.values().all(|id| Uuid::try_parse(id).is_ok())
    }

    pub(crate) fn is_json(&self) -> bool {
        matches!(self.base_type.as_str(), "json" | "jsonb")
    }

    /// Iterates over the sampled values that are neither NULL nor empty.
    pub(crate) fn values(&self) -> impl Iterator<Item = &str> {
        self.sample.iter().flatten().map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the distinct sampled values, sorted.
    pub(crate) fn distinct(&self) -> Vec<&str> {
        let mut values: Vec<&str> = self.values().collect();
        values.sort_unstable();
        values.dedup();
        values
    }
}
