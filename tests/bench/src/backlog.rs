//! The backlog that a run starts with, as rows in a table or as events in memory for a baseline client.

use std::time::SystemTime;

use outbox_core::{Envelope, EventId, NewEvent, Payload};
use outbox_pg::{SchemaName, migrate};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};
use uuid::Uuid;

use crate::Outcome;
use crate::report::Report;

/// The column list and query of the backlog's `INSERT`. The payload matches [`payload`] and fits a `json` or `jsonb`
/// column.
const ROWS: &str = "(aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', (n % $2::bigint)::text, 'order.placed',
           format('{\"order\":%s,\"note\":\"%s\"}', n, repeat('x', greatest(0, $3::int - 20 - length(n::text))))::json
      FROM generate_series(1, $1::bigint) AS n";

/// The size and shape of a backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub(crate) events: i64,
    /// Events are assigned to the aggregates in round-robin order.
    pub(crate) aggregates: i64,
    /// The payload size in bytes.
    pub(crate) payload: usize,
}

impl Backlog {
    /// Adds the backlog's parameters to the report.
    pub(crate) fn record_settings(&self, report: &mut Report) {
        report.record_setting("events", self.events);
        report.record_setting("aggregates", self.aggregates);
        report.record_setting("payload bytes", self.payload);
    }

    /// Recreates the outbox schema, inserts the backlog and returns the open connection.
    pub(crate) async fn write(&self, url: &str) -> Outcome<PgConnection> {
        let mut connection = reset_database(url).await?;
        migrate::up(&mut connection, &SchemaName::default()).await?;
        self.fill(&mut connection, "outbox.events").await?;
        Ok(connection)
    }

    /// Inserts the backlog, then vacuums and checkpoints so that neither happens during the measurement.
    pub(crate) async fn fill(&self, connection: &mut PgConnection, table: &str) -> Outcome {
        self.insert(connection, table).await?;
        connection.execute(sqlx::raw_sql(AssertSqlSafe(format!("VACUUM ANALYZE {table}")))).await?;
        connection.execute(sqlx::raw_sql("CHECKPOINT")).await?;
        Ok(())
    }

    /// Inserts the backlog in one transaction.
    pub(crate) async fn insert(&self, connection: &mut PgConnection, table: &str) -> Outcome {
        let rows = AssertSqlSafe(format!("INSERT INTO {table} {ROWS}"));
        let payload = i32::try_from(self.payload)?;
        sqlx::query(rows).bind(self.events).bind(self.aggregates).bind(payload).execute(connection).await?;
        Ok(())
    }

    /// Builds the same events in memory, for a baseline client that has no outbox.
    pub(crate) fn envelopes(&self) -> Vec<Envelope> {
        let now = SystemTime::now();
        let event = |number: i64| {
            Envelope::new(
                number,
                EventId::from_uuid(Uuid::now_v7()),
                NewEvent::new(
                    "order",
                    (number % self.aggregates).to_string(),
                    "order.placed",
                    Payload::raw_json(payload(number, self.payload)),
                ),
            )
            .with_created_at(now)
        };
        (1..=self.events).map(event).collect()
    }
}

fn payload(number: i64, bytes: usize) -> String {
    let number = number.to_string();
    let padding = "x".repeat(bytes.saturating_sub(20 + number.len()));
    format!("{{\"order\":{number},\"note\":\"{padding}\"}}")
}

/// Connects and drops the outbox and baseline tables, so that autovacuum does not process one run's dead rows during
/// the next.
pub(crate) async fn reset_database(url: &str) -> Outcome<PgConnection> {
    let mut connection = PgConnection::connect(url).await?;
    let drop = "DROP TABLE IF EXISTS baseline_outbox; DROP SCHEMA IF EXISTS outbox CASCADE";
    connection.execute(sqlx::raw_sql(drop)).await?;
    Ok(connection)
}

/// Fails if any events remain in the outbox.
pub(crate) async fn check_empty(connection: &mut PgConnection) -> Outcome {
    let remaining: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.events").fetch_one(connection).await?;
    if remaining > 0 {
        return Err(format!("{remaining} events remain in the outbox").into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn payload_is_valid_json_of_requested_size() {
        for (number, bytes) in [(1, 100), (123_456, 300)] {
            let text = payload(number, bytes);
            assert_eq!(text.len(), bytes);
            assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["order"], number);
        }
    }
}
