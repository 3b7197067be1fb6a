//! `provision --apply` on what an earlier run has left.

use std::process::Stdio;
use std::time::SystemTime;

use outbox_core::{Envelope, NewEvent, Payload};
use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::{kafka, rabbitmq};
use outbox_relay::url;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::relay::RelayConfig;

fn unique() -> String {
    format!("p{}", Uuid::now_v7().simple())
}

fn consumer(db: &Database, source: &str) -> RelayConfig {
    let config = RelayConfig::new(&db.url()).with("consumer.0.name", "billing");
    config.with("consumer.0.source.0.url", source).with("consumer.0.route.0.stdout", "{}")
}

#[track_caller]
fn apply(config: &RelayConfig) -> String {
    let output = config.call(&["provision", "--apply"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn is_accepted(publisher: &str) -> bool {
    let event = NewEvent::new("order", "1", "placed", Payload::raw_json("1"));
    let event = Envelope::new(1, Uuid::now_v7().into(), event).with_created_at(SystemTime::now());
    url::publisher(publisher).unwrap().publish(&[event]).await.into_outcomes(1)[0].is_ok()
}

async fn assert_arrives(publisher: &str, source: &str) {
    until("the broker accepts an event", async || is_accepted(publisher).await).await;
    let mut subscriber = url::subscriber(source).unwrap();
    let arrives = async || subscriber.receive(1).await.is_ok_and(|batch| !batch.is_empty());
    until("the event arrives", arrives).await;
}

/// Forwards a connection, and asks for permission before each response.
async fn forward(mut client: TcpStream, server: String, gate: mpsc::Sender<()>) -> Option<()> {
    let mut server = TcpStream::connect(server).await.ok()?;
    let (mut request, mut response) = (vec![0; 65_536], vec![0; 65_536]);
    loop {
        tokio::select! {
            read = client.read(&mut request) => {
                server.write_all(&request[..read.ok().filter(|size| *size > 0)?]).await.ok()?;
            }
            read = server.read(&mut response) => {
                let size = read.ok().filter(|size| *size > 0)?;
                gate.send(()).await.ok()?;
                client.write_all(&response[..size]).await.ok()?;
            }
        }
    }
}

/// Kills `provision --apply` after this many of the broker's responses. Returns `false` if it ends first.
async fn interrupt(db: &Database, source: &str, server: &str, responses: usize) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = consumer(db, &source.replace(server, &listener.local_addr().unwrap().to_string()));
    let directory = tempfile::tempdir().unwrap();
    let mut command = tokio::process::Command::from(config.command(&["provision", "--apply"], directory.path()));
    let mut child = command.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    // Nothing empties the channel, so it holds back every later response.
    let (gate, _passed) = mpsc::channel(responses);
    let mut connections = JoinSet::new();
    while gate.capacity() > 0 {
        tokio::select! {
            client = listener.accept() => drop(connections.spawn(forward(client.unwrap().0, server.to_owned(), gate.clone()))),
            status = child.wait() => {
                assert!(status.unwrap().success());
                return false;
            }
            () = pass(seconds(1) / 20) => {}
        }
    }
    child.kill().await.unwrap();
    true
}

/// Returns the number of interruptions. `options` complete the source's URL.
async fn events_arrive_after_each_interruption(broker: &str, options: &str) -> usize {
    let (sibling, db) = (Subscription::provision(broker).await, Database::shared("provision_again"));
    let server = sibling.url.rsplit("//").next().unwrap().rsplit('@').next().unwrap().split('/').next().unwrap();
    let mut interruptions = 0;
    loop {
        let name = format!("r{interruptions}{}", sibling.name);
        let [publisher, source] = Subscription { name: name.clone(), ..sibling.clone() }.urls();
        let source = source + &options.replace("NAME", &name);
        let was_interrupted = interrupt(&db, &source, server, interruptions + 1).await;
        apply(&consumer(&db, &source));
        assert_arrives(&publisher, &source).await;
        if !was_interrupted {
            return interruptions;
        }
        interruptions += 1;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn interrupted_run_is_completed_on_rabbitmq() {
    assert!(events_arrive_after_each_interruption("rabbitmq", "&exchange=NAME").await > 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_run_is_completed_on_nats_and_redis() {
    assert!(events_arrive_after_each_interruption("nats", "&stream_subjects=NAME.>").await > 1);
    assert!(events_arrive_after_each_interruption("redis", "").await > 1);
}

/// The emulator would put a proxy's address into the queue's URL. Creating the queue is the only step.
#[tokio::test(flavor = "multi_thread")]
async fn run_that_created_its_queue_is_completed_on_the_sqs_emulator() {
    let (sibling, db) = (Subscription::provision("sqs").await, Database::shared("provision_again"));
    let renamed = |url: String| url.replace(&sibling.name, &format!("x{}", sibling.name));
    let [publisher, source] = sibling.urls().map(|url| renamed(url) + "&access_key_id=demo&secret_access_key=demo");
    for state in ["created", "exists"] {
        assert!(apply(&consumer(&db, &source)).contains(state));
    }
    assert_arrives(&publisher, &source).await;
}

/// A Kafka client leaves a proxy for the advertised address. Its only steps are the topics.
#[tokio::test(flavor = "multi_thread")]
async fn run_that_created_one_of_two_topics_is_completed_on_kafka() {
    let (name, db) = (unique(), Database::shared("provision_again"));
    let server = format!("kafka://{}", kafka::shared_address());
    let source = format!("{server}?group={name}&topic={name}.a");
    apply(&consumer(&db, &source));
    let source = format!("{source},{name}.b");
    apply(&consumer(&db, &source));
    assert_arrives(&format!("{server}?topic={name}.b"), &source).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_queue_keeps_its_bindings_only_while_something_shows_them() {
    let (server, name, db) = (rabbitmq::shared_url(), unique(), Database::shared("provision_again"));
    let publisher = format!("{server}?exchange={name}");
    let alone = consumer(&db, &format!("{publisher}&queue={name}"));
    let routed = alone.clone().with_rabbitmq(&server, &name).with("route.0.rabbitmq.bindings", &format!("{name}=no.*"));
    assert!(apply(&routed).contains("because a route binds it"));

    assert!(alone.call(&["migrate", "up"]).status.success());
    db.psql("INSERT INTO inbox.processed_events VALUES ('source:consumer_billing', gen_random_uuid())");
    assert!(apply(&alone).contains("because its consumer has received messages"));
    assert!(!is_accepted(&publisher).await);

    db.psql("UPDATE inbox.processed_events SET consumer = 'another'");
    assert!(apply(&alone).contains("key `#`, added if it was missing"));
    assert!(is_accepted(&publisher).await);
}
