//! Runs the store conformance suite against the PostgreSQL store.

use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use outbox_core::{EventId, NewEvent, Payload, Store};
use outbox_fixtures::wait::guard;
use outbox_pg::{Outbox, PgConfig, PgStore};
use outbox_testkit::store_suite::{OpenTransaction, StoreHarness, StoredDeadLetter, StoredEvent, StoredRetry};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgPool, PgTransaction};
use uuid::Uuid;

use crate::database::{Database, run};

mod contract {
    outbox_testkit::store_suite!(super::setup);
}

async fn setup() -> Option<Postgres> {
    let database = Database::migrated("contract");
    let options = PgPoolOptions::new().max_connections(32).acquire_timeout(guard()).test_before_acquire(false);
    Some(Postgres { pool: options.connect(database.url()).await.unwrap(), database })
}

struct Postgres {
    /// Connecting would cost far more than the statements of the checks.
    pool: PgPool,
    database: Database,
}

struct Transaction(PgTransaction<'static>);

impl Postgres {
    async fn run(&self, sql: String) {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await.unwrap();
    }

    async fn rows<T>(&self, sql: &'static str) -> Vec<T>
    where
        T: for<'r> sqlx::FromRow<'r, sqlx::postgres::PgRow> + Send + Unpin,
    {
        sqlx::query_as(sql).fetch_all(&self.pool).await.unwrap()
    }
}

fn id(uuid: Uuid) -> EventId {
    EventId::from_uuid(uuid)
}

fn payload(json: Option<String>, data: Option<Vec<u8>>, content_type: Option<String>) -> Payload {
    match (json, data) {
        (Some(json), _) => Payload::typed_json(json, content_type.unwrap_or_default()),
        (None, data) => Payload::Bytes { data: data.unwrap_or_default().into(), content_type },
    }
}

#[async_trait]
impl OpenTransaction for Transaction {
    async fn insert(&mut self, event: NewEvent) -> EventId {
        Outbox::default().enqueue(&mut self.0, &event).await.unwrap()
    }

    async fn commit(self: Box<Self>) {
        self.0.commit().await.unwrap();
    }

    async fn rollback(self: Box<Self>) {
        self.0.rollback().await.unwrap();
    }
}

#[async_trait]
impl StoreHarness for Postgres {
    async fn relay(&self) -> Arc<dyn Store> {
        Arc::new(PgStore::new(&PgConfig::new(self.database.url()), "suite").unwrap())
    }

    async fn insert(&self, events: Vec<NewEvent>) -> Vec<EventId> {
        let mut transaction = self.pool.begin().await.unwrap();
        let ids = Outbox::default().enqueue_many(&mut transaction, &events).await.unwrap();
        transaction.commit().await.unwrap();
        ids
    }

    async fn schedule(&self, events: Vec<(NewEvent, SystemTime)>) -> Vec<EventId> {
        let mut transaction = self.pool.begin().await.unwrap();
        let mut ids = Vec::new();
        let mut due_micros = Vec::new();
        for (event, due) in events {
            ids.push(Outbox::default().enqueue_at(&mut transaction, due, &event).await.unwrap());
            due_micros.push(i64::try_from(due.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros()).unwrap());
        }

        // `enqueue_at` clamps past times to now, so set the exact due times afterwards.
        let moved = "UPDATE outbox.scheduled SET due_at = timestamptz 'epoch' + micros * interval '1 microsecond' \
                       FROM unnest($1::uuid[], $2::bigint[]) AS due (id, micros) WHERE event_id = due.id";
        let event_ids: Vec<Uuid> = ids.iter().map(EventId::as_uuid).collect();
        sqlx::query(moved).bind(event_ids).bind(due_micros).execute(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap();
        ids
    }

    async fn begin(&self) -> Box<dyn OpenTransaction> {
        Box::new(Transaction(self.pool.begin().await.unwrap()))
    }

    async fn lock(&self, id: i64) -> Box<dyn OpenTransaction> {
        let mut conn = self.pool.begin().await.unwrap();
        let lock = |table| format!("SELECT FROM outbox.{table} WHERE id = {id} FOR UPDATE");
        run(&mut conn, &format!("{}; {}", lock("retries"), lock("events"))).await.unwrap();
        Box::new(Transaction(conn))
    }

    async fn age_relays(&self, route: &str) {
        self.run(format!("UPDATE outbox.relays SET shares_until = lease_end WHERE route = '{route}'")).await;
    }

    async fn end_leases(&self, route: &str) {
        let ended = "clock_timestamp() - interval '1 millisecond'";
        self.run(format!("UPDATE outbox.relays SET lease_end = {ended} WHERE route = '{route}'")).await;
    }

    async fn remaining(&self) -> Vec<StoredEvent> {
        // Two arrays decode much faster than the rows of a large backlog.
        let sql = "SELECT coalesce(array_agg(id ORDER BY id), '{}'), coalesce(array_agg(event_id ORDER BY id), '{}') \
                     FROM outbox.events";
        let (rows, event_ids): (Vec<i64>, Vec<Uuid>) = sqlx::query_as(sql).fetch_one(&self.pool).await.unwrap();
        rows.into_iter().zip(event_ids).map(|(row, event_id)| StoredEvent { id: row, event_id: id(event_id) }).collect()
    }

    async fn retries(&self) -> Vec<StoredRetry> {
        let sql = "SELECT id, attempts, crashes, blocked, last_error_kind, last_error FROM outbox.retries ORDER BY id";
        let rows: Vec<(i64, i32, i32, bool, String, String)> = self.rows(sql).await;
        let retry = |(id, attempts, crashes, blocked, kind, error)| {
            let (attempts, crashes) = (u32::try_from(attempts).unwrap(), u32::try_from(crashes).unwrap());
            StoredRetry { id, attempts, crashes, blocked, kind, error }
        };
        rows.into_iter().map(retry).collect()
    }

    async fn dead_letters(&self) -> Vec<StoredDeadLetter> {
        type Row = (Uuid, Option<String>, Option<Vec<u8>>, Option<String>, i32, String, String);
        let sql = "SELECT event_id, payload::text, payload_bytes, content_type, attempts, reason_kind, reason \
                     FROM outbox.dead_letters ORDER BY died_at, id";
        let rows: Vec<Row> = self.rows(sql).await;
        let letter = |(event_id, json, data, content_type, attempts, kind, reason)| StoredDeadLetter {
            event_id: id(event_id),
            payload: payload(json, data, content_type),
            attempts: u32::try_from(attempts).unwrap(),
            kind,
            reason,
        };
        rows.into_iter().map(letter).collect()
    }

    async fn unblock(&self, id: i64) {
        let unblock = "attempts = 0, crashes = 0, blocked = false, next_attempt_at = now()";
        self.run(format!("UPDATE outbox.retries SET {unblock} WHERE id = {id}")).await;
    }

    async fn make_due(&self, id: i64) {
        self.run(format!("UPDATE outbox.retries SET next_attempt_at = now() WHERE id = {id}")).await;
    }

    async fn clear_retry(&self, id: i64) {
        self.run(format!("DELETE FROM outbox.retries WHERE id = {id}")).await;
    }

    async fn delete_event(&self, id: i64) {
        self.run(format!("DELETE FROM outbox.events WHERE id = {id}")).await;
    }

    async fn insert_with_id(&self, id: i64, event: NewEvent) -> Option<EventId> {
        // Enqueue normally and change the row ID in the same transaction, so that the original ID is never visible.
        let mut conn = self.pool.begin().await.unwrap();
        let event_id = Outbox::default().enqueue(&mut conn, &event).await.unwrap();
        let insert = format!(
            "WITH moved AS (DELETE FROM outbox.events WHERE event_id = '{event_id}' RETURNING *) \
             INSERT INTO outbox.events (id, event_id, aggregate_type, aggregate_id, event_type, payload) \
             OVERRIDING SYSTEM VALUE \
             SELECT {id}, event_id, aggregate_type, aggregate_id, event_type, payload FROM moved"
        );
        sqlx::raw_sql(AssertSqlSafe(insert)).execute(&mut *conn).await.unwrap();
        conn.commit().await.unwrap();
        Some(event_id)
    }
}
