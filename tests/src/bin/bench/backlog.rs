//! Events that wait in the outbox when a turn begins, and the same events for a client that has no outbox.

use std::time::SystemTime;

use outbox_core::{Envelope, EventId, NewEvent, Payload};
use outbox_pg::{SchemaName, migrate};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};
use uuid::Uuid;

use crate::Outcome;
use crate::report::Report;

/// For any table with these columns; the payload is the one of [`payload`], a text that becomes JSON or JSONB.
const ROWS: &str = "(aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', (n % $2::bigint)::text, 'order.placed',
           format('{\"order\":%s,\"note\":\"%s\"}', n, repeat('x', greatest(0, $3::int - 20 - length(n::text))))::json
      FROM generate_series(1, $1::bigint) AS n";

/// How many events there are, and of which kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub(crate) events: i64,
    /// Their events are mixed: one after another, and again from the first.
    pub(crate) aggregates: i64,
    /// Bytes of each payload.
    pub(crate) payload: usize,
}

impl Backlog {
    /// Says what it is on the scenario's page.
    pub(crate) fn note(&self, report: &mut Report) {
        report.note("events", self.events);
        report.note("aggregates", self.aggregates);
        report.note("payload bytes", self.payload);
    }

    /// Writes it into a new outbox. The connection stays open for whoever wants to look.
    pub(crate) async fn write(&self, url: &str) -> Outcome<PgConnection> {
        let mut connection = clean(url).await?;
        migrate::up(&mut connection, &SchemaName::default()).await?;
        self.fill(&mut connection, "outbox.events").await?;
        Ok(connection)
    }

    /// Writes it into any table, and leaves nothing to do for a vacuum or a checkpoint that would come at some time.
    pub(crate) async fn fill(&self, connection: &mut PgConnection, table: &str) -> Outcome {
        self.insert(connection, table).await?;
        connection.execute(sqlx::raw_sql(AssertSqlSafe(format!("VACUUM ANALYZE {table}")))).await?;
        connection.execute(sqlx::raw_sql("CHECKPOINT")).await?;
        Ok(())
    }

    /// Commits it in one transaction.
    pub(crate) async fn insert(&self, connection: &mut PgConnection, table: &str) -> Outcome {
        let rows = AssertSqlSafe(format!("INSERT INTO {table} {ROWS}"));
        let payload = i32::try_from(self.payload)?;
        sqlx::query(rows).bind(self.events).bind(self.aggregates).bind(payload).execute(connection).await?;
        Ok(())
    }

    /// The same in memory, for a client without an outbox.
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
    let note = "x".repeat(bytes.saturating_sub(20 + number.len()));
    format!("{{\"order\":{number},\"note\":\"{note}\"}}")
}

/// A database without any contestant's tables: none pays for cleaning up after another, whose dead rows would be
/// vacuumed meanwhile.
pub(crate) async fn clean(url: &str) -> Outcome<PgConnection> {
    let mut connection = PgConnection::connect(url).await?;
    let drop = "DROP TABLE IF EXISTS baseline_outbox; DROP SCHEMA IF EXISTS outbox CASCADE";
    connection.execute(sqlx::raw_sql(drop)).await?;
    Ok(connection)
}

/// A contestant that leaves events behind has not finished.
pub(crate) async fn must_be_empty(connection: &mut PgConnection) -> Outcome {
    let left: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.events").fetch_one(connection).await?;
    if left > 0 {
        return Err(format!("{left} events are left in the table").into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_payload_has_the_size_that_was_asked_for() {
        for (number, bytes) in [(1, 100), (123_456, 300)] {
            let text = payload(number, bytes);
            assert_eq!(text.len(), bytes);
            assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["order"], number);
        }
    }
}
