//! Takes undecodable messages out of a consumer's local queue after an operator has redriven them.

use outbox_core::{Envelope, Headers, MAX_RECEIVE_BYTES, Undecodable};
use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use super::undecodable;
use crate::SchemaName;
use crate::db::statement;

/// Removes the oldest redriven messages from `queue`, and returns them in order. Removes none if `event` is gone.
pub(super) async fn take_oldest(
    tx: &mut PgConnection,
    queue: &SchemaName,
    event: &Envelope,
) -> sqlx::Result<Vec<Undecodable>> {
    let sql = queue.sql(include_str!("sql/queue_take_redriven.sql"));
    let rows: Vec<RedrivenRow> =
        statement::query_as(AssertSqlSafe(sql)).bind(event.id).bind(MAX_RECEIVE_BYTES as i64).fetch_all(tx).await?;

    Ok(rows.into_iter().map(RedrivenRow::into_message).collect())
}

/// A row of `queue_take_redriven.sql`.
#[derive(FromRow)]
struct RedrivenRow {
    /// A JSON object.
    headers: String,
    body: Vec<u8>,
}

impl RedrivenRow {
    fn into_message(self) -> Undecodable {
        let headers = outbox_core::parse_headers(self.headers.as_bytes()).map(Headers::from_iter).unwrap_or_default();
        undecodable::restore(headers, self.body.into())
    }
}
