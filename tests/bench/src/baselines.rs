//! Baseline relays: plain SQL loops on one connection, without ordering across workers or handling of late commits.

use outbox_core::{Envelope, EventId, NewEvent, Payload};
use sqlx::postgres::PgRow;
use sqlx::{Connection as _, Executor as _, PgConnection, Row as _};

use crate::Outcome;
use crate::backlog::{Backlog, check_empty, reset_database};
use crate::brokers::{Destination, PIPELINED};
use crate::machine::{CPU_BROKER, Meter};
use crate::report::Figures;
use crate::servers::Servers;

/// The table of a conventional relay: processed rows are kept, and a partial index covers the pending rows.
const CONVENTIONAL_TABLE: &str = "
    CREATE TABLE baseline_outbox (
      id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
      event_id uuid NOT NULL DEFAULT gen_random_uuid(),
      aggregate_type text NOT NULL, aggregate_id text NOT NULL, event_type text NOT NULL,
      payload jsonb NOT NULL, attempts int NOT NULL DEFAULT 0,
      created_at timestamptz NOT NULL DEFAULT now(), processed_at timestamptz);
    CREATE INDEX baseline_pending ON baseline_outbox (id) WHERE processed_at IS NULL;";

const CLAIM: &str = "
    SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload::text
      FROM baseline_outbox WHERE processed_at IS NULL
     ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED";

const MARK_ALL: &str = "UPDATE baseline_outbox SET processed_at = now() WHERE id = ANY ($1)";

const MARK_ONE: &str = "UPDATE baseline_outbox SET processed_at = now() WHERE id = $1";

/// The cheapest possible read: it takes no row locks, and its cursor skips the rows already deleted.
const READ: &str = "
    SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload::text
      FROM outbox.events WHERE id > $2 ORDER BY id LIMIT $1";

const DELETE: &str = "DELETE FROM outbox.events WHERE id = ANY ($1)";

/// The rows per batch, equal to the relay's default batch size.
const BATCH: i64 = 1_000;

/// The rows per batch when each row is updated by a separate statement.
const SMALL_BATCH: i64 = 100;

/// How a conventional relay marks rows as published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    /// One `UPDATE` per batch.
    All,
    /// One `UPDATE` per row.
    Each,
}

/// Drains the relay's own table by reading and deleting batches, without a broker.
pub(crate) async fn bare_loop(servers: &Servers, backlog: &Backlog) -> Outcome<Figures> {
    let mut connection = backlog.write(&servers.postgres()?).await?;
    let (meter, mut last) = (Meter::start([servers.postgres_process()]), 0_i64);
    loop {
        let rows = sqlx::query(READ).bind(BATCH).bind(last).fetch_all(&mut connection).await?;
        let ids = publish(&rows)?;
        let Some(id) = ids.last() else { break };
        last = *id;
        sqlx::query(DELETE).bind(ids).execute(&mut connection).await?;
    }
    let figures = meter.stop(backlog.events);
    check_empty(&mut connection).await?;
    Ok(figures)
}

/// Drains a conventional outbox table without a broker. Each batch is claimed and marked in one transaction.
pub(crate) async fn conventional_relay(mark: Mark, servers: &Servers, backlog: &Backlog) -> Outcome<Figures> {
    let mut connection = baseline_table(servers, backlog).await?;
    let meter = Meter::start([servers.postgres_process()]);
    loop {
        let mut transaction = connection.begin().await?;
        let batch = if mark == Mark::All { BATCH } else { SMALL_BATCH };
        let rows = sqlx::query(CLAIM).bind(batch).fetch_all(&mut *transaction).await?;
        let ids = publish(&rows)?;
        if ids.is_empty() {
            return Ok(meter.stop(backlog.events));
        }
        if mark == Mark::All {
            sqlx::query(MARK_ALL).bind(ids).execute(&mut *transaction).await?;
        } else {
            for id in ids {
                sqlx::query(MARK_ONE).bind(id).execute(&mut *transaction).await?;
            }
        }
        transaction.commit().await?;
    }
}

/// Like [`conventional_relay`] with [`Mark::All`], but publishes each batch to a broker and waits for its acknowledgements.
pub(crate) async fn set_based(servers: &Servers, backlog: &Backlog, destination: impl Destination) -> Outcome<Figures> {
    let mut connection = baseline_table(servers, backlog).await?;
    let meter = Meter::start([servers.postgres_process(), (CPU_BROKER, destination.broker())]);
    loop {
        let mut transaction = connection.begin().await?;
        let events = sqlx::query(CLAIM).bind(BATCH).try_map(|row| envelope(&row)).fetch_all(&mut *transaction).await?;
        if events.is_empty() {
            break;
        }
        let ids: Vec<i64> = events.iter().map(|event| event.id).collect();
        destination.send(events, PIPELINED).await?;
        sqlx::query(MARK_ALL).bind(ids).execute(&mut *transaction).await?;
        transaction.commit().await?;
    }
    let figures = meter.stop(backlog.events);
    destination.finish(backlog.events).await?;
    Ok(figures)
}

async fn baseline_table(servers: &Servers, backlog: &Backlog) -> Outcome<PgConnection> {
    let mut connection = reset_database(&servers.postgres()?).await?;
    connection.execute(sqlx::raw_sql(CONVENTIONAL_TABLE)).await?;
    backlog.fill(&mut connection, "baseline_outbox").await?;
    Ok(connection)
}

fn envelope(row: &PgRow) -> sqlx::Result<Envelope> {
    let text = |column: usize| row.try_get::<String, _>(column);
    let event = NewEvent::new(text(2)?, text(3)?, text(4)?, Payload::raw_json(text(5)?));
    Ok(Envelope::new(row.try_get(0)?, EventId::from_uuid(row.try_get(1)?), event))
}

/// Stands in for a publisher by decoding each event's text columns. Returns the row IDs.
fn publish(rows: &[PgRow]) -> Outcome<Vec<i64>> {
    let mut ids = Vec::with_capacity(rows.len());
    for row in rows {
        let texts: [String; 4] = [row.try_get(2)?, row.try_get(3)?, row.try_get(4)?, row.try_get(5)?];
        std::hint::black_box(texts);
        ids.push(row.try_get(0)?);
    }
    Ok(ids)
}
