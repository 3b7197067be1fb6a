//! Setting up and operating a source.

use outbox_fixtures::redis::private_server_with;
use outbox_fixtures::subscription::Subscription;
use outbox_testkit::proxy::FaultProxy;

use super::{call, placed, publish, source, wait_for};
use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn relay_role_receives_from_nats_and_every_interface_says_why_it_cannot() {
    let (direct, db) = (Subscription::provision("nats").await, Database::own().await);
    let proxy = FaultProxy::start(authority(&direct.url)).await.unwrap();
    let subscription = Subscription { url: proxy.url_for(&direct.url), ..direct.clone() };
    let admin = source(&db, &subscription).with("route.0.stdout", "{}");
    db.psql(&call(&admin, &["migrate", "roles"], 0));
    db.psql("CREATE ROLE billing LOGIN IN ROLE consumer_billing_relay; REVOKE INSERT ON inbox.processed_events FROM consumer_billing_relay");
    let config = admin.clone().with("database.url", &format!("postgres://billing@{}/postgres", db.authority()));
    assert!(call(&config, &["check", "--connect"], 1).contains("role lacks INSERT ON inbox.processed_events;"));
    db.psql(&call(&admin, &["migrate", "roles"], 0));
    assert!(call(&config, &["check", "--connect"], 0).contains("source: ok: NATS consumer `example`"));

    let relay = config.start_with(&[]).await;
    publish(&direct, &[placed(1, 7)]).await;
    until("the event is delivered", async || relay.output().contains(r#""order": 7"#)).await;
    until_command("status names the source", async || call(&config, &["status"], 0).contains(": receiving")).await;
    // NATS delivers the message again if the relay stalls before it acknowledges.
    let received = r#"outbox_consumer_received_total{route="billing"} "#;
    assert!(relay.scrape().await.lines().any(|line| line.strip_prefix(received).is_some_and(|count| count != "0")));
    assert_eq!(db.psql("SELECT count(*) FROM inbox.replicas"), "2", "the subscription and the schema are claimed");

    drop(proxy);
    assert!(call(&config, &["check", "--connect"], 1).contains("source: error: NATS consumer"));
    until_command("status says why", async || call(&config, &["status"], 0).contains("intake_failing")).await;
    let (status, ready) = relay.probe("/readyz").await;
    assert!(status == 503 && ready["reason"].as_str().unwrap().contains("intake_failing"), "{ready}");
    let page = relay.http_get("/ui/", "").await.1;
    assert!(page.contains("A source is not receiving") && page.contains("billing, from NATS consumer"), "{page}");
    assert!(page.contains("from NATS consumer <code>example</code>"), "{page}");
    assert!(relay.scrape().await.contains(r#"outbox_consumer_receiving{route="billing"} 0"#));
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_redis_password_is_read_from_the_url_file() {
    let (server, db) = (private_server_with(&[]), Database::shared("source_rotation"));
    let subscription = Subscription { broker: "redis".to_owned(), url: server.url(), name: "orders".to_owned() };
    let mut admin = redis::Client::open(server.url()).unwrap().get_multiplexed_async_connection().await.unwrap();
    let mut run = async |line: &str| {
        let mut command = redis::Cmd::new();
        command.arg(line.split(' ').collect::<Vec<_>>()).exec_async(&mut admin).await.unwrap();
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    let [_, url] = subscription.urls();
    let write = |password| std::fs::write(&file, url.replace("://", &format!("://billing:{password}@"))).unwrap();
    write("first-secret");
    run("ACL SETUSER billing on >first-secret ~* +@all").await;
    let config =
        source(&db, &subscription).with_file("consumer.0.source.0.url", file.path()).with("route.0.stdout", "{}");
    let relay = config.start_with(&[]).await;
    let received = "SELECT count(*) FROM inbox.processed_events";
    publish(&subscription, &[placed(1, 1)]).await;
    wait_for(&db, received, "1").await;

    write("second-secret");
    run("ACL SETUSER billing >second-secret <first-secret").await;
    run("CLIENT KILL USER billing").await;
    publish(&subscription, &[placed(1, 2)]).await;
    wait_for(&db, received, "2").await;
    assert!(!(relay.log_text() + &call(&config, &["check", "--show"], 0)).contains("-secret"));
}

#[test]
fn init_writes_a_valid_file_for_each_source_and_impossible_settings_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let base = RelayConfig::new("postgres://127.0.0.1:1/app");
    let init = |name: &str, arguments: &[&str]| {
        let config = base.clone().with_config_file(&directory.path().join(name));
        call(&config, &[&["init"], arguments].concat(), 0);
        config
    };
    for broker in ["rabbitmq", "nats", "kafka", "redis", "sqs"] {
        let shown = call(&init(broker, &["--source", broker]), &["check", "--show"], 0);
        assert!(shown.contains("route[0].webhook.responses = handler") && !shown.contains("warning"), "{shown}");
    }
    let shown = call(&init("bridge", &["--source", "nats", "--broker", "kafka"]), &["check", "--show"], 0);
    assert!(shown.contains("consumer[0].route[0].kafka.topic"), "{shown}");

    let config = base.clone().with_consumer("nats://127.0.0.1:1?stream=A&consumer=b").with("route.0.stdout", "{}");
    assert!(call(&config, &["run", "--until-idle"], 2).contains("cannot be used with `[[consumer]]`"));
    for (key, value, reason) in [
        ("consumer.0.source.0.url", "sns+arn:aws:sns:us-east-1:1:t", "sns has no subscriber"),
        ("consumer.0.source.0.url", "memory:", "only within a Rust program"),
        ("consumer.0.source.0.url", "nats://localhost?stream=A", "option consumer: is missing"),
        ("consumer.0.schema", "outbox", "must start with `consumer_`"),
        ("consumer.0.name", "Billing", "consumer[0].name"),
        ("consumer.0.source.0.mapping", r#"{"event_id": {"value": "1"}}"#, "event_id: cannot be a constant"),
        ("consumer.0.inbox_retention", "1d", "at least 14 days"),
        ("outboxes.schemas", "tenant_*", "run the consumers in a separate relay"),
        ("capture.slot", "app", "needs a `[[route]]`"),
        ("source.name", "billing", "write `OUTBOX__CONSUMER__0__NAME`"),
    ] {
        let text = call(&config.clone().with(key, value), &["check"], 2);
        assert!(text.contains(reason), "{key}: {text}");
    }
    let unnamed = base.clone().with("consumer.0.source.0.url", "redis://localhost?stream=a&group=b");
    assert!(call(&unnamed, &["check"], 2).contains("consumer[0].name: is missing"));
    assert!(call(&base.clone().with("route.0.discard", "{}"), &["check"], 2).contains("requires `[[consumer]]`"));
    assert!(call(&base, &["init", "--source", "webhook"], 2).contains("cannot be a source"));
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_commands_create_and_purge_the_table() {
    let db = Database::shared("inbox_commands");
    let config = RelayConfig::new(&db.url());
    db.psql(&call(&config, &["inbox", "sql"], 0));
    db.psql("INSERT INTO inbox.processed_events SELECT 'billing', gen_random_uuid(), now() - days * interval '1 day' FROM unnest('{1,31}'::int[]) AS days");
    call(&config, &["inbox", "purge", "--keep", "1d"], 2);
    assert_eq!(call(&config, &["inbox", "purge"], 0), "event IDs deleted: 1\n");
}
