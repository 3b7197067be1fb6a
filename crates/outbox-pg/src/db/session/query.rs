//! Runs queries on any connection, in a way that is safe behind a transaction pooler.

use futures_util::future::BoxFuture;
use sqlx::postgres::{PgArguments, PgConnection, PgRow};
use sqlx::{Connection as _, FromRow, Postgres, Transaction};

type Query<'q> = sqlx::query::Query<'q, Postgres, PgArguments>;

/// Begins a transaction for queries, or a savepoint if one is already open. The driver sends a query's Parse and Bind
/// messages separately, and outside a transaction a pooler could route them to different sessions.
pub(crate) async fn begin_query(conn: &mut PgConnection) -> Result<Transaction<'_, Postgres>, sqlx::Error> {
    if conn.is_in_transaction() {
        conn.begin().await
    } else {
        conn.begin_with(include_str!("../sql/begin_query.sql")).await
    }
}

/// Runs one query as an unnamed statement inside [`begin_query`], which makes it safe behind a pooler.
pub(crate) async fn fetch_all<T: for<'r> FromRow<'r, PgRow>>(
    conn: &mut PgConnection,
    query: Query<'_>,
) -> sqlx::Result<Vec<T>> {
    fetch_rows(conn, query).await?.iter().map(|row| T::from_row(row)).collect()
}

/// Like [`fetch_all`], for a query that returns one row.
pub(crate) async fn fetch_one<T: for<'r> FromRow<'r, PgRow>>(
    conn: &mut PgConnection,
    query: Query<'_>,
) -> sqlx::Result<T> {
    fetch_all(conn, query).await?.pop().ok_or(sqlx::Error::RowNotFound)
}

/// Like [`fetch_all`], without decoding. Boxed, so that it is compiled once and not for each caller and type of row.
pub(crate) fn fetch_rows<'a, 'q: 'a>(
    conn: &'a mut PgConnection,
    query: Query<'q>,
) -> BoxFuture<'a, sqlx::Result<Vec<PgRow>>> {
    Box::pin(async move {
        let mut transaction = begin_query(conn).await?;
        let rows = query.fetch_all(&mut *transaction).await?;
        transaction.commit().await?;
        Ok(rows)
    })
}
