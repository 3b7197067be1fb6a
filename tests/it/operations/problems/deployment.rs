//! An embedded relay with an in-memory broker, its mounted router, a standalone console and the command line.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use outbox_consumer::{Consumer, Context, HandlerResult};
use outbox_core::{Envelope, NewEvent, Payload, Publisher};
use outbox_pg::inbox::Inbox;
use outbox_pg::operator::Operator;
use outbox_pg::wal::{CaptureAdmin, CaptureConfig, Start, TableMapping};
use outbox_pg::{PgConfig, SchemaName, migrate, routes};
use outbox_relay::http::{AdminRouter, Auth, User};
use outbox_relay::outboxes::{Discovery, PgOutboxes, PgOutboxesBuilder};
use outbox_relay::problems::{Code, Severity};
use outbox_relay::{FanOut, Filter, OnDead, Pattern, PgRelay, RouteConfig};
use outbox_testkit::memory::{MemoryPublisher, MemoryQueue};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tower_service::Service as _;

use crate::fixtures::database::{number, run};
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::relay::RelayConfig;

pub(super) const LOGIN: &str = "CREATE ROLE relay LOGIN REPLICATION PASSWORD 'relay'";

/// The schema of a consumer named `orders`. The other kinds use it too.
const SCHEMA: &str = "consumer_orders";
const SETUP: &str = "
    CREATE TABLE public.outboxevent (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order',
                                     aggregateid text DEFAULT '1', type text DEFAULT 'placed', payload jsonb DEFAULT '{}');
    ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO relay;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO relay;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO relay;
    GRANT ALL ON public.outboxevent TO relay";
const DEADLINE: Duration = seconds(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    One,
    Many,
    FanOut,
    Capture,
    Consumer,
}

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "placed")]
struct Placed {
    #[event(aggregate_id)]
    order: i64,
}

/// Fails whenever the in-memory broker does.
async fn handle(_: Placed, cx: &mut Context<Arc<MemoryPublisher>>) -> HandlerResult {
    let event =
        Envelope::new(1, uuid::Uuid::now_v7().into(), NewEvent::new("order", "1", "placed", Payload::raw_json("{}")));
    Ok(cx.state().publish(&[event]).await.into_outcomes(1).remove(0).map(drop)?)
}

pub(super) struct Deployment {
    pub(super) kind: Kind,
    database: PgConfig,
    capture: CaptureConfig,
    on_dead: OnDead,
    pub(super) broker: Arc<MemoryPublisher>,
    pub(super) queue: MemoryQueue,
    relay: Option<(Router, CancellationToken, AbortOnDropHandle<()>)>,
    console: Router,
    _observer: Option<AbortOnDropHandle<()>>,
}

impl Deployment {
    pub(super) async fn new(kind: Kind, url: String, name: &str, on_dead: OnDead) -> Self {
        let database = PgConfig::new(url).with_schema(SchemaName::new(SCHEMA).unwrap());
        let mut conn = database.connect().await.unwrap();
        run(&mut conn, SETUP).await;
        migrate::up(&mut conn, &database.schema).await.unwrap();
        Inbox::default().create(&mut conn).await.unwrap();
        let table = TableMapping::new("public.outboxevent").with_retention(Duration::ZERO);
        let capture = CaptureConfig::new(name).with_table(table).with_idle_checkpoint(seconds(1));
        if kind == Kind::Capture {
            let admin = CaptureAdmin::new(&database, &capture).unwrap();
            run(&mut conn, &admin.setup_sql().unwrap()).await;
            admin.init(&Start::Now, &Operator::default(), drop).await.unwrap();
        }
        let observer = (kind == Kind::Many).then(|| many(database.clone()).build_observer().unwrap());
        let console = match &observer {
            Some(observer) => AdminRouter::for_outboxes(observer, Auth::from_extension()),
            None => AdminRouter::without_relay(database.clone(), Auth::from_extension()).unwrap(),
        };
        let _observer = observer.map(|observer| spawn(observer.run(std::future::pending::<()>())));
        let (broker, queue) = (Arc::default(), MemoryQueue::new());
        Self { kind, database, capture, on_dead, broker, queue, relay: None, console: console.build(), _observer }
    }

    pub(super) fn start(&mut self) {
        let (mut database, auth, stop) = (self.database.clone(), Auth::from_extension(), CancellationToken::new());
        database.url = format!("postgres://relay:relay@{}", database.url.rsplit_once('@').unwrap().1);
        self.broker = Arc::default();
        let (mut publisher, stopped) = (Arc::clone(&self.broker) as Arc<dyn Publisher>, stop.clone().cancelled_owned());
        if self.kind == Kind::FanOut {
            publisher = Arc::new(FanOut::new([("old", publisher), ("new", Arc::new(MemoryPublisher::new()))]).unwrap());
        }
        let route = RouteConfig::new("orders").with_filter(Filter::default().aggregate_types(["order"]).unwrap());
        let route = route.with_on_dead(self.on_dead).with_max_attempts(1).with_publish_timeout(seconds(3_600));
        let (router, task) = match self.kind {
            Kind::Many => {
                let relay = many(database).route(route, publisher).build().unwrap();
                (AdminRouter::for_outboxes(&relay, auth), spawn(relay.run(stopped)))
            }
            Kind::Consumer => {
                let consumer =
                    Consumer::builder_with_state("orders", database, self.queue.subscriber(), Arc::clone(&self.broker));
                let consumer = consumer.on(handle).with_route(|_| route).without_migrations().build().unwrap();
                (AdminRouter::new(consumer.relay(), auth), spawn(consumer.run(stopped)))
            }
            kind => {
                let relay = PgRelay::builder(database).route(route, publisher);
                let relay = if kind == Kind::Capture { relay.with_capture(self.capture.clone()) } else { relay };
                let relay = relay.build().unwrap();
                (AdminRouter::new(&relay, auth), spawn(relay.run(stopped)))
            }
        };
        self.relay = Some((router.build(), stop, task));
    }

    pub(super) async fn stop(&mut self) {
        let (_, stop, task) = self.relay.take().unwrap();
        stop.cancel();
        task.await.unwrap();
    }

    pub(super) async fn sql(&self, sql: &str) {
        run(&mut self.database.connect().await.unwrap(), &format!("SET search_path = {SCHEMA}, public; {sql}")).await;
    }

    pub(super) async fn enqueue(&self, aggregate_type: &str) {
        self.sql(&format!(r#"SELECT enqueue('{aggregate_type}', '1', 'placed', '{{"order": 1}}')"#)).await;
    }

    /// Causes a harmless warning, by pausing a route that has no events.
    pub(super) async fn warn_elsewhere(&self) {
        let mut conn = self.database.connect().await.unwrap();
        assert!(routes::pause(&mut conn, &self.database.schema, "elsewhere", &Operator::default()).await.unwrap());
    }

    pub(super) async fn end_warning(&self) {
        let mut conn = self.database.connect().await.unwrap();
        routes::resume(&mut conn, &self.database.schema, "elsewhere", &Operator::default()).await.unwrap();
    }

    pub(super) async fn scrape(&self) -> Vec<(&'static str, String)> {
        let Some((router, ..)) = &self.relay else { return Vec::new() };
        vec![("a", get(router, "/metrics").await.1)]
    }

    pub(super) async fn await_delivery(&self) {
        let (mut conn, pending) =
            (self.database.connect().await.unwrap(), format!("SELECT count(*) FROM {SCHEMA}.events"));
        until(DEADLINE, "the outbox is empty", async || number(&mut conn, &pending).await == 0).await;
        // A consumer's relay still runs its own DELETE after the handler has removed the event.
        let router = &self.relay.as_ref().unwrap().0;
        let is_settled = async || get(router, "/metrics").await.1.contains("in_flight{route=\"orders\"} 0");
        until(DEADLINE, "nothing is in flight", is_settled).await;
        // A recording repeats its last scrape, which must not hold a sample from the start-up.
        until(DEADLINE, "the sample is healthy", async || is_healthy(&get(router, "/metrics").await.1)).await;
    }

    /// Renames the aggregate ID in the table and the mapping, once the status of capture names the missing column.
    pub(super) async fn remap(&mut self, from: &str, to: &str) {
        let admin = CaptureAdmin::new(&self.database, &self.capture).unwrap();
        let has_reason =
            async || Box::pin(admin.status()).await.unwrap().problem.is_some_and(|text| text.contains(from));
        until(DEADLINE, "the status has the relay's reason", has_reason).await;
        self.stop().await;
        self.sql(&format!("ALTER TABLE outboxevent RENAME {from} TO {to}")).await;
        self.capture = CaptureConfig::new(&self.capture.slot)
            .with_table(TableMapping::new("public.outboxevent").with_aggregate_id(to));
        self.start();
    }

    pub(super) async fn command(&self, arguments: &'static str) -> String {
        let output = self.run(arguments).await;
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn run(&self, arguments: &'static str) -> std::process::Output {
        let is_many = self.kind == Kind::Many && arguments.starts_with("status");
        let config = RelayConfig::new(&self.database.url)
            .with(if is_many { "outboxes.schemas" } else { "database.schema" }, SCHEMA);
        let mut command = tokio::process::Command::from(
            config.command(&arguments.split(' ').collect::<Vec<_>>(), &std::env::temp_dir()),
        );
        command.output().await.unwrap()
    }

    /// Waits until each interface has `code` as its most urgent problem.
    pub(super) async fn expect(&self, code: Option<Code>, is_ready: bool) {
        let mounted = self.relay.as_ref().map(|(router, ..)| router);
        for (router, is_mounted) in mounted.map(|router| (router, true)).into_iter().chain([(&self.console, false)]) {
            let paths: &[&str] = match (self.kind, is_mounted) {
                (Kind::Many, _) => &[
                    "/metrics",
                    "/ui/",
                    "/api/v1/outboxes",
                    "/ui/outboxes/consumer_orders/",
                    "/api/v1/status?outbox=consumer_orders",
                ],
                (_, true) => &["/metrics", "/ui/", "/api/v1/status"],
                (_, false) => &["/ui/", "/api/v1/status"],
            };
            for path in paths {
                self.await_code(code, async || get(router, path).await).await;
            }
        }
        for command in ["status", "status --output json"] {
            self.await_code(code, async || (true, self.command(command).await)).await;
        }
        let severity = code.map(Code::severity);
        let exit_code = severity.map_or(0, |severity| if severity == Severity::Error { 2 } else { 1 });
        until(DEADLINE, "the exit code", async || {
            self.run("status --exit-code").await.status.code() == Some(exit_code)
        })
        .await;
        if let Some(router) = mounted {
            until(DEADLINE, &format!("readiness with {code:?}"), async || get(router, "/readyz").await.0 == is_ready)
                .await;
            assert_eq!(
                get(router, "/metrics").await.1.contains("outbox_consumer_receiving"),
                self.kind == Kind::Consumer
            );
        }
    }

    async fn await_code(&self, expected: Option<Code>, ask: impl AsyncFn() -> (bool, String)) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let (is_success, text) = ask().await;
            // The pause of another route outranks some warnings.
            let is_harmless = |code| code == Code::RoutePaused && expected.is_some_and(|expected| expected != code);
            let found = Code::ALL.iter().copied().find(|code| !is_harmless(*code) && names(&text, *code));
            if is_success && found == expected {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "{}: expected {expected:?}, found {found:?} in:\n{text}",
                self.capture.slot
            );
            pass(Duration::from_millis(500)).await;
        }
    }
}

/// Whether the metrics show no waiting event, no idle capture slot and no problem.
fn is_healthy(metrics: &str) -> bool {
    metrics.contains("outbox_oldest_pending_age_seconds{route=\"*\"} 0\n")
        && !metrics.contains("outbox_wal_slot_active{route=\"*\"} 0")
        && Code::ALL.iter().all(|code| !names(metrics, *code))
}

/// Whether metrics, JSON, a page or the text of `status` has the problem.
fn names(text: &str, code: Code) -> bool {
    let (code, text) = (code.as_str(), text.replace("\": \"", "\":\""));
    let is_counted = text.lines().any(|line| {
        line.starts_with("outbox_problems") && line.contains(&format!("code=\"{code}\"")) && !line.ends_with(" 0")
    });
    let forms =
        [format!("\"code\":\"{code}\""), format!("\"problem\">{code}<"), format!("  {code} ("), format!("  {code}: ")];
    let has_remedy = text.contains(&format!("\n{code}: "));
    is_counted || has_remedy || forms.iter().any(|form| text.contains(form))
}

async fn get(router: &Router, path: &str) -> (bool, String) {
    let request = Request::get(path).header("host", "localhost").extension(User::reader("test"));
    let response = router.clone().call(request.body(Body::empty()).unwrap()).await.unwrap();
    let is_success = response.status().is_success();
    (is_success, String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap())
}

fn many(database: PgConfig) -> PgOutboxesBuilder {
    PgOutboxes::builder().discover(Discovery::schemas(database, [Pattern::new(SCHEMA).unwrap()]))
}

fn spawn(task: impl Future + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async { drop(task.await) }))
}
