//! Looks for an event in a consumer's inbox, which remembers it after it has been handled.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::timestamp::system_time;
use crate::db::statement;

/// What a consumer's inbox says about an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receipt {
    /// The consumer received it at this time.
    At(SystemTime),
    /// There is no record of it.
    Missing,
    /// This login cannot read the inbox in this schema.
    Unreadable(SchemaName),
}

/// Returns whether the consumer whose local queue is in `schema` has received an event.
///
/// # Errors
/// Returns the database error.
pub async fn receipt(conn: &mut PgConnection, schema: &SchemaName, event_id: EventId) -> sqlx::Result<Receipt> {
    let consumers = consumer_names(schema);
    let inboxes: Vec<InboxRow> = statement::query_as(include_str!("sql/inboxes.sql")).fetch_all(&mut *conn).await?;

    let mut first_unreadable = None;
    for row in inboxes {
        let Ok(inbox) = SchemaName::new(row.schema) else { continue };
        if !row.is_readable {
            first_unreadable.get_or_insert(inbox);
            continue;
        }

        let received_at: Option<i64> =
            statement::query_scalar(AssertSqlSafe(inbox.sql(include_str!("sql/receipt.sql"))))
                .bind(&consumers)
                .bind(event_id)
                .fetch_one(&mut *conn)
                .await?;
        if let Some(micros) = received_at {
            return Ok(Receipt::At(system_time(micros)));
        }
    }

    Ok(first_unreadable.map_or(Receipt::Missing, Receipt::Unreadable))
}

/// Returns the names under which an inbox may record the events of the local queue in `schema`.
fn consumer_names(schema: &SchemaName) -> Vec<String> {
    // The binary records events under its schema. A Rust consumer uses its name, from which its schema is derived.
    let mut names = vec![format!("source:{}", schema.as_str())];
    if let Some(name) = schema.as_str().strip_prefix("consumer_") {
        names.push(name.to_owned());
    }
    names
}

/// A row of `inboxes.sql`.
#[derive(FromRow)]
pub(crate) struct InboxRow {
    pub(crate) schema: String,
    pub(crate) is_readable: bool,
}
