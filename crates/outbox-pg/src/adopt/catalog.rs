//! Reads the definition of an existing outbox table and a sample of its rows, from which a mapping is then inferred.
//!
//! Each query has its own read-only transaction, so a query that the server refuses does not affect the next. The
//! definition needs no privilege, but the rows do. A mapping can be proposed without rows, so a refusal to read them is
//! not an error but [`Fetched::Refused`].

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use sqlx::postgres::types::Oid;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Connection as _, FromRow, PgConnection, Postgres, Row as _};

use super::error::AdoptError;
use super::table::{Column, Table};
use crate::db::error::QueryError;
use crate::db::schema::filled;
use crate::db::sqlstate::{INSUFFICIENT_PRIVILEGE, SYNTAX_OR_ACCESS};
use crate::db::statement;
use crate::wal::bytea_text;

/// The `pg_type.typcategory` of PostgreSQL's type `unknown`.
const UNKNOWN_CATEGORY: char = 'X';

/// Longer than the statement timeout, so that it expires only if the server is unreachable.
const DEADLINE: Duration = Duration::from_secs(30);

/// The number of rows from which a mapping is inferred, and the characters of each value that are read.
const SAMPLE_ROWS: u16 = 200;
const SAMPLE_CHARS: u16 = 16_000;

/// The text of some columns of one row.
pub(super) type TextRow = Vec<Option<String>>;

/// Reads the definition of the table named `wanted`, and a sample of its rows.
pub(super) async fn describe(conn: &mut PgConnection, wanted: &str) -> Result<Table, AdoptError> {
    let missing = || {
        let hint = "check database.url, and write schema.table if the table is not on the search path";
        AdoptError::Table(format!("table {wanted:?} does not exist; {hint}"))
    };

    let oid = find(conn, wanted).await?.ok_or_else(missing)?;
    let query = statement::query(include_str!("sql/table.sql")).bind(oid);
    let found: TableRow = fetch_rows(conn, SearchPath::CatalogOnly, query).await?.pop().ok_or_else(missing)?;
    if let Some(problem) = found.problem() {
        return Err(AdoptError::Table(format!("{}.{} {problem}", found.schema, found.name)));
    }

    let query = statement::query(include_str!("sql/columns.sql")).bind(oid);
    let columns: Vec<Column> = fetch_rows(conn, SearchPath::CatalogOnly, query).await?;

    let query = statement::query(include_str!("sql/surroundings.sql")).bind(oid);
    let database: DatabaseRow = fetch_rows(conn, SearchPath::CatalogOnly, query).await?.pop().ok_or_else(missing)?;

    // Databases on different servers can have the same name, so add the cluster's identifier if possible.
    let database_identity = match cluster_id(conn).await? {
        Some(cluster_id) => format!("{}-{cluster_id}", database.name),
        None => database.name,
    };

    let mut table = Table {
        schema: found.schema,
        name: found.name,
        columns,
        primary_key: found.primary_key,
        is_partitioned: found.kind == "p",
        slots: database.slots,
        time_zone: database.time_zone,
        sampled_at: database.now,
        database_identity,
        sample_error: None,
    };

    fill_samples(conn, &mut table).await?;
    mark_large_objects(conn, &mut table.columns).await?;
    Ok(table)
}

/// Returns the OID of the relation called `name`. The name is first read as in SQL, with case folding and quotes, and
/// then literally, so that `OutboxMessages` is found without quotes.
async fn find(conn: &mut PgConnection, name: &str) -> Result<Option<i64>, AdoptError> {
    let as_sql = statement::query(include_str!("sql/resolve.sql")).bind(name);
    let mut found: Vec<i64> = match fetch_scalars(conn, SearchPath::OfRole, as_sql).await {
        // Before PostgreSQL 16, a name that is not valid SQL causes an error instead of an empty result.
        Err(AdoptError::Database(error)) if SYNTAX_OR_ACCESS.matches(&error) => Vec::new(),
        found => found?,
    };

    if found.is_empty() {
        let literally = statement::query(include_str!("sql/resolve_literal.sql")).bind(name);
        found = fetch_scalars(conn, SearchPath::OfRole, literally).await?;
    }
    Ok(found.pop())
}

/// Returns the cluster's system identifier, or `None` if the server refuses the query, as some providers do.
async fn cluster_id(conn: &mut PgConnection) -> Result<Option<String>, AdoptError> {
    let query = statement::query(include_str!("sql/cluster.sql"));
    match fetch_scalars::<String>(conn, SearchPath::CatalogOnly, query).await {
        Ok(mut identifiers) => Ok(identifiers.pop()),
        Err(AdoptError::Database(error)) if error.as_database_error().is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fills the `sample` of each column, or else sets `table.sample_error`.
async fn fill_samples(conn: &mut PgConnection, table: &mut Table) -> Result<(), AdoptError> {
    let expressions =
        table.columns.iter().map(|column| format!("left({}, {SAMPLE_CHARS})", text_sql(&column.name))).collect();

    match read_expressions(conn, table, expressions, SAMPLE_ROWS).await? {
        Fetched::Rows(rows) => add_rows(&mut table.columns, rows),
        Fetched::Refused(reason) => table.sample_error = Some(reason),
    }
    Ok(())
}

/// Marks each text column in which at least one sampled value is the OID of an existing large object.
async fn mark_large_objects(conn: &mut PgConnection, columns: &mut [Column]) -> Result<(), AdoptError> {
    for column in columns {
        let Some(oids) = possible_large_objects(column) else { continue };

        // The query returns the one row `true` if any of them exists, and otherwise no row.
        let query = statement::query(include_str!("sql/large_objects.sql")).bind(oids);
        let rows: Vec<bool> = fetch_scalars(conn, SearchPath::CatalogOnly, query).await?;
        column.is_large_object = rows.contains(&true);
    }
    Ok(())
}

fn add_rows(columns: &mut [Column], rows: Vec<TextRow>) {
    for row in rows {
        for (column, value) in columns.iter_mut().zip(row) {
            let decoded = if column.is_binary_identifier() { value.as_deref().and_then(bytea_text) } else { None };
            column.sample.push(decoded.or(value));
        }
    }
}

/// Returns the sampled values of a text column, if all of them could be the OIDs of large objects. Hibernate's `@Lob`
/// stores such a number in place of the text.
fn possible_large_objects(column: &Column) -> Option<Vec<i64>> {
    // Skip columns whose names end in `id` or `key`, because an ID can equal the OID of a large object by chance.
    if !column.is_text() || !column.has_any_value() || column.is_named(&["*id", "*key"]) {
        return None;
    }

    column.values().map(|value| value.parse::<u32>().ok().map(i64::from)).collect()
}

/// Returns the text of `columns` in up to `limit` rows. If one of them is named by `large_object`, its value is
/// replaced by the content of the large object that it refers to.
pub(super) async fn read_columns(
    conn: &mut PgConnection,
    table: &Table,
    columns: &[&str],
    large_object: Option<&str>,
    limit: u16,
) -> Result<Fetched<TextRow>, AdoptError> {
    let mut expressions = Vec::new();
    for &name in columns {
        if large_object == Some(name) {
            expressions.push(format!("convert_from(lo_get({}::oid), 'UTF8')", text_sql(name)));
        } else {
            expressions.push(text_sql(name));
        }
    }

    read_expressions(conn, table, expressions, limit).await
}

/// Returns the SQL for a column's text, or NULL if the column is NULL.
///
/// `format` calls the type's output function, as logical decoding does. A cast to text differs for some types.
/// `IS NOT NULL` would be false for a composite value with a NULL field, so the test uses `num_nulls`.
fn text_sql(column: &str) -> String {
    let name = escape_identifier(column);
    format!("CASE WHEN num_nulls({name}) = 0 THEN format('%s', {name}) END")
}

/// Evaluates SQL expressions for up to `limit` rows of the table.
async fn read_expressions(
    conn: &mut PgConnection,
    table: &Table,
    expressions: Vec<String>,
    limit: u16,
) -> Result<Fetched<TextRow>, AdoptError> {
    let sql =
        filled(include_str!("sql/rows.sql"), &[("{values}", &expressions.join(", ")), ("{table}", &quoted(table))]);
    let query = statement::query(AssertSqlSafe(sql)).bind(i64::from(limit));
    catch_refusal(fetch_scalars(conn, SearchPath::CatalogOnly, query).await, table)
}

/// Returns some of the distinct values of `column`.
pub(super) async fn read_distinct(
    conn: &mut PgConnection,
    table: &Table,
    column: &str,
) -> Result<Fetched<String>, AdoptError> {
    let column = escape_identifier(column);
    let sql = filled(include_str!("sql/distinct.sql"), &[("{column}", column.as_str()), ("{table}", &quoted(table))]);
    let query = statement::query(AssertSqlSafe(sql));
    catch_refusal(fetch_scalars(conn, SearchPath::CatalogOnly, query).await, table)
}

fn quoted(table: &Table) -> String {
    format!("{}.{}", escape_identifier(&table.schema), escape_identifier(&table.name))
}

/// Turns an error that the server reported into [`Fetched::Refused`]. Fails for any other error, such as a timeout.
fn catch_refusal<T>(result: Result<Vec<T>, AdoptError>, table: &Table) -> Result<Fetched<T>, AdoptError> {
    match result {
        Ok(rows) => Ok(Fetched::Rows(rows)),
        Err(AdoptError::Database(error)) if INSUFFICIENT_PRIVILEGE.matches(&error) => {
            let cause = error.as_database_error().map_or("", |error| error.message());
            // tidy: exempt from the lint against SQL in Rust files, because this text is only printed
            let reason = format!("the role needs the SELECT privilege on all rows of {} ({cause})", quoted(table));
            Ok(Fetched::Refused(reason))
        }
        Err(AdoptError::Database(error)) if error.as_database_error().is_some() => {
            Ok(Fetched::Refused(QueryError(error).to_string()))
        }
        Err(error) => Err(error),
    }
}

/// Runs a query in a read-only transaction of its own.
pub(super) async fn fetch_rows<T: for<'r> FromRow<'r, PgRow>>(
    conn: &mut PgConnection,
    search_path: SearchPath,
    query: Query<'_, Postgres, PgArguments>,
) -> Result<Vec<T>, AdoptError> {
    let call = async move {
        let mut transaction = conn.begin_with(search_path.begin_sql()).await?;
        let rows = query.fetch_all(&mut *transaction).await;
        transaction.rollback().await?;
        rows
    };

    // The driver's futures are large, so this one is boxed.
    let rows = tokio::time::timeout(DEADLINE, Box::pin(call)).await.map_err(|_| AdoptError::Timeout)??;
    rows.iter().map(|row| T::from_row(row).map_err(AdoptError::from)).collect()
}

/// Like [`fetch_rows`], for a query with one column.
async fn fetch_scalars<T>(
    conn: &mut PgConnection,
    search_path: SearchPath,
    query: Query<'_, Postgres, PgArguments>,
) -> Result<Vec<T>, AdoptError>
where
    (T,): for<'r> FromRow<'r, PgRow>,
{
    let rows: Vec<(T,)> = fetch_rows(conn, search_path, query).await?;
    Ok(rows.into_iter().map(|(value,)| value).collect())
}

/// The search path with which a query runs.
#[derive(Clone, Copy)]
pub(super) enum SearchPath {
    /// The role's own, which is needed to resolve an unqualified table name.
    OfRole,
    /// Only `pg_catalog`, so the query must name every other object with its schema.
    CatalogOnly,
}

impl SearchPath {
    const fn begin_sql(self) -> &'static str {
        match self {
            Self::OfRole => include_str!("sql/begin.sql"),
            Self::CatalogOnly => concat!(include_str!("sql/begin.sql"), ";\n", include_str!("sql/search_path.sql")),
        }
    }
}

/// The result of a query that the role may not be allowed to run.
pub(super) enum Fetched<T> {
    Rows(Vec<T>),
    /// The server reported an error. The text explains it to the user.
    Refused(String),
}

impl<T> Fetched<T> {
    pub(super) fn rows_or_empty(self) -> Vec<T> {
        match self {
            Self::Rows(rows) => rows,
            Self::Refused(_) => Vec::new(),
        }
    }
}

/// A row of `table.sql`.
#[derive(FromRow)]
struct TableRow {
    schema: String,
    name: String,
    /// `pg_class.relkind`: `r` for a table, `p` for a partitioned table, `v` or `m` for a view, `f` for a foreign
    /// table.
    kind: String,
    /// The root table, if this is a partition.
    root: Option<String>,
    primary_key: Vec<String>,
}

impl TableRow {
    /// Returns why this relation cannot be adopted, as a phrase that follows its name.
    fn problem(&self) -> Option<String> {
        match (self.kind.as_str(), &self.root) {
            ("v" | "m", _) => Some("is a view; name the table that the service inserts into".to_owned()),
            ("f", _) => Some("is a foreign table; connect to the database that stores it".to_owned()),
            ("r" | "p", Some(root)) => Some(format!("is a partition; name its root table, {root}")),
            ("r" | "p", None) if self.schema.contains('.') => {
                Some("has a dot in its schema name, which a mapping cannot express".to_owned())
            }
            ("r" | "p", None) => None,
            _ => Some("is not a table".to_owned()),
        }
    }
}

impl FromRow<'_, PgRow> for Column {
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        let base_type: String = row.try_get("base_type")?;
        Ok(Self {
            name: row.try_get("name")?,
            base_type_oid: row.try_get::<Oid, _>("base_type_oid")?.0,
            // `mark_large_objects` later sets this for text columns too.
            is_large_object: base_type == "oid",
            base_type,
            category: row.try_get::<&str, _>("category")?.chars().next().unwrap_or(UNKNOWN_CATEGORY),
            not_null: row.try_get("not_null")?,
            default: row.try_get("default_sql")?,
            is_generated: row.try_get("is_generated")?,
            is_unique: row.try_get("is_unique")?,
            allowed_values: row.try_get("allowed")?,
            sample: Vec::new(),
        })
    }
}

/// The row of `surroundings.sql`, which describes the table's database.
#[derive(FromRow)]
struct DatabaseRow {
    #[sqlx(rename = "database")]
    name: String,
    /// The logical replication slots that may read the table.
    slots: Vec<String>,
    time_zone: String,
    /// The current time in UTC, as ISO text like the sampled timestamps.
    now: String,
}
