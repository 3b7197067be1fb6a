//! The consumer, which books postings in its own database with a Rust handler or an HTTP one.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use outbox_consumer::{Consumer, ConsumerHealth, Context, HandlerResult, PgConfig};
use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::wait::guard;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, PgPool};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::bank::{Posting, Refund};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{guarded, until};
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::{Relay, RelayConfig};

/// The amount on which the handler's bug strikes.
pub(super) const UNLUCKY_AMOUNT: i64 = 13;

const RETRY_INITIAL: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(200);

const TABLES: &str = "
    CREATE TABLE balances (account text PRIMARY KEY, last_balance bigint, total bigint, postings bigint);
    CREATE TABLE processed_events (consumer text, event_id uuid, PRIMARY KEY (consumer, event_id))";

const BOOK: &str = "
    INSERT INTO balances VALUES ($1, $2, $3, 1)
    ON CONFLICT (account) DO UPDATE
    SET last_balance = $2, total = balances.total + $3, postings = balances.postings + 1";

const DEDUPLICATE: &str = "INSERT INTO processed_events VALUES ('ledger', $1) ON CONFLICT DO NOTHING";

#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// A typed handler, in a consumer inside the test's process.
    Rust,
    /// An endpoint that the binary's `[[consumer]]` calls.
    Http,
}

/// What a deploy can change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    /// Handles only postings.
    First,
    /// Requires a field that no posting has.
    Strict,
    /// Also handles refunds.
    WithRefunds,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryDelays {
    Default,
    Short,
}

/// A posting as [`Version::Strict`] expects it.
#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "account", event_type = "posted")]
struct StrictPosting {
    #[event(aggregate_id)]
    account: String,
    currency: String,
}

/// The handler reports both as an ordinary error, or with status 500, so both use attempts.
#[derive(Default)]
pub(super) struct Faults {
    /// Fails the postings of [`UNLUCKY_AMOUNT`].
    pub(super) has_bug: AtomicBool,
    /// Fails every posting.
    pub(super) is_down: AtomicBool,
}

pub(super) struct Bookkeeper {
    replica: Option<Replica>,
    handler: Handler,
    /// The version that starts next.
    pub(super) version: Version,
    retry_delays: RetryDelays,
    subscription: Subscription,
    pub(super) faults: Arc<Faults>,
    pub(super) db: Database,
}

enum Replica {
    Rust { health: ConsumerHealth, shutdown: CancellationToken, task: AbortOnDropHandle<()> },
    Http { relay: Box<Relay>, _endpoint: AbortOnDropHandle<()> },
}

impl Bookkeeper {
    pub(super) async fn start(handler: Handler, retry_delays: RetryDelays, subscription: Subscription) -> Self {
        let db = Database::shared("ledger_books");
        db.psql(TABLES);

        let mut bookkeeper = Self {
            replica: None,
            handler,
            version: Version::First,
            retry_delays,
            subscription,
            faults: Arc::default(),
            db,
        };
        bookkeeper.start_replica().await;
        bookkeeper
    }

    /// Replaces the replica with one that lacks the bug.
    pub(super) async fn deploy_fix(&mut self) {
        self.stop_replica().await;
        self.faults.has_bug.store(false, SeqCst);
        self.start_replica().await;
    }

    pub(super) async fn deploy(&mut self, version: Version) {
        self.stop_replica().await;
        self.version = version;
        self.start_replica().await;
    }

    pub(super) async fn stop_replica(&mut self) {
        match self.replica.take().expect("a replica is running") {
            Replica::Rust { shutdown, task, .. } => {
                shutdown.cancel();
                guarded("the consumer stops", task).await.unwrap();
            }
            Replica::Http { relay, _endpoint } => assert_eq!(relay.stop().await, Some(0)),
        }
    }

    pub(super) async fn until_idle(&self) {
        until_rows(&self.db.url(), "SELECT count(*) FROM consumer_ledger.events", "0").await;
    }

    /// Returns a database with the handler's tables and the consumer's history as they are.
    pub(super) async fn back_up(&self) -> Database {
        self.until_idle().await;

        let backup = Database::shared("ledger_backup");
        backup.psql(TABLES);
        expect(call(&RelayConfig::new(&backup.url()).with("database.schema", "consumer_ledger"), "migrate up"), 0, &[]);
        for table in ["balances", "processed_events"] {
            copy_rows(&self.db, &backup, table);
        }

        // The repair reads only the IDs and times.
        let rows = self
            .db
            .psql("SELECT json_agg(h) FROM (SELECT id, event_id, published_at FROM consumer_ledger.history) AS h");
        backup.psql(&format!(
            "INSERT INTO consumer_ledger.history
                    (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, published_at)
             SELECT id, event_id, 'account', '1', 'posted', '1', now(), 0, published_at
               FROM json_populate_recordset(NULL::consumer_ledger.history, '{rows}')"
        ));
        backup
    }

    /// Restores only the handler's tables.
    pub(super) fn restore_tables(&self, backup: &Database) {
        for table in ["balances", "processed_events"] {
            self.db.psql(&format!("TRUNCATE {table}"));
            copy_rows(backup, &self.db, table);
        }
    }

    /// Returns when the first event in the history was handled. A repair from then on also selects every event that a
    /// backup has.
    pub(super) fn history_start(&self) -> String {
        self.db.psql("SELECT to_json(min(published_at)) #>> '{}' FROM consumer_ledger.history").trim().to_owned()
    }

    /// Runs the manual's repair.
    pub(super) fn repair(&self, backup: &Database, flags: &str) -> (i32, String) {
        let command = format!("replay --outbox ledger --repair {flags}");

        let Handler::Rust = self.handler else {
            return call(&self.http_config("http://127.0.0.1:1/events#signing=none"), &command);
        };
        let config = RelayConfig::new(&self.db.url());
        expect(call(&config, &command), 2, &["add --backup FILE"]);

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("database.url = '{}'", backup.url())).unwrap();
        call(&config, &format!("{command} --backup {}", file.path().display()))
    }

    /// Returns an account's last balance and the sum of its postings, as `psql` prints them.
    pub(super) fn balance_and_sum(&self, account: &str) -> String {
        self.db.psql(&format!("SELECT last_balance, total FROM balances WHERE account = '{account}'")).trim().to_owned()
    }

    /// Returns why the replica is not ready.
    pub(super) async fn not_ready(&self) -> Option<String> {
        match self.replica.as_ref().expect("a replica is running") {
            Replica::Rust { health, .. } => (!health.is_ready()).then(|| health.problem().unwrap_or_default()),
            Replica::Http { relay, .. } => {
                let (status, body) = relay.probe("/readyz").await;
                (status != 200).then(|| body.to_string())
            }
        }
    }

    pub(super) async fn start_replica(&mut self) {
        self.replica = Some(match self.handler {
            Handler::Rust => self.start_rust_consumer(),
            Handler::Http => self.start_http_consumer().await,
        });
        until("the consumer is ready", async || self.not_ready().await.is_none()).await;
    }

    fn start_rust_consumer(&self) -> Replica {
        let database = PgConfig::new(self.db.url());
        let subscriber = self.subscription.subscriber();
        let mut builder = Consumer::builder_with_state("ledger", database, subscriber, Arc::clone(&self.faults))
            .with_history(Duration::from_hours(24));
        if self.retry_delays == RetryDelays::Short {
            builder = builder.with_route(|route| route.with_retry_initial(RETRY_INITIAL).with_retry_max(RETRY_MAX));
        }
        let builder = match self.version {
            Version::First => builder.handle(handle_event),
            Version::Strict => builder.handle(handle_strictly),
            Version::WithRefunds => builder.handle(handle_event).handle(handle_refund),
        };
        let consumer = builder.build().unwrap();

        let health = consumer.health();
        let shutdown = CancellationToken::new();
        let running = consumer.run(shutdown.clone().cancelled_owned());
        let task = AbortOnDropHandle::new(tokio::spawn(async { running.await.unwrap() }));
        Replica::Rust { health, shutdown, task }
    }

    async fn start_http_consumer(&self) -> Replica {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let url = format!("http://{}/events#signing=none", listener.local_addr().unwrap());
        let pool = PgPoolOptions::new().acquire_timeout(guard()).connect_lazy(&self.db.url()).unwrap();
        let handler = match self.version {
            // Axum answers 422 to a body that does not fit.
            Version::Strict => post(async |Json(posting): Json<StrictPosting>| posting.currency),
            Version::First | Version::WithRefunds => post(handle_request),
        };
        let router = Router::new().route("/events", handler).with_state((pool, Arc::clone(&self.faults)));
        let endpoint = AbortOnDropHandle::new(tokio::spawn(async { axum::serve(listener, router).await.unwrap() }));

        let config = self.http_config(&url);
        expect(call(&config, "migrate up"), 0, &[]);
        Replica::Http { relay: Box::new(config.start_with(&[]).await), _endpoint: endpoint }
    }

    fn http_config(&self, handler_url: &str) -> RelayConfig {
        let [_, source] = self.subscription.urls();
        let event_types = if self.version == Version::WithRefunds { "posted,refunded" } else { "posted" };
        let config = RelayConfig::new(&self.db.url())
            .with("consumer.0.name", "ledger")
            .with("consumer.0.source.0.url", &source)
            .with("consumer.0.route.0.url", handler_url)
            .with("consumer.0.route.0.match.event_type", event_types)
            .with("history.keep", "1d");
        if self.retry_delays == RetryDelays::Default {
            return config;
        }

        config
            .with("relay.retry_initial", &format!("{}ms", RETRY_INITIAL.as_millis()))
            .with("relay.retry_max", &format!("{}ms", RETRY_MAX.as_millis()))
    }
}

fn copy_rows(from: &Database, to: &Database, table: &str) {
    let rows = from.psql(&format!("SELECT coalesce(json_agg(t), '[]') FROM {table} AS t"));
    to.psql(&format!("INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, '{rows}')"));
}

async fn handle_event(posting: Posting, cx: &mut Context<Arc<Faults>>) -> HandlerResult {
    let faults = cx.state();
    book(cx.db(), &faults, &posting).await
}

async fn handle_refund(refund: Refund, cx: &mut Context<Arc<Faults>>) -> HandlerResult {
    let Refund { account, amount, balance, memo } = refund;
    handle_event(Posting { account, amount, balance, memo }, cx).await
}

async fn handle_strictly(posting: StrictPosting, cx: &mut Context<Arc<Faults>>) -> HandlerResult {
    sqlx::query("SELECT $1, $2").bind(posting.account).bind(posting.currency).execute(cx.db()).await?;
    Ok(())
}

/// Answers 500 to every error, as most frameworks do.
async fn handle_request(
    State((pool, faults)): State<(PgPool, Arc<Faults>)>,
    headers: HeaderMap,
    Json(posting): Json<Posting>,
) -> StatusCode {
    let event: Uuid = headers["event-id"].to_str().unwrap().parse().unwrap();
    match book_once(&pool, &faults, event, &posting).await {
        Ok(()) => StatusCode::NO_CONTENT,
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// An HTTP handler can get an event twice, so it drops duplicates itself.
async fn book_once(pool: &PgPool, faults: &Faults, event: Uuid, posting: &Posting) -> HandlerResult {
    let mut tx = pool.begin().await?;
    let recorded = sqlx::query(DEDUPLICATE).bind(event).execute(&mut *tx).await?;
    if recorded.rows_affected() == 1 {
        book(&mut tx, faults, posting).await?;
    }
    Ok(tx.commit().await?)
}

async fn book(db: &mut PgConnection, faults: &Faults, posting: &Posting) -> HandlerResult {
    if faults.is_down.load(SeqCst) {
        return Err("a service that the handler needs is down".into());
    }
    if faults.has_bug.load(SeqCst) && posting.amount == UNLUCKY_AMOUNT {
        return Err("a bug".into());
    }

    sqlx::query(BOOK).bind(&posting.account).bind(posting.balance).bind(posting.amount).execute(db).await?;
    Ok(())
}
