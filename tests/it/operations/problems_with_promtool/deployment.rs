//! A relay with an in-memory broker, its own console, a standalone console and the command line.

use std::sync::Arc;
use std::time::Duration;

use outbox_consumer::Consumer;
use outbox_core::Publisher;
use outbox_fixtures::wait::guard;
use outbox_pg::inbox::Inbox;
use outbox_pg::operator::Operator;
use outbox_pg::queues::Queue;
use outbox_pg::unstable::ConsumerMigrations;
use outbox_pg::wal::{CaptureAdmin, CaptureConfig, Start, TableMapping};
use outbox_pg::{PgConfig, SchemaName, migrate, routes};
use outbox_relay::http::{AdminRouter, Auth};
use outbox_relay::outboxes::{Discovery, PgOutboxes, PgOutboxesBuilder};
use outbox_relay::problems::{Code, Severity};
use outbox_relay::{Destination, FanOut, Filter, OnDead, Pattern, PgRelay, RouteConfig, Service};
use outbox_testkit::memory::{MemoryPublisher, MemoryQueue};
use outbox_testkit::proxy::Mode;
use serde_json::Value;
use sqlx::PgConnection;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::handlers::{HttpConsumer, handle};
use super::server::Server;
use crate::fixtures::database::{number, run};
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

pub(super) const LOGIN: &str = "CREATE ROLE relay LOGIN REPLICATION PASSWORD 'relay'";

/// The schema of a consumer named `orders`. The other kinds use it too, except for a queue.
const SCHEMA: &str = "consumer_orders";
const SETUP: &str = "
    CREATE TABLE public.outboxevent (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order',
                                     aggregateid text DEFAULT '1', type text DEFAULT 'placed', payload jsonb DEFAULT '{}');
    ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO relay;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO relay;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO relay;
    GRANT ALL ON public.outboxevent TO relay";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    One,
    Many,
    FanOut,
    Capture,
    Consumer,
    /// The queued destination `orders` of an embedded relay.
    Queue,
    /// A Rust consumer in a `Service`, beside a relay and another consumer.
    Service,
    /// A `[[consumer]]` of the binary, beside a main route.
    Binary,
}

impl Kind {
    /// Returns the name of the part that fails, if the process has several.
    const fn part(self) -> Option<&'static str> {
        match self {
            Self::Queue => Some("orders"),
            Self::Service | Self::Binary => Some(SCHEMA),
            _ => None,
        }
    }

    /// Whether the command line and the standalone console are configured with all parts.
    const fn has_file_with_parts(self) -> bool {
        matches!(self, Self::Queue | Self::Binary)
    }
}

pub(super) struct Deployment {
    pub(super) kind: Kind,
    /// Has the schema of the part that fails.
    database: PgConfig,
    /// Opened in advance, so that the test does not queue behind the connections of all the starting relays.
    connection: Mutex<PgConnection>,
    config: RelayConfig,
    capture: CaptureConfig,
    on_dead: OnDead,
    pub(super) broker: Arc<MemoryPublisher>,
    source: MemoryQueue,
    http_consumer: Option<HttpConsumer>,
    relay: Option<Server>,
    console: Server,
}

impl Deployment {
    pub(super) async fn new(kind: Kind, url: String, name: &str, on_dead: OnDead) -> Self {
        let database = Box::pin(create_schemas(kind, url)).await;
        let table = TableMapping::new("public.outboxevent").with_retention(Duration::ZERO);
        let capture = CaptureConfig::new(name).with_table(table).with_idle_checkpoint(seconds(1));
        if kind == Kind::Capture {
            let admin = CaptureAdmin::new(&database, &capture).unwrap();
            run(&mut database.connect().await.unwrap(), &admin.setup_sql().unwrap()).await;
            admin.init(&Start::Now, &Operator::default(), drop).await.unwrap();
        }
        let broker = Arc::new(MemoryPublisher::new());
        let mut http_consumer = None;
        let config = RelayConfig::new(&database.url);
        let config = match kind {
            Kind::Many => config.with("outboxes.schemas", SCHEMA),
            Kind::Queue => config
                .with("route.0.name", "main")
                .with("route.0.destination.0.name", "orders")
                .with("route.0.destination.0.queue", "true")
                .with("route.0.destination.0.stdout", "{}"),
            Kind::Binary => {
                let config = config.with("route.0.name", "main").with("route.0.stdout", "{}");
                let (consumer, config) = Box::pin(HttpConsumer::start(config, Arc::clone(&broker))).await;
                http_consumer = Some(consumer);
                let migrated = config.call(&["migrate", "up"]);
                assert!(migrated.status.success(), "{migrated:?}");
                if on_dead == OnDead::Continue { config.with("consumer.0.route.0.on_dead", "continue") } else { config }
            }
            _ => config.with("database.schema", SCHEMA),
        };
        let console = Box::pin(console(kind, &database, &config)).await;
        let source = MemoryQueue::new();
        let connection = Mutex::new(database.connect().await.unwrap());
        Self {
            kind,
            database,
            connection,
            config,
            capture,
            on_dead,
            broker,
            source,
            http_consumer,
            relay: None,
            console,
        }
    }

    pub(super) async fn start(&mut self) {
        let mut database = self.database.clone();
        database.url = format!("postgres://relay:relay@{}", database.url.rsplit_once('@').unwrap().1);
        if self.kind == Kind::Binary {
            let config = self.config.clone().with("database.url", &database.url);
            self.relay = Some(Server::Process(Box::new(config.start_with(&[]).await)));
        } else {
            // A relay closes its publisher when it stops.
            self.broker = Arc::default();
            self.relay = Some(self.embed(database));
        }
    }

    fn embed(&self, database: PgConfig) -> Server {
        let auth = Auth::from_extension();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let mut publisher = Arc::clone(&self.broker) as Arc<dyn Publisher>;
        if self.kind == Kind::FanOut {
            publisher = Arc::new(FanOut::new([("old", publisher), ("new", Arc::new(MemoryPublisher::new()))]).unwrap());
        }
        let route = |name: &str| {
            let route = RouteConfig::new(name).with_filter(Filter::default().aggregate_types(["order"]).unwrap());
            route.with_on_dead(self.on_dead).with_max_attempts(1).with_publish_timeout(seconds(3_600))
        };
        let consumer = |name: &str, source: &MemoryQueue| {
            let database = database.clone().with_schema(SchemaName::default());
            let consumer = Consumer::builder_with_state(name, database, source.subscriber(), Arc::clone(&self.broker));
            let route = route(name);
            consumer.handle(handle).with_route(|_| route).without_migrations()
        };
        let main = || PgRelay::builder(database.clone().with_schema(SchemaName::default()));
        match self.kind {
            Kind::Many => {
                let relay = many(database).publish(route("orders"), publisher).build().unwrap();
                Server::embedded(AdminRouter::for_outboxes(&relay, auth), stop, relay.run(stopped))
            }
            Kind::Consumer => {
                let consumer = consumer("orders", &self.source).build().unwrap();
                Server::embedded(AdminRouter::new(consumer.relay(), auth), stop, consumer.run(stopped))
            }
            Kind::Queue => {
                let relay = main().fan_out(route("main"), [Destination::queued("orders", Arc::clone(&self.broker))]);
                let service = Service::builder().relay(relay).build().unwrap();
                Server::embedded(AdminRouter::for_service(&service, auth), stop, Box::pin(service.run(stopped)))
            }
            Kind::Service => {
                let service = Service::builder()
                    .relay(main().publish(route("main"), Arc::new(MemoryPublisher::new())))
                    .consumer(consumer("orders", &self.source))
                    .consumer(consumer("mail", &MemoryQueue::new()))
                    .build()
                    .unwrap();
                Server::embedded(AdminRouter::for_service(&service, auth), stop, Box::pin(service.run(stopped)))
            }
            kind => {
                let relay = PgRelay::builder(database).publish(route("orders"), publisher);
                let relay = if kind == Kind::Capture { relay.with_capture(self.capture.clone()) } else { relay };
                let relay = relay.build().unwrap();
                Server::embedded(AdminRouter::new(&relay, auth), stop, relay.run(stopped))
            }
        }
    }

    pub(super) async fn stop(&mut self) {
        self.relay.take().unwrap().stop().await;
    }

    pub(super) fn set_source_down(&self, is_down: bool) {
        match &self.http_consumer {
            Some(consumer) => consumer.proxy.set_mode(if is_down { Mode::Refuse } else { Mode::Pass }),
            None => self.source.set_down(is_down),
        }
    }

    pub(super) async fn sql(&self, sql: &str) {
        let sql = format!("SET search_path = {}, public; {sql}", self.database.schema.as_str());
        run(&mut *self.connection.lock().await, &sql).await;
    }

    /// The schema into which events are written.
    fn entry(&self) -> &'static str {
        if self.kind == Kind::Queue { "outbox" } else { SCHEMA }
    }

    pub(super) async fn enqueue(&self, aggregate_type: &str) {
        let entry = self.entry();
        self.sql(&format!(r#"SELECT {entry}.enqueue('{aggregate_type}', '1', 'placed', '{{"order": 1}}')"#)).await;
    }

    /// Causes a harmless warning, by pausing a route that has no events.
    pub(super) async fn warn_elsewhere(&self) {
        let mut conn = self.connection.lock().await;
        assert!(routes::pause(&mut conn, &self.database.schema, "elsewhere", &Operator::default()).await.unwrap());
    }

    pub(super) async fn end_warning(&self) {
        let mut conn = self.connection.lock().await;
        routes::resume(&mut conn, &self.database.schema, "elsewhere", &Operator::default()).await.unwrap();
    }

    pub(super) async fn scrape(&self) -> Vec<(&'static str, String)> {
        let Some(relay) = &self.relay else { return Vec::new() };
        vec![("a", relay.get("/metrics").await.1)]
    }

    /// Like [`Self::scrape`], but waits until no passing problem outranks `code`, because a recording repeats the result.
    pub(super) async fn scrape_with(&self, code: Code) -> Vec<(&'static str, String)> {
        let Some(relay) = &self.relay else { return Vec::new() };
        vec![("a", self.await_code(Some(code), async || relay.get("/metrics").await).await)]
    }

    pub(super) async fn await_delivery(&self) {
        let mut conn = self.connection.lock().await;
        for schema in [self.entry(), self.database.schema.as_str()] {
            let pending = format!("SELECT count(*) FROM {schema}.events");
            let what = format!("{schema} is empty in {}", self.capture.slot);
            until(&what, async || number(&mut conn, &pending).await == 0).await;
        }
        let relay = self.relay.as_ref().unwrap();
        until("the relay is ready", async || relay.get("/readyz").await.0).await;
        // A recording repeats its last scrape, which must not hold a sample from the start-up.
        until("the sample is healthy", async || is_healthy(&relay.get("/metrics").await.1)).await;
    }

    /// Renames the aggregate ID in the table and the mapping, once the status of capture names the missing column.
    pub(super) async fn remap(&mut self, from: &str, to: &str) {
        let admin = CaptureAdmin::new(&self.database, &self.capture).unwrap();
        let has_reason = async || {
            Box::pin(admin.status()).await.is_ok_and(|status| status.problem.is_some_and(|text| text.contains(from)))
        };
        until_command("the status has the relay's reason", has_reason).await;
        self.stop().await;
        self.sql(&format!("ALTER TABLE outboxevent RENAME {from} TO {to}")).await;
        self.capture = CaptureConfig::new(&self.capture.slot)
            .with_table(TableMapping::new("public.outboxevent").with_aggregate_id(to));
        self.start().await;
    }

    pub(super) async fn command(&self, arguments: &'static str) -> String {
        let output = self.run(arguments).await;
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns whether a command succeeded, and its output.
    async fn report(&self, arguments: &'static str) -> (bool, String) {
        let output = self.run(arguments).await;
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    async fn run(&self, arguments: &'static str) -> std::process::Output {
        let mut arguments: Vec<&str> = arguments.split(' ').collect();
        if arguments[0] != "status" && (self.kind == Kind::Many || self.kind.has_file_with_parts()) {
            arguments.extend(["--outbox", self.kind.part().unwrap_or(SCHEMA)]);
        }
        tokio::process::Command::from(self.config.command(&arguments, &std::env::temp_dir())).output().await.unwrap()
    }

    /// Waits until each interface has `code` as its most urgent problem.
    pub(super) async fn expect(&self, code: Option<Code>, is_ready: bool) {
        for (server, is_relay) in self.relay.iter().map(|relay| (relay, true)).chain([(&self.console, false)]) {
            let paths: &[&str] = match (self.kind, is_relay) {
                (Kind::Many, _) | (Kind::Service, true) => &[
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
                self.await_code(code, async || server.get(path).await).await;
            }
        }
        for command in ["status", "status --output json"] {
            self.await_code(code, async || self.report(command).await).await;
        }
        let severity = code.map(Code::severity);
        let exit_code = severity.map_or(0, |severity| if severity == Severity::Error { 2 } else { 1 });
        until_command("the exit code", async || self.run("status --exit-code").await.status.code() == Some(exit_code))
            .await;
        if let Some(relay) = &self.relay {
            until(&format!("readiness with {code:?}"), async || relay.get("/readyz").await.0 == is_ready).await;
            assert_eq!(
                relay.get("/metrics").await.1.contains("outbox_consumer_receiving"),
                matches!(self.kind, Kind::Consumer | Kind::Service | Kind::Binary)
            );
        }
        if let Some((code, part)) = code.zip(self.kind.part()) {
            Box::pin(self.expect_only_in(part, code)).await;
        }
    }

    /// Waits until the problem is attributed to `part`, and the other parts are healthy.
    async fn expect_only_in(&self, part: &str, code: Code) {
        let is_listed = |json: String| {
            let status: Value = serde_json::from_str(&json).unwrap_or_default();
            let mut problems = status["problems"].as_array().into_iter().flatten();
            problems.any(|problem| problem["code"] == code.as_str() && problem["scope"]["outbox"] == part)
        };
        if self.kind.has_file_with_parts() {
            until_command("status names the part", async || is_listed(self.report("status --output json").await.1))
                .await;
            for server in self.relay.iter().chain([&self.console]) {
                until("the API names the part", async || is_listed(server.get("/api/v1/status").await.1)).await;
            }
        }
        let Some(relay) = &self.relay else { return };
        let label = format!("outbox=\"{part}\"");
        until("the other parts are healthy", async || {
            let metrics = relay.get("/metrics").await.1;
            is_healthy(&metrics.split_inclusive('\n').filter(|line| !line.contains(&label)).collect::<String>())
        })
        .await;
    }

    async fn await_code(&self, expected: Option<Code>, ask: impl AsyncFn() -> (bool, String)) -> String {
        let deadline = Instant::now() + guard();
        loop {
            let (is_success, text) = ask().await;
            // The pause of another route outranks some warnings.
            let is_harmless = |code| code == Code::RoutePaused && expected.is_some_and(|expected| expected != code);
            let found = Code::ALL.iter().copied().find(|code| !is_harmless(*code) && names(&text, *code));
            if is_success && found == expected {
                return text;
            }
            assert!(
                Instant::now() < deadline,
                "{}: expected {expected:?}, found {found:?} in:\n{text}",
                self.capture.slot
            );
            pass(seconds(1)).await;
        }
    }
}

/// Whether the metrics show no waiting event, no idle capture slot and no problem.
fn is_healthy(metrics: &str) -> bool {
    let is_zero = |family: &str| {
        let mut samples = metrics.lines().filter(|line| line.starts_with(family)).peekable();
        samples.peek().is_some() && samples.all(|line| line.ends_with(" 0"))
    };
    let problems: String = metrics
        .split_inclusive('\n')
        .filter(|line| line.starts_with("outbox_problems") && !line.ends_with(" 0\n"))
        .collect();
    is_zero("outbox_oldest_pending_age_seconds{")
        // A consumer's relay still runs its own DELETE after the handler has removed the event.
        && is_zero("outbox_events_in_flight{")
        && !metrics.contains("outbox_wal_slot_active{route=\"*\"} 0")
        && Code::ALL.iter().all(|code| !names(&problems, *code))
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

/// Returns the settings of the part that fails. The binary migrates for itself.
async fn create_schemas(kind: Kind, url: String) -> PgConfig {
    let queue = Queue::new(&SchemaName::default(), "orders").unwrap();
    let schema = if kind == Kind::Queue { queue.schema().as_str() } else { SCHEMA };
    let database = PgConfig::new(url).with_schema(SchemaName::new(schema).unwrap());
    let mut conn = database.connect().await.unwrap();
    run(&mut conn, SETUP).await;
    let schemas = match kind {
        Kind::Binary => return database,
        Kind::Queue => vec!["outbox", schema],
        Kind::Service => vec!["outbox", schema, "consumer_mail"],
        _ => vec![schema],
    };
    for schema in schemas {
        let schema = SchemaName::new(schema).unwrap();
        migrate::up(&mut conn, &schema).await.unwrap();
        if matches!(kind, Kind::Consumer | Kind::Service) && schema.as_str().starts_with("consumer_") {
            ConsumerMigrations::new(Inbox::default(), schema).apply(&mut conn).await.unwrap();
        }
    }
    Inbox::default().create(&mut conn).await.unwrap();
    if kind == Kind::Queue {
        queue.set_up(&mut conn).await.unwrap();
    }
    database
}

async fn console(kind: Kind, database: &PgConfig, config: &RelayConfig) -> Server {
    if kind.has_file_with_parts() {
        return Server::Process(Box::new(config.start_console().await));
    }
    let auth = Auth::from_extension();
    let stop = CancellationToken::new();
    let stopped = stop.clone().cancelled_owned();
    if kind == Kind::Many {
        let observer = many(database.clone()).build_observer().unwrap();
        return Server::embedded(AdminRouter::for_outboxes(&observer, auth), stop, observer.run(stopped));
    }
    Server::embedded(AdminRouter::without_relay(database.clone(), auth).unwrap(), stop, stopped)
}

fn many(database: PgConfig) -> PgOutboxesBuilder {
    PgOutboxes::builder().discover(Discovery::schemas(database, [Pattern::new(SCHEMA).unwrap()]))
}
