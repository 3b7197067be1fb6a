//! Writes an event with blocking Diesel. This needs no outbox crate, because a plain `INSERT` is enough.

use diesel::sql_types::Text;
use diesel::{PgConnection, QueryResult, RunQueryDsl as _};

/// Call this inside `conn.transaction(…)`. `payload` is JSON text.
pub fn enqueue(conn: &mut PgConnection, order: i64, event_type: &str, payload: &str) -> QueryResult<()> {
    let insert = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                  VALUES ('order', $1, $2, $3::json)";

    diesel::sql_query(insert)
        .bind::<Text, _>(order.to_string())
        .bind::<Text, _>(event_type)
        .bind::<Text, _>(payload)
        .execute(conn)?;
    Ok(())
}
