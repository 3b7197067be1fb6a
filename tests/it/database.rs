//! A migrated database, on the shared server or on one of its own.

use std::sync::Mutex;

use outbox_pg::{SchemaName, migrate};
use outbox_testkit::services::postgres::{Options, Postgres, TestDb, test_database_or_skip};
use outbox_testkit::services::{ServiceError, require_or_skip};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::task::block_in_place;

/// Where the rows live.
#[derive(Debug)]
enum Place {
    Shared(TestDb),
    Own(Postgres),
}

/// A database with the outbox's tables, gone with the value.
#[derive(Debug)]
pub(crate) struct Database {
    /// Reused by [`Self::number`], because tests poll with it and a new backend costs far more than a query.
    idle: Mutex<Option<PgConnection>>,
    place: Place,
}

impl Database {
    /// A fresh database on the server that all tests share; `None` without one.
    pub(crate) async fn shared(name: &str) -> Option<Self> {
        let place = Place::Shared(block_in_place(|| test_database_or_skip(name))?);
        Some(Self::migrated(place).await)
    }

    /// A server on which nobody else works: silent, and free to be stopped. `None` without binaries.
    pub(crate) async fn own() -> Option<Self> {
        Self::own_with(Options::default()).await
    }

    pub(crate) async fn own_with(options: Options) -> Option<Self> {
        let server = block_in_place(|| require_or_skip("pg", Postgres::start(options)))?;
        Some(Self::migrated(Place::Own(server)).await)
    }

    async fn migrated(place: Place) -> Self {
        let db = Self { idle: Mutex::default(), place };
        migrate::up(&mut db.connect().await, &SchemaName::default()).await.unwrap();
        db
    }

    pub(crate) fn url(&self) -> String {
        match &self.place {
            Place::Shared(db) => db.url.clone(),
            Place::Own(server) => server.url(),
        }
    }

    /// The server of one's own.
    pub(crate) fn server(&mut self) -> &mut Postgres {
        // The caller may stop or replace the server.
        self.idle = Mutex::default();
        match &mut self.place {
            Place::Own(server) => server,
            Place::Shared(_) => panic!("the shared server belongs to all tests"),
        }
    }

    /// Where its server listens: `host:port`.
    pub(crate) fn authority(&self) -> String {
        authority(&self.url()).to_owned()
    }

    /// From now on the rows are those of another server, to which this one's were replicated. Returns the old server.
    pub(crate) fn moves_to(&mut self, server: Postgres) -> Postgres {
        std::mem::replace(self.server(), server)
    }

    /// A connection for the test itself, exempt from timeouts that the test sets on the database.
    pub(crate) async fn connect(&self) -> PgConnection {
        let timeouts = ["statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"];
        let options = self.url().parse::<PgConnectOptions>().unwrap().options(timeouts.map(|name| (name, "0")));
        PgConnection::connect_with(&options).await.unwrap()
    }

    /// Runs SQL with `psql`, as a producer without a driver would.
    pub(crate) fn psql(&self, sql: &str) -> String {
        self.try_psql(sql).unwrap()
    }

    /// The same where the server may refuse it.
    pub(crate) fn try_psql(&self, sql: &str) -> Result<String, ServiceError> {
        block_in_place(|| match &self.place {
            Place::Shared(db) => db.psql(sql),
            Place::Own(server) => server.psql(sql),
        })
    }

    /// The one number that a query returns.
    pub(crate) async fn number(&self, sql: &str) -> i64 {
        let mut idle = self.idle.lock().unwrap().take();
        if let Some(conn) = &mut idle
            && conn.ping().await.is_err()
        {
            idle = None;
        }
        let mut conn = match idle {
            Some(conn) => conn,
            None => self.connect().await,
        };
        let value = number(&mut conn, sql).await;
        *self.idle.lock().unwrap() = Some(conn);
        value
    }

    /// Rows of a table of the outbox.
    pub(crate) async fn count(&self, table: &str) -> i64 {
        self.number(&format!("SELECT count(*) FROM outbox.{table}")).await
    }
}

/// Host and port in a URL.
pub(crate) fn authority(url: &str) -> &str {
    let (_, rest) = url.split_once("://").expect("a URL");
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    rest[..end].rsplit('@').next().expect("rsplit gives one part at least")
}

/// The one number that a query returns.
pub(crate) async fn number(conn: &mut PgConnection, sql: &str) -> i64 {
    sqlx::query_scalar(AssertSqlSafe(sql)).persistent(false).fetch_one(conn).await.unwrap()
}

/// Runs statements without parameters.
pub(crate) async fn run(conn: &mut PgConnection, sql: &str) {
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(conn).await.unwrap();
}
