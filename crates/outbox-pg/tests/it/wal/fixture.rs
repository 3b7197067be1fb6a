//! A server with a Debezium-style outbox table, and capture tasks on it.

use std::convert::Infallible;
use std::time::Duration;

use outbox_fixtures::wait::{guard, guarded, until};
use outbox_pg::operator::Operator;
use outbox_pg::wal::{Capture, CaptureAdmin, CaptureConfig, CaptureHealth, Start, TableMapping};
use outbox_pg::{PgConfig, SchemaName, migrate};
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::require;
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, PgPool, Row as _};
use tokio::task::JoinHandle;

/// An `idle_checkpoint` interval so long that capture stores its position only when it copies events.
pub(crate) const NEVER: Duration = Duration::from_hours(1);

pub(crate) const TABLE: &str = "CREATE TABLE outboxevent (id uuid DEFAULT gen_random_uuid(), \
    aggregatetype text DEFAULT 'order', aggregateid text DEFAULT '1', type text, payload jsonb DEFAULT '{}')";

pub(crate) fn logical() -> Options {
    Options::default().with_setting("wal_level", "logical").with_setting("autovacuum", "off")
}

pub(crate) fn insert(event_type: &str) -> String {
    format!("INSERT INTO outboxevent (type) VALUES ('{event_type}');")
}

pub(crate) struct Fixture {
    pub(crate) server: Postgres,
    pub(crate) database: PgConfig,
    pub(crate) config: CaptureConfig,
    pool: PgPool,
}

impl Fixture {
    pub(crate) fn on(server: Postgres) -> Self {
        let config = CaptureConfig::new("app")
            .with_table(TableMapping::new("public.outboxevent"))
            .with_idle_checkpoint(Duration::from_millis(200));
        Self {
            database: PgConfig::new(server.url()),
            config,
            pool: PgPoolOptions::new().acquire_timeout(guard()).connect_lazy(&server.url()).unwrap(),
            server,
        }
    }

    /// Starts a server, applies the migrations and runs `ddl`.
    pub(crate) async fn with(options: Options, ddl: &str) -> Self {
        let fixture = Self::on(require("pg", Postgres::start(options)));
        migrate::up(&mut fixture.session("").await, &SchemaName::default()).await.unwrap();
        fixture.sql(ddl).await;
        fixture
    }

    pub(crate) async fn initialized() -> Self {
        let fixture = Self::with(logical(), TABLE).await;
        fixture.init().await;
        fixture
    }

    pub(crate) fn admin(&self) -> CaptureAdmin {
        CaptureAdmin::new(&self.database, &self.config).unwrap()
    }

    pub(crate) async fn publish(&self) {
        self.sql(&self.admin().setup_sql().unwrap()).await;
    }

    pub(crate) async fn init(&self) {
        self.publish().await;
        assert_eq!(self.admin().init(&Start::SkipExisting, &Operator::default(), drop).await, Ok(Some(0)));
    }

    pub(crate) async fn accept(&self) {
        self.admin().accept(&Operator::default().with_reason("reviewed")).await.unwrap();
    }

    pub(crate) fn capture(&self) -> Running {
        Running::start(&self.database, &self.config)
    }

    pub(crate) async fn proxy(&self) -> (FaultProxy, String) {
        let proxy = FaultProxy::start(format!("127.0.0.1:{}", self.server.port())).await.unwrap();
        let url = proxy.url_for(&self.server.url());
        (proxy, url)
    }

    /// Opens a separate connection and runs `sql` on it. Dropping the connection releases its locks.
    pub(crate) async fn session(&self, sql: &str) -> PgConnection {
        let mut conn = PgConfig::new(self.server.url()).connect().await.unwrap();
        conn.execute(AssertSqlSafe(sql)).await.unwrap();
        conn
    }

    /// Runs statements and returns their rows as `psql -At` would.
    pub(crate) async fn sql(&self, sql: &str) -> String {
        let rows = self.pool.fetch_all(AssertSqlSafe(sql)).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
        let lines = rows.iter().map(|row| {
            let values = (0..row.len()).map(|index| row.get_unchecked::<Option<&str>, _>(index).unwrap_or_default());
            values.collect::<Vec<_>>().join("|")
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Waits until `SELECT FROM {rows}` finds a row.
    pub(crate) async fn until(&self, rows: &str) {
        until(rows, async || self.sql(&format!("SELECT EXISTS (SELECT FROM {rows})")).await == "t").await;
    }

    pub(crate) async fn until_slot_is_free(&self) {
        self.until("pg_replication_slots WHERE slot_name = 'app' AND NOT active").await;
    }

    pub(crate) async fn set(&self, name: &str, value: &str) {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        self.sql("SELECT pg_reload_conf()").await;
        self.until(&format!("current_setting('{name}') AS value WHERE value = '{value}'")).await;
    }

    pub(crate) async fn caught_up(&self) {
        guarded("capture has caught up", self.admin().wait()).await.unwrap();
    }

    pub(crate) async fn event_types(&self) -> String {
        self.sql("SELECT string_agg(event_type, ' ' ORDER BY id) FROM outbox.events").await
    }

    /// Waits for the last of these space-separated event types, then asserts that the outbox holds exactly these.
    pub(crate) async fn expect(&self, event_types: &str) {
        self.until(&format!("outbox.events WHERE event_type = '{}'", event_types.rsplit(' ').next().unwrap())).await;
        assert_eq!(self.event_types().await, event_types);
    }
}

/// A capture task, cancelled on drop.
pub(crate) struct Running {
    pub(crate) health: CaptureHealth,
    task: JoinHandle<Infallible>,
}

impl Running {
    pub(crate) fn start(database: &PgConfig, config: &CaptureConfig) -> Self {
        let capture = Capture::new(database, config).unwrap();
        Self { health: capture.health(), task: tokio::spawn(capture.run()) }
    }

    pub(crate) async fn halts_with(&self, text: &str) {
        until(text, async || self.health.halted().is_some_and(|error| error.to_string().contains(text))).await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
        if std::thread::panicking() {
            eprintln!("{:?}", self.health);
        }
    }
}
