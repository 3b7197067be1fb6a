//! The CPU time that a producer's PostgreSQL backend needs for each way of writing an event. No relay runs.

use std::time::Instant;

use futures_util::future::try_join_all;
use outbox_pg::{SchemaName, migrate};
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::Outcome;
use crate::backlog::reset_database;
use crate::machine::cpu_nanos;
use crate::report::{Case, Contestant, EVENTS_PER_SECOND, Figures, Measure};
use crate::servers::Servers;

pub(super) const ABOUT: &str = "\
In the cases `alone`, `concurrent` and `bulk`, no relay runs, and CPU time is that of the producers' backends.
Each transaction updates one row and then writes its events, with prepared statements.
In `bulk`, another connection commits an event before each commit, and its CPU time is not counted.
Commits are asynchronous, so that the cost of flushing the WAL does not hide the differences.";

/// The default number of transactions in one run with single events, and of events in one bulk insert.
pub(super) const EVENTS: i64 = 20_000;

/// The number of measured transactions in one run of [`BULK`].
const BULK_TRANSACTIONS: i64 = 5;

/// The number of unmeasured transactions on each connection. PostgreSQL plans a prepared statement five times before
/// it keeps a generic plan.
const WARM_UP: i64 = 20;

const BACKEND_CPU: Measure = Measure::new("backend_cpu_us_per_event", "backend CPU, µs/event");
const RENUMBERED: Measure = Measure::new("renumbered_percent", "renumbered, %");

const ALONE: Case = Case { name: "alone", about: "one writer, one event per transaction" };
const CONCURRENT: Case = Case { name: "concurrent", about: "all writers, one event per transaction" };
const BULK: Case = Case { name: "bulk", about: "all events in one statement, beside another writer" };

const PLAIN: Contestant = Contestant::new("plain", "a table with the same columns, and no checks or triggers");
const UNORDERED: Contestant =
    Contestant::new("unordered", "an outbox without the trigger for order at commit").against(&[PLAIN.name]);
const INSERT: Contestant =
    Contestant::new("insert", "an `INSERT` into the outbox, the default").against(&[PLAIN.name, UNORDERED.name]);
const ENQUEUE: Contestant = Contestant::new("enqueue", "a call of `enqueue()`").against(BASELINES);
const ENQUEUE_JSONB: Contestant = Contestant::new("enqueue_jsonb", "a call of `enqueue_jsonb()`").against(BASELINES);
const KEPT: Contestant = Contestant::new("keep_row_ids", "an `INSERT` with `outbox.keep_row_ids`").against(BASELINES);
const OVERTAKEN: Contestant =
    Contestant::new("overtaken", "an `INSERT` whose aggregate the other writer shares").against(BASELINES);

const BASELINES: &[&str] = &[PLAIN.name, INSERT.name];

/// `orders` is in the outbox's schema, so that the next run drops it.
const TABLES: &str = "
    CREATE TABLE baseline_outbox
      (LIKE outbox.events INCLUDING DEFAULTS INCLUDING IDENTITY INCLUDING GENERATED, PRIMARY KEY (id));
    CREATE TABLE outbox.orders (id text PRIMARY KEY, version bigint NOT NULL DEFAULT 0)";

const PAYLOAD: &str = r#"{"total_cents":4200}"#;

pub(super) fn contestants() -> Vec<Contestant> {
    let mut all = Vec::new();
    for (case, contestants) in [
        (ALONE, vec![PLAIN, UNORDERED, INSERT, ENQUEUE, ENQUEUE_JSONB, KEPT]),
        (CONCURRENT, vec![PLAIN, UNORDERED, INSERT, KEPT]),
        (BULK, vec![PLAIN, UNORDERED, INSERT, KEPT, OVERTAKEN]),
    ] {
        all.extend(contestants.into_iter().map(|contestant| Contestant { case: Some(case), ..contestant }));
    }
    all
}

/// Performs one run. An external server's CPU time cannot be read, so its figures lack that measure.
// Event counts and nanoseconds are far below 2^53, so the casts are exact.
#[allow(clippy::cast_precision_loss)]
pub(super) async fn measure(
    servers: &Servers,
    case: Case,
    name: &str,
    writers: usize,
    events: i64,
) -> Outcome<Figures> {
    let url = servers.postgres()?;
    let mut admin = create_tables(&url).await?;
    if name == UNORDERED.name {
        admin.execute("DROP TRIGGER outbox_order_at_commit ON outbox.events").await?;
    }

    let writers = if case == CONCURRENT { i64::try_from(writers)? } else { 1 };
    let transactions = if case == BULK { BULK_TRANSACTIONS } else { (events / writers).max(1) };
    let batch = if case == BULK { events } else { 1 };
    let mut producers = Vec::new();
    for number in 0..writers {
        let mut producer = Producer::connect(&url, number, statement(case, name)).await?;
        if case == BULK {
            let aggregate = if name == OVERTAKEN.name { producer.aggregate.clone() } else { "other".to_owned() };
            producer.neighbour = Some(Neighbour { connection: PgConnection::connect(&url).await?, aggregate });
        }
        if name == KEPT.name {
            producer.connection.execute("SET outbox.keep_row_ids = on").await?;
        }
        producer.write(WARM_UP, 1).await?;
        producers.push(producer);
    }

    let id_before = last_id(&mut admin).await?;
    let cpu_before = backend_nanos(&producers);
    let started = Instant::now();
    try_join_all(producers.iter_mut().map(|producer| producer.write(transactions, batch))).await?;
    let seconds = started.elapsed().as_secs_f64();
    let cpu_after = backend_nanos(&producers);

    let written = (writers * transactions * batch) as f64;
    let mut figures = Vec::new();
    if let ((_, Some(_)), Some(before), Some(after)) = (servers.postgres_process(), cpu_before, cpu_after) {
        figures.push((BACKEND_CPU, (after - before) as f64 / 1_000.0 / written));
    }
    figures.push((EVENTS_PER_SECOND, written / seconds));
    if name != PLAIN.name {
        // A renumbered event takes a second ID.
        let by_neighbour = if case == BULK { transactions } else { 0 };
        let taken = (last_id(&mut admin).await? - id_before - by_neighbour) as f64;
        figures.push((RENUMBERED, 100.0 * (taken - written) / written));
    }
    Ok(figures)
}

async fn create_tables(url: &str) -> Outcome<PgConnection> {
    let mut connection = reset_database(url).await?;
    let schema = SchemaName::default();

    migrate::up(&mut connection, &schema).await?;
    connection.execute(sqlx::raw_sql(TABLES)).await?;
    Ok(connection)
}

/// Returns the statement that writes events. Its parameters are the aggregate's ID, the payload and, for a bulk insert,
/// the number of events.
fn statement(case: Case, name: &str) -> String {
    if name == ENQUEUE.name {
        return "SELECT outbox.enqueue('order', $1, 'order.placed', $2::json)".to_owned();
    }
    if name == ENQUEUE_JSONB.name {
        return "SELECT outbox.enqueue_jsonb('order', $1, 'order.placed', $2::jsonb)".to_owned();
    }

    let table = if name == PLAIN.name { "baseline_outbox" } else { "outbox.events" };
    let rows = if case == BULK {
        "SELECT 'order', $1, 'order.placed', $2::json FROM generate_series(1, $3)"
    } else {
        "VALUES ('order', $1, 'order.placed', $2::json)"
    };
    format!("INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) {rows}")
}

async fn last_id(connection: &mut PgConnection) -> sqlx::Result<i64> {
    sqlx::query_scalar("SELECT last_value FROM outbox.events_id_seq").fetch_one(connection).await
}

fn backend_nanos(producers: &[Producer]) -> Option<u64> {
    producers.iter().map(|producer| cpu_nanos(producer.backend)).sum()
}

/// A connection with an aggregate of its own, so that it waits for no other producer's lock.
struct Producer {
    connection: PgConnection,
    backend: i32,
    aggregate: String,
    statement: String,
    neighbour: Option<Neighbour>,
}

/// A writer that commits one event between a producer's insert and its commit.
struct Neighbour {
    connection: PgConnection,
    aggregate: String,
}

impl Producer {
    async fn connect(url: &str, number: i64, statement: String) -> Outcome<Self> {
        let mut connection = PgConnection::connect(url).await?;
        let aggregate = number.to_string();

        connection.execute("SET synchronous_commit = off").await?;
        sqlx::query("INSERT INTO outbox.orders VALUES ($1)").bind(&aggregate).execute(&mut connection).await?;
        let backend = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut connection).await?;
        Ok(Self { connection, backend, aggregate, statement, neighbour: None })
    }

    async fn write(&mut self, transactions: i64, batch: i64) -> sqlx::Result<()> {
        for _ in 0..transactions {
            let mut tx = self.connection.begin().await?;
            let update = sqlx::query("UPDATE outbox.orders SET version = version + 1 WHERE id = $1");
            update.bind(&self.aggregate).execute(&mut *tx).await?;

            // PostgreSQL ignores a parameter that the statement does not use.
            let write = sqlx::query(sqlx::AssertSqlSafe(self.statement.as_str()));
            write.bind(&self.aggregate).bind(PAYLOAD).bind(batch).execute(&mut *tx).await?;

            if let Some(neighbour) = &mut self.neighbour {
                let write = sqlx::query(sqlx::AssertSqlSafe(self.statement.as_str()));
                write.bind(&neighbour.aggregate).bind(PAYLOAD).bind(1_i64).execute(&mut neighbour.connection).await?;
            }
            tx.commit().await?;
        }
        Ok(())
    }
}
