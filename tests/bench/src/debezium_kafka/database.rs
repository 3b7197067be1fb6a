//! The database of one measurement, and the producer that writes its events.
//!
//! Events are numbered from 0, and event `n` belongs to aggregate `n % aggregates`.

use outbox_pg::{SchemaName, migrate};
use outbox_services::postgres::Postgres;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};

use super::poll;
use crate::Outcome;
use crate::backlog::Backlog;

pub(super) const EVENTS_PER_TRANSACTION: usize = 20;

/// A table that producers insert into.
#[derive(Debug, Clone, Copy)]
pub(super) struct Table {
    pub(super) name: &'static str,
    columns: &'static str,
    payload_type: &'static str,
}

/// The relay's own table.
pub(super) const EVENTS: Table =
    Table { name: "outbox.events", columns: "aggregate_type, aggregate_id, event_type, payload", payload_type: "json" };

/// The table that Debezium's outbox event router expects by default.
pub(super) const SOURCE: Table =
    Table { name: "public.outboxevent", columns: "aggregatetype, aggregateid, type, payload", payload_type: "jsonb" };

pub(super) const CREATE_SOURCE: &str = "CREATE TABLE public.outboxevent (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype varchar(255) NOT NULL,
    aggregateid varchar(255) NOT NULL, type varchar(255) NOT NULL, payload jsonb)";

/// The length of a payload without its number and padding. Payloads are spaced as `jsonb` prints them, so the relay's
/// table and Debezium's yield identical Kafka records.
pub(super) const PAYLOAD_OVERHEAD: usize = r#"{"n": , "pad": ""}"#.len();

/// Extracts the event number from a payload.
pub(super) fn event_number(payload: &str) -> Option<usize> {
    payload.strip_prefix(r#"{"n": "#)?.split_once(',')?.0.parse().ok()
}

#[derive(Debug)]
pub(super) struct Database {
    /// The name of the database. It is also the events' aggregate type and the name of the replication slot.
    pub(super) name: String,
    pub(super) url: String,
    pub(super) port: u16,
    table: Table,
    events: Backlog,
    connection: PgConnection,
}

impl Database {
    /// Creates an empty database. The caller must create `table`.
    pub(super) async fn create(server: &Postgres, name: String, table: Table, events: Backlog) -> Outcome<Self> {
        server.psql(&format!("CREATE DATABASE {name}"))?;
        let url = server.url_of(&name);
        let connection = PgConnection::connect(&url).await?;
        Ok(Self { name, url, port: server.port(), table, events, connection })
    }

    pub(super) async fn execute(&mut self, sql: &str) -> Outcome {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut self.connection).await?;
        Ok(())
    }

    /// Installs the relay's schema.
    pub(super) async fn migrate(&mut self) -> Outcome {
        migrate::up(&mut self.connection, &SchemaName::default()).await?;
        Ok(())
    }

    /// Commits all events.
    pub(super) async fn write_backlog(&mut self) -> Outcome {
        let (last, insert, table) = (self.events.events - 1, self.insert_sql("low"), self.table.name);
        self.execute("SET synchronous_commit = off").await?;
        self.execute(&format!(
            "DO $$ BEGIN FOR low IN 0..{last} BY {EVENTS_PER_TRANSACTION} LOOP {insert}; COMMIT; END LOOP; END $$"
        ))
        .await?;
        self.execute("RESET synchronous_commit").await?;
        // Besides updating the statistics, `ANALYZE` commits synchronously and so flushes the WAL of the backlog.
        // Logical decoding reads only flushed WAL.
        self.execute(&format!("ANALYZE {table}")).await
    }

    /// Begins a transaction and inserts its events, numbered from `first`. The caller must commit.
    pub(super) async fn begin_and_insert(&mut self, first: usize) -> Outcome {
        let insert = self.insert_sql(&first.to_string());
        self.execute(&format!("BEGIN; {insert}")).await
    }

    /// Builds the `INSERT` of one transaction. `first` is an SQL expression for its first event number.
    fn insert_sql(&self, first: &str) -> String {
        let (name, Table { name: table, columns, payload_type }) = (&self.name, self.table);
        let Backlog { events, aggregates, payload } = self.events;
        format!(
            r#"INSERT INTO {table} ({columns})
               SELECT '{name}', (n % {aggregates})::text, 'order.placed',
                      format('{{"n": %s, "pad": "%s"}}', n,
                             repeat('x', {payload} - {PAYLOAD_OVERHEAD} - length(n::text)))::{payload_type}
                 FROM generate_series({first}, least({first} + {EVENTS_PER_TRANSACTION}, {events}) - 1) AS n"#
        )
    }

    /// Drops the database and its replication slot, which PostgreSQL allows only once the slot is inactive.
    pub(super) async fn remove(mut self, server: &Postgres) -> Outcome {
        poll::until("the release of the replication slot", async || self.slots_are_inactive().await).await?;
        self.connection.close().await?;
        server.psql(&format!("DROP DATABASE {} WITH (FORCE)", self.name))?;
        Ok(())
    }

    async fn slots_are_inactive(&mut self) -> Outcome<bool> {
        let query = "SELECT NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)";
        let inactive: bool = sqlx::query_scalar(query).fetch_one(&mut self.connection).await?;
        Ok(inactive)
    }
}
