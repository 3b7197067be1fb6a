//! A test reader, consisting of a store and one lane, and functions that set up servers and events for it.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    Claimed, Confirmed, Lane, Ownership, ReadBatch, ReadRequest, ReadScope, RouteReport, Selection, Store, Unwanted,
};
use outbox_fixtures::wait::until;
use outbox_pg::{PgConfig, PgStore, SchemaName, migrate};
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::require;
use sqlx::{AssertSqlSafe, Connection, PgConnection};

use crate::database::run;

pub(crate) const ROUTE: &str = "orders";

/// A query that returns whether any session of this database is waiting for a lock.
pub(crate) const WAITING: &str = "SELECT EXISTS (SELECT FROM pg_locks AS l JOIN pg_stat_activity AS a USING (pid) \
                                  WHERE NOT l.granted AND a.datname = current_database())";

/// Starts a server for a single test. Commits from other tests could hide errors in the low watermark calculation.
pub(crate) fn dedicated_server(options: Options) -> Postgres {
    require("pg", Postgres::start(options))
}

pub(crate) async fn migrated(server: &Postgres) -> PgConnection {
    let mut conn = connect(server).await;
    migrate::up(&mut conn, &SchemaName::default()).await.unwrap();
    conn
}

pub(crate) async fn connect(server: &Postgres) -> PgConnection {
    PgConnection::connect(&server.url()).await.unwrap()
}

pub(crate) struct Reader {
    pub(crate) store: Arc<PgStore>,
    pub(crate) ownership: Ownership,
    pub(crate) lane: Box<dyn Lane>,
    forget: Vec<i64>,
}

impl Reader {
    pub(crate) async fn open(url: &str) -> Self {
        Self::with_store(PgStore::new(&PgConfig::new(url), "test").unwrap()).await
    }

    pub(crate) async fn with_store(store: PgStore) -> Self {
        let store = Arc::new(store);
        let ownership = store
            .acquire(&Selection::everything(ROUTE), Duration::from_secs(600), &RouteReport::default())
            .await
            .unwrap()
            .owned()
            .unwrap();
        let lane = store.open_lane(&ownership).await.unwrap();
        Self { store, ownership, lane, forget: Vec::new() }
    }

    pub(crate) async fn read(&mut self, max_events: usize) -> ReadBatch {
        let request = ReadRequest { forget: std::mem::take(&mut self.forget), ..forward(max_events) };
        self.lane.read(request).await.unwrap()
    }

    /// Reads once and returns the row IDs.
    pub(crate) async fn ids(&mut self, max_events: usize) -> Vec<i64> {
        ids(&self.read(max_events).await.events)
    }

    /// Deletes the events, as the relay does after the broker acknowledges them.
    pub(crate) async fn settle(&mut self, events: &[Claimed]) {
        let confirmed: Vec<_> = events.iter().map(confirmed).collect();
        self.store.settle(ROUTE, &confirmed).await.unwrap();
        self.forget.extend(ids(events));
    }

    /// Opens another lane with the same ownership.
    pub(crate) async fn open_another_lane(&self) -> Box<dyn Lane> {
        self.store.open_lane(&self.ownership).await.unwrap()
    }

    pub(crate) async fn release(&self) {
        self.store.release(&self.ownership).await.unwrap();
    }

    /// Asserts that further reads return no events and that a full sweep finds no missed events.
    pub(crate) async fn assert_no_unread_events(&mut self) {
        for _ in 0..3 {
            assert_eq!(self.ids(100).await, [0; 0], "an event was read twice, or late");
        }
        let mut next = Some(0);
        while let Some(after) = next {
            let page = self.lane.sweep(after).await.unwrap();
            assert!(page.unknown.is_empty(), "{page:?}");
            next = page.next;
        }
    }
}

pub(crate) fn forward(max_events: usize) -> ReadRequest {
    let (scope, max_bytes) = (ReadScope::Forward, 16 * 1024 * 1024);
    ReadRequest { scope, max_events, max_bytes, forget: Vec::new(), dropped: Vec::new(), unwanted: Unwanted::default() }
}

pub(crate) fn ids(events: &[Claimed]) -> Vec<i64> {
    events.iter().map(|event| event.envelope.id).collect()
}

pub(crate) fn confirmed(event: &Claimed) -> Confirmed {
    let (id, event_id) = (event.envelope.id, event.envelope.event_id);
    Confirmed { id, event_id, retried: event.retrying.is_some(), locked: false }
}

/// Inserts an event with plain SQL, as a producer in another language would, and returns its row ID.
pub(crate) async fn insert(conn: &mut PgConnection, aggregate_id: &str) -> i64 {
    insert_with(conn, aggregate_id, "'{}'", "NULL").await
}

pub(crate) async fn insert_with(conn: &mut PgConnection, aggregate_id: &str, payload: &str, headers: &str) -> i64 {
    let sql = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers) \
         VALUES ('order', '{aggregate_id}', 'changed', {payload}, {headers}) RETURNING id"
    );
    sqlx::query_scalar(AssertSqlSafe(sql)).persistent(false).fetch_one(conn).await.unwrap()
}

/// Opens a connection and begins a transaction.
pub(crate) async fn begin(server: &Postgres) -> PgConnection {
    let mut conn = connect(server).await;
    run(&mut conn, "BEGIN").await.unwrap();
    conn
}

/// Polls until the query returns true.
pub(crate) async fn wait_until(conn: &mut PgConnection, sql: &'static str) {
    until(sql, async || sqlx::query_scalar(sql).persistent(false).fetch_one(&mut *conn).await.unwrap()).await;
}

/// Returns how many more reads a scan may need for having taken this long. Its range doubles only after a read of under
/// 250 ms, and halves after one of over a second.
pub(crate) fn extra_reads(elapsed: Duration) -> usize {
    usize::try_from(elapsed.as_millis() / 250).unwrap()
}

/// Moves the runtime's clock past the longest interval between a lane's samples of the open writers.
pub(crate) async fn skip_to_next_sample() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
}

/// Reads until the lane tracks the open writer as long-running. Asserts that other commits are read without delay.
pub(crate) async fn read_until_writer_is_long_running(reader: &mut Reader, conn: &mut PgConnection) {
    for _ in 0..5 {
        skip_to_next_sample().await;
        let id = insert(conn, "other").await;
        let batch = reader.read(100).await;
        assert_eq!((ids(&batch.events), batch.late), (vec![id], 0));
        reader.settle(&batch.events).await;
    }
    assert!(format!("{:?}", reader.lane).contains("long_writers: 1"), "{:?}", reader.lane);
}
