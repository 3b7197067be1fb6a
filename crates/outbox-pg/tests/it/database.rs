//! A temporary database for each test, and query functions that the tests share.

use outbox_core::{NewEvent, Payload};
use outbox_pg::{SchemaName, migrate};
use outbox_testkit::services::postgres::{TestDb, require_copy, require_database};
use sqlx::{AssertSqlSafe, Connection, PgConnection};
use tokio::runtime::Runtime;

/// A database for one test. It is dropped afterwards if the test passes.
pub(crate) struct Database(TestDb);

impl Database {
    /// Creates an empty database.
    pub(crate) fn empty(name: &str) -> Self {
        Self(require_database(name))
    }

    /// Creates a database with the outbox tables in the `outbox` schema.
    pub(crate) fn migrated(name: &str) -> Self {
        Self(require_copy(name, "outbox", |url| Runtime::new().unwrap().block_on(migrate_up(url))))
    }

    pub(crate) async fn connect(&self) -> PgConnection {
        PgConnection::connect(&self.0.url).await.unwrap()
    }

    pub(crate) fn url(&self) -> &str {
        &self.0.url
    }

    /// The server's host and port.
    pub(crate) fn authority(&self) -> &str {
        self.url().rsplit('@').next().unwrap().split('/').next().unwrap()
    }

    /// Returns the database name. It is unique on the server, so tests can use it to name roles and other global
    /// objects.
    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }
}

async fn migrate_up(url: &str) {
    let mut conn = PgConnection::connect(url).await.unwrap();
    migrate::up(&mut conn, &SchemaName::default()).await.unwrap();
    conn.close().await.unwrap();
}

/// Runs statements without parameters.
pub(crate) async fn run(conn: &mut PgConnection, sql: &str) -> Result<(), sqlx::Error> {
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(conn).await.map(drop)
}

/// Runs a query that returns a single `bigint`.
pub(crate) async fn number(conn: &mut PgConnection, sql: &str) -> i64 {
    sqlx::query_scalar(AssertSqlSafe(sql)).persistent(false).fetch_one(conn).await.unwrap()
}

/// Returns the types of the pending events in delivery order.
pub(crate) async fn event_types(conn: &mut PgConnection) -> Vec<String> {
    sqlx::query_scalar("SELECT event_type FROM outbox.events ORDER BY id").fetch_all(conn).await.unwrap()
}

/// Creates an event of the given type for order 1.
pub(crate) fn event(event_type: &str) -> NewEvent {
    NewEvent::new("order", "1", event_type, Payload::raw_json("{}"))
}

/// Returns the SQLSTATE of a database error, or an empty string for other errors.
pub(crate) fn code(error: &sqlx::Error) -> String {
    error.as_database_error().and_then(|error| error.code()).map(|code| code.into_owned()).unwrap_or_default()
}
