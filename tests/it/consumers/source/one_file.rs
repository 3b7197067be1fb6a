//! A whole service in one file and one process: `[[route]]` beside `[[consumer]]`.

use std::collections::HashSet;
use std::fs;
use std::time::Duration;

use outbox_fixtures::nats::private_server_with;
use outbox_fixtures::subscription::Subscription;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::nats::Version;
use outbox_testkit::services::postgres::Options;

use super::{call, placed, publish, source, wait_for};
use crate::fixtures::commands::has_phrase;
use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, Restartable as _, WebhookEndpoint};
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;
use crate::fixtures::{load, pages};

const INSERT: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', '7', 'order.placed', '4711')";

const CONNECTIONS: &str = "SELECT count(*) FROM pg_stat_activity
                            WHERE datname = current_database() AND application_name LIKE 'outbox-relay%'";

async fn endpoint() -> WebhookEndpoint {
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    endpoint
}

/// Waits until the endpoint has received this many distinct events.
async fn receives(endpoint: &mut WebhookEndpoint, events: usize) {
    let what = format!("{events} events arrive");
    until(&what, async || HashSet::<_>::from_iter(endpoint.arrived().await).len() >= events).await;
}

fn publisher(db: &Database, stream: &Subscription) -> RelayConfig {
    let topic = format!("{}.{{event_type:tokens}}", stream.name);
    RelayConfig::new(&db.url()).with("route.0.nats.url", &stream.url).with("route.0.nats.topic", &topic)
}

fn with_consumer(config: RelayConfig, subscription: &Subscription) -> RelayConfig {
    let [_, url] = subscription.urls();
    config.with("consumer.0.name", "billing").with("consumer.0.source.0.url", &url)
}

fn with_webhook(config: RelayConfig, table: &str, endpoint: &WebhookEndpoint) -> RelayConfig {
    config.with(&format!("{table}.webhook.url"), &endpoint.url()).with(&format!("{table}.webhook.signing"), "none")
}

#[tokio::test(flavor = "multi_thread")]
async fn file_from_init_takes_an_insert_to_a_handler_through_empty_nats() {
    let server = private_server_with(Version::New, "");
    let db = Database::unmigrated("one_file_init");
    let mut handler = endpoint().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("outbox.toml");
    let config = RelayConfig::new(&db.url()).with_config_file(&file);
    call(&config, &["init", "--source", "nats", "--publish"], 0);
    let text = fs::read_to_string(&file).unwrap().replace("nats://localhost:4222", &server.url());
    fs::write(&file, text.replace("http://localhost:8080/events", &handler.url())).unwrap();

    call(&config, &["migrate", "up"], 0);
    call(&config, &["provision", "--apply"], 0);
    call(&config, &["check", "--connect"], 0);
    let relay = config.start_with(&[]).await;
    db.psql(INSERT);
    receives(&mut handler, 1).await;
    assert_eq!(handler.received()[0].body, "4711");
    for list in ["events", "audit", "routes"] {
        let text = call(&config, &[list, "list"], 0);
        assert!(text.contains("note: this list leaves out consumer `"), "{list}: {text}");
    }
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn two_variables_move_a_file_between_rabbitmq_nats_and_sqs() {
    let page = pages::page("reference/broker-urls.md");
    let (_, text) = pages::blocks(&page).next().unwrap();
    let mut handler = endpoint().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text.replace("http://localhost:8080/events", &handler.url())).unwrap();
    let db = Database::unmigrated("one_file_urls");
    for (earlier, broker) in ["rabbitmq", "nats", "sqs"].into_iter().enumerate() {
        let login = if broker == "sqs" { "&access_key_id=demo&secret_access_key=demo" } else { "" };
        let [route, source] = Subscription::provision(broker).await.urls().map(|url| url + login);
        let config = RelayConfig::new(&db.url()).with_config_file(file.path());
        let config = config.with("route.0.url", &route).with("consumer.0.source.0.url", &source);
        call(&config, &["migrate", "up"], 0);
        let relay = config.start_with(&[]).await;
        db.psql(INSERT);
        receives(&mut handler, earlier + 1).await;
        assert_eq!(relay.stop().await, Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_destination_wraps_once_and_a_binary_payload_is_a_dead_letter() {
    let db = Database::shared("one_file_wrapper");
    let mut queued = endpoint().await;
    let mut plain = endpoint().await;
    let config = RelayConfig::new(&db.url())
        .with("relay.on_dead", "continue")
        .with("route.0.body", r#"["{event_type}", "{payload}"]"#)
        .with("route.0.destination.0.name", "wrapped")
        .with("route.0.destination.0.queue", "true")
        .with("route.0.destination.0.url", &format!("{}#signing=none", queued.url()))
        .with("route.0.destination.1.name", "plain")
        .with("route.0.destination.1.body", "{payload}");
    let config = with_webhook(config, "route.0.destination.1", &plain);
    call(&config, &["migrate", "up"], 0);
    let _relay = config.start_with(&[]).await;
    db.psql(&INSERT.replace("payload", "payload_bytes"));
    db.psql(INSERT);
    receives(&mut plain, 2).await;
    receives(&mut queued, 1).await;
    assert_eq!(plain.received()[1].body, "4711");
    assert_eq!(queued.received()[0].body, r#"["order.placed",4711]"#);
    let dead = call(&config, &["dead-letters", "list", "--outbox", "wrapped", "--output", "json"], 0);
    assert!(dead.contains("`body.1` needs a JSON payload"), "{dead}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_source_that_is_down_is_named_and_delays_no_other_part() {
    let db = Database::shared("one_file_outage");
    let orders = Subscription::provision("nats").await;
    let payments = Subscription::provision("nats").await;
    let proxy = FaultProxy::start(authority(&payments.url)).await.unwrap();
    proxy.apply(Mode::Refuse).await;
    let [_, proxied] = Subscription { url: proxy.url_for(&payments.url), ..payments.clone() }.urls();
    let mut handler = endpoint().await;
    let config = with_consumer(publisher(&db, &orders), &orders).with("consumer.0.source.1.url", &proxied);
    let config = with_webhook(config, "consumer.0.route.0", &handler);
    call(&config, &["migrate", "up"], 0);
    let relay = config.start_with(&[]).await;

    // The inserted event passes through every other part: the outbox, the first source and the handler.
    let in_both = placed(1, 1);
    publish(&orders, std::slice::from_ref(&in_both)).await;
    publish(&payments, &[in_both.clone(), placed(1, 2)]).await;
    db.psql(INSERT);
    receives(&mut handler, 2).await;

    let has_line = |text: &str, part: &str, source: &Subscription| {
        text.lines().any(|line| line.contains(part) && line.contains(&source.name))
    };
    let checked = call(&config, &["check", "--connect"], 1);
    assert!(has_line(&checked, "error: ", &payments) && has_line(&checked, "ok: ", &orders), "{checked}");
    until_command("status names the source", async || {
        let status = call(&config, &["status"], 0);
        status.starts_with("failing: ")
            && has_line(&status, "intake_failing", &payments)
            && has_line(&status, ": receiving", &orders)
    })
    .await;
    assert_eq!(relay.probe("/readyz").await.0, 503);

    wait_for(&db, "SELECT count(*) FROM consumer_billing.events", "0").await;
    let before = handler.request_count();
    proxy.apply(Mode::Pass).await;
    receives(&mut handler, 3).await;
    assert!(!handler.arrived().await[before..].contains(&in_both.event_id), "the second copy is dropped");
    until_command("status recovers", async || call(&config, &["status"], 0).starts_with("healthy: no problems\n"))
        .await;
    until("at most 7 connections stay open", async || (1..=7).contains(&db.number(CONNECTIONS).await)).await;
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_source_becomes_a_consumer_in_a_rolling_deploy() {
    let db = Database::shared("one_file_deploy");
    let orders = Subscription::provision("nats").await;
    let mut handler = endpoint().await;
    load::prepare(&db).await;
    let old = with_webhook(source(&db, &orders), "route.0", &handler).with_short_lease().start_with(&[]).await;
    let _publisher = publisher(&db, &orders).start_with(&[]).await;
    let writer = load::trickle(&db.url(), Duration::from_millis(150), 30);
    receives(&mut handler, 10).await;

    let config = with_webhook(with_consumer(RelayConfig::new(&db.url()), &orders), "consumer.0.route.0", &handler);
    let new = config.with_short_lease().start_with(&[]).await;
    wait_for(&db, "SELECT count(DISTINCT route), count(DISTINCT owner) FROM consumer_billing.buckets", "1|2").await;
    new.wait_published(&db.psql("SELECT DISTINCT route FROM consumer_billing.buckets")).await;
    assert_eq!(old.stop().await, Some(0));
    writer.stop().await;
    load::fill(&db, 20, 5).await;

    receives(&mut handler, usize::try_from(db.number("SELECT count(*) FROM ledger").await).unwrap()).await;
    let verdict = load::history(&db).await.judge(handler.arrived().await);
    assert!(verdict.holds(), "{verdict}");
    assert_eq!(db.psql("SELECT DISTINCT consumer FROM inbox.processed_events"), "source:consumer_billing");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn captured_rows_reach_a_nats_consumer_whose_queue_keeps_its_own_dead_letters() {
    let db = Database::own_with(Options::default().with_setting("wal_level", "logical")).await;
    db.psql("CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb)");
    let orders = Subscription::provision("nats").await;
    let mut handler = endpoint().await;
    let mut partner = endpoint().await;
    let config = with_consumer(publisher(&db, &orders), &orders)
        .with("relay.probe_max", "250ms")
        .with("relay.on_dead", "continue")
        .with("capture.slot", "app")
        .with("capture.table", r#"[{"name": "public.outboxevent"}]"#)
        .with("consumer.0.route.0.destination.0.name", "handler")
        .with("consumer.0.route.0.destination.1.name", "partner")
        .with("consumer.0.route.0.destination.1.queue", "true")
        .with("consumer.0.route.0.destination.1.webhook.max_message_bytes", "4KiB");
    let config = with_webhook(config, "consumer.0.route.0.destination.0", &handler);
    let config = with_webhook(config, "consumer.0.route.0.destination.1", &partner);
    call(&config, &["migrate", "up"], 0);
    db.psql(&String::from_utf8(config.call(&["migrate", "roles"]).stdout).unwrap());
    for table in ["consumer_billing.events", "consumer_billing_queue_partner.events", "inbox.processed_events"] {
        let may_delete = format!("SELECT has_table_privilege('outbox_relay', '{table}', 'DELETE')");
        assert_eq!(db.psql(&may_delete), "t", "{table}");
    }
    db.psql(&String::from_utf8(config.call(&["wal", "sql"]).stdout).unwrap());
    call(&config, &["wal", "init"], 0);

    partner.kill_server().await;
    let relay = config.start_with(&[]).await;
    db.psql(
        "INSERT INTO outboxevent SELECT gen_random_uuid(), 'order', size, 'order.placed', to_jsonb(repeat('x', size))
           FROM unnest('{1,9000}'::int[]) AS size",
    );
    receives(&mut handler, 2).await;
    partner.restart_server().await;
    receives(&mut partner, 1).await;
    wait_for(&db, "SELECT aggregate_id FROM consumer_billing_queue_partner.dead_letters GROUP BY 1", "9000").await;
    assert_eq!(relay.stop().await, Some(0));

    let listed = call(&config, &["dead-letters", "list", "--all-outboxes"], 0);
    assert!(listed.lines().any(|line| line.starts_with("partner") && line.contains("order 9000")), "{listed}");
    let id = db.psql("SELECT id FROM outboxevent WHERE aggregateid = '9000'");
    let shown = call(&config, &["events", "show", &id], 1);
    assert!(shown.contains("the event is dead in the queue of `partner`"), "{shown}");
    assert!(call(&config, &["routes", "resume", "default"], 0).contains("consumer `billing` also has a route"));
    let redriven = call(&config, &["dead-letters", "redrive", "--all"], 0);
    assert!(has_phrase(&redriven, "0 will be sent again") && redriven.contains("partner"), "{redriven}");
}
