//! What the catalog says about a table.

#[derive(Debug, Clone)]
pub(crate) struct Table {
    pub(crate) schema: String,
    pub(crate) name: String,
    /// In the table's order, without dropped columns.
    pub(crate) columns: Vec<Column>,
    /// The key's columns in index order. Empty if the table has no primary key.
    pub(crate) primary_key: Vec<String>,
    pub(crate) is_partitioned: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// The column's type, with domains resolved.
    pub(crate) base_type_oid: u32,
    /// `pg_type.typname` of the base type, such as `timestamptz`.
    pub(crate) base_type: String,
    /// `pg_type.typcategory` of the base type.
    pub(crate) category: char,
    pub(crate) not_null: bool,
    /// The default, or the expression of a generated column, as `pg_get_expr` prints it.
    pub(crate) default: Option<String>,
    /// Whether the column is `GENERATED ALWAYS AS (...)`. Identity columns are not.
    pub(crate) is_generated: bool,
}

impl Table {
    pub(crate) fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}
