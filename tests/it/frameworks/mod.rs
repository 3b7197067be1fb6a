//! Other frameworks' consumers handle a plain `INSERT` through the manual's routes, whichever side starts first.
//!
//! Each program in `consumers` takes the broker's address and a name that replaces the manual's `events`. It prints
//! `ready` once, and `handled ORDER_ID EVENT_ID` for each event.

mod node_orms;
mod orm_recipes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outbox_fixtures::{kafka, nats, rabbitmq, sqs};
use outbox_testkit::services::nats::Version;
use outbox_testkit::services::{frameworks, require};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::fixtures::commands::call;
use crate::fixtures::database::Database;
use crate::fixtures::deadline::guarded;
use crate::fixtures::pages::{below, page};
use crate::fixtures::relay::RelayConfig;

const GUIDE: &str = "../examples/recipes.md";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum First {
    Provision,
    Framework,
}

/// A running consumer; killed when dropped.
struct Consumer {
    _process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Consumer {
    async fn start(command: Command, address: &str, name: &str) -> Self {
        let mut command = tokio::process::Command::from(command);
        command.args([address, name]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut consumer = Self { _process: process, lines };
        consumer.next_line("ready").await;
        consumer
    }

    /// Returns the next line that starts with `prefix`. The other lines are the framework's log.
    async fn next_line(&mut self, prefix: &str) -> String {
        guarded(&format!("the consumer prints `{prefix}`"), async {
            loop {
                let line = self.lines.next_line().await.unwrap().expect("the consumer is running");
                println!("{line}");
                if line.starts_with(prefix) {
                    return line;
                }
            }
        })
        .await
    }
}

fn provision(config: &RelayConfig) {
    let (code, text) = call(config, "provision --apply");
    assert!(code == 0 && !text.contains("unsafe"), "{text}");
}

async fn assert_handled(route: &str, address: &str, command: impl Fn() -> Command) {
    for first in [First::Provision, First::Framework] {
        Box::pin(assert_handled_after(first, route, address, block_in_place(&command))).await;
    }
}

async fn assert_handled_after(first: First, route: &str, address: &str, command: Command) {
    println!("first: {first:?}");
    let db = Database::shared("frameworks");
    let name = format!("f{}", Uuid::now_v7().simple());
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("outbox.toml");
    fs::write(&file, route.replace("events", &name)).unwrap();
    let config = RelayConfig::new(&db.url()).with_config_file(&file);

    if first == First::Provision {
        provision(&config);
    }
    let mut consumer = Consumer::start(command, address, &name).await;
    // If this is the second run, it shows that the framework has kept the settings safe.
    provision(&config);

    db.psql(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', '7', 'order.placed', json_build_object('orderId', n) FROM generate_series(1, 3) AS n",
    );
    let expected =
        db.psql("SELECT concat_ws(' ', 'handled', payload ->> 'orderId', event_id) FROM outbox.events ORDER BY id");
    assert_eq!(expected.lines().count(), 3);
    let _relay = config.start_with(&[]).await;
    for line in expected.lines() {
        assert_eq!(consumer.next_line("handled").await, line);
    }
}

/// Runs the route that is the last of `BLOCKS` TOML blocks below `heading`.
async fn assert_handled_on_rabbitmq<const BLOCKS: usize>(heading: &str, command: impl Fn() -> Command) {
    let guide = page(GUIDE);
    let route = below::<BLOCKS>(&guide, heading, "toml")[BLOCKS - 1];
    let url = rabbitmq::shared_url();
    assert_handled(&readdressed(route, "amqp://localhost", &url), &url, command).await;
}

/// Replaces the manual's address. Panics if it has changed, because the test would then connect to it.
fn readdressed(route: &str, old: &str, new: &str) -> String {
    assert!(route.contains(old), "{route}");
    route.replace(old, new)
}

fn source(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("it/frameworks/consumers").join(file)
}

fn script(mut interpreter: Command, file: &str) -> Command {
    interpreter.arg(source(file));
    interpreter
}

fn spring(class: &str, classes: &Path) -> Command {
    let file = source(&format!("{class}.java"));
    let mut java = require("spring", frameworks::compile_with_spring(&file, classes, &|_| {}));
    // Spring Cloud AWS is on the class path of both programs.
    java.arg(format!("shop.{class}")).envs([
        ("AWS_ACCESS_KEY_ID", sqs::KEY),
        ("AWS_SECRET_ACCESS_KEY", sqs::SECRET),
        ("AWS_REGION", sqs::REGION),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ]);
    java
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads NestJS"]
async fn nestjs_handles_events_on_rabbitmq() {
    let command = || script(require("nestjs", frameworks::nestjs(&|_| {})), "nestjs.cjs");
    assert_handled_on_rabbitmq::<2>("### NestJS", command).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Celery"]
async fn celery_handles_events_on_rabbitmq() {
    let command = || script(require("celery", frameworks::celery(&|_| {})), "celery_worker.py");
    assert_handled_on_rabbitmq::<1>("### Celery", command).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads and builds Watermill"]
async fn watermill_handles_events_on_rabbitmq() {
    assert_handled_on_rabbitmq::<2>("### Watermill", || require("watermill", frameworks::watermill(&|_| {}))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads FastStream"]
async fn faststream_handles_events_on_nats() {
    let guide = page(GUIDE);
    let [_mapping, route] = below(&guide, "### FastStream", "toml");
    // Each stream reserves 1 GiB, which the shared server does not have.
    let server = nats::private_server_with(Version::New, "jetstream { store_dir: store, max_file: 4GB }\n");
    let url = server.url();
    let command = || script(require("faststream", frameworks::faststream(&|_| {})), "faststream_app.py");
    assert_handled(&readdressed(route, "nats://localhost:4222", &url), &url, command).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Spring"]
async fn spring_handles_events_on_kafka() {
    let guide = page(GUIDE);
    let [_mapping, route, _sqs] = below(&guide, "### Spring", "toml");
    let address = kafka::shared_address();
    let route = readdressed(route, "localhost:9092", &address);
    let classes = tempfile::tempdir().unwrap();
    assert_handled(&route, &address, || spring("SpringKafka", classes.path())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Spring"]
async fn spring_handles_events_on_sqs_emulator() {
    let guide = page(GUIDE);
    let [_mapping, _kafka, route] = below(&guide, "### Spring", "toml");
    let endpoint = sqs::shared_url();
    // The emulator accepts only URLs of its own form, which a sibling queue shows.
    let sibling = sqs::unique_name(sqs::Kind::Fifo);
    let sibling_url = Box::pin(sqs::create_queue(&sqs::client(&endpoint), &sibling, &[])).await;
    let url = format!(
        "{}?endpoint_url={endpoint}&region={}&access_key_id={}&secret_access_key={}",
        sibling_url.replace(&sibling, "events.fifo"),
        sqs::REGION,
        sqs::KEY,
        sqs::SECRET,
    );
    let route = readdressed(route, "https://sqs.eu-west-1.amazonaws.com/123456789012/events.fifo", &url);
    let classes = tempfile::tempdir().unwrap();
    assert_handled(&route, &endpoint, || spring("SpringSqs", classes.path())).await;
}
