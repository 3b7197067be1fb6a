//! `inbox verify`.

use std::collections::BTreeSet;

use outbox_fixtures::rabbitmq::Topology;
use outbox_fixtures::sqs;
use outbox_fixtures::subscription::Subscription;
use serde_json::Value;

use super::service::{Service, place, recipe, run, until_history};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::polling::until_command;

const VERIFY: &str = "inbox verify --outbox billing --since 2h --grace 0s";

/// Expects exactly these of all `events` to be missing, and the printed command to bring them to `billing` alone.
async fn repair(service: &Service, verify: &str, lost: &[String], events: usize) {
    let config = &service.config;
    until_command("events are missing", async || call(config, verify).1.contains("missing events: ")).await;
    let output = config.call(&verify.split(' ').chain(["--output", "json"]).collect::<Vec<_>>());
    assert_eq!(output.status.code(), Some(1));
    let report = &serde_json::from_slice::<Value>(&output.stdout).unwrap()["items"][0];
    let listed = report["events"].as_array().unwrap().iter().map(|event| event["event_id"].as_str().unwrap());
    assert_eq!(listed.collect::<BTreeSet<_>>(), lost.iter().map(String::as_str).collect());

    expect(run(config, report["command"].as_str().unwrap()), 0, &[&format!("{} will be sent", lost.len())]);
    until_command("nothing is missing", async || call(config, verify).0 == 0).await;
    service.until_handled(events).await;
    // This follows the copies through the other consumer's queue.
    place(&service.db, 0);
    service.until_handled(events + 1).await;
    assert_eq!(service.mail.received().len(), events + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_the_events_of_a_removed_rabbitmq_binding_and_of_a_restore() {
    let subscription = Subscription::provision("rabbitmq").await;
    let [publisher, subscriber] = subscription.urls();
    let service = Service::new([publisher + "&on_unroutable=drop", subscriber]).await;
    let db = &service.db;
    let _relay = service.config.start_with(&[]).await;
    place(db, 0);
    service.until_handled(1).await;
    let is_receiving = async || call(&service.config, "status --outbox billing").1.contains(": receiving");
    until_command("the consumer has reported its source", is_receiving).await;
    for order in 1..10 {
        place(db, order);
        if order % 3 == 0 {
            expect(run(&service.config, &recipe("## Finding missing events", "sh")), 0, &["0 missing"]);
        }
    }
    service.until_handled(10).await;

    let name = subscription.name.as_str();
    let topology = Topology::connect(&subscription.url, name, name).await;
    topology.channel.queue_unbind(name.into(), name.into(), "#".into(), Default::default()).await.unwrap();
    let lost = [place(db, 10), place(db, 11)];
    until_history(db, "outbox", 12).await;
    topology.bind("#").await;
    repair(&service, VERIFY, &lost, 12).await;

    db.psql("CREATE TABLE ids AS TABLE inbox.processed_events; CREATE TABLE kept AS TABLE consumer_billing.history");
    let lost = [place(db, 12)];
    service.until_handled(14).await;
    db.psql(
        "DELETE FROM inbox.processed_events WHERE consumer ~ 'billing' AND event_id NOT IN (SELECT event_id FROM ids);
         DELETE FROM consumer_billing.history WHERE id NOT IN (SELECT id FROM kept)",
    );
    repair(&service, VERIFY, &lost, 14).await;
}

/// A FIFO queue would drop the replay for five minutes.
#[tokio::test(flavor = "multi_thread")]
async fn names_the_events_of_a_purged_sqs_queue_beside_rabbitmq() {
    let endpoint = sqs::shared_url();
    let client = sqs::client(&endpoint);
    let queue = Box::pin(sqs::create_queue(&client, &sqs::unique_name(sqs::Kind::Standard), &[])).await;
    let url =
        format!("sqs+{queue}?endpoint_url={endpoint}&region={}&access_key_id=a&secret_access_key=demo", sqs::REGION);
    let service = Service::new([url.clone(), url]).await;
    let producer = service.producer.start_with(&[]).await;
    let lost = [place(&service.db, 1), place(&service.db, 2)];
    until_history(&service.db, "outbox", 2).await;
    expect(call(&service.config, VERIFY), 1, &["0 missing", "2 unknown", "the consumer is not running"]);
    expect(call(&service.config, &VERIFY.replace("0s", "1h")), 1, &["2 on their way", "is not running"]);
    Box::pin(client.purge_queue().queue_url(queue).send()).await.unwrap();
    assert_eq!(producer.stop().await, Some(0));
    let _relay = service.config.start_with(&[]).await;
    let is_apart = async || call(&service.config, VERIFY).1.contains("never received  order  order.placed  2 events");
    until_command("nothing shows that the consumer wants the type", is_apart).await;
    repair(&service, &format!("{VERIFY} --event-type order.placed"), &lost, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn never_passes_for_what_it_cannot_compare_on_rabbitmq() {
    let service = Service::on_rabbitmq().await;
    let Service { db, config, .. } = &service;
    expect(call(&config.clone().with("history.keep", "off"), VERIFY), 1, &["set `history.keep`"]);
    let relay = config.start_with(&[]).await;
    let [first, second, _] = [1, 2, 3].map(|order| place(db, order));
    service.until_handled(3).await;
    expect(call(config, &format!("{VERIFY} --event-type typo")), 1, &["no event could be compared"]);

    db.psql(&format!("DELETE FROM inbox.processed_events WHERE event_id = '{second}'"));
    let hooked = config.clone().with("route.0.match.event_type", "other").with("route.1.name", "hook");
    let hooked = hooked.with("route.1.url", "http://127.0.0.1:1#signing=none");
    expect(call(&hooked, VERIFY), 0, &["2 arrived", "1 skipped"]);
    let mapped = config.clone().with("consumer.0.source.0.mapping", r#"{"always": true, "unordered": true}"#);
    until_command("it names the mapping", async || call(&mapped, VERIFY).1.contains("a mapping with `always`")).await;

    assert_eq!(relay.stop().await, Some(0));
    expect(call(config, &format!("replay --event-id {second}")), 0, &[]);
    expect(call(config, VERIFY), 1, &["1 replayed events have not arrived"]);
    let rejecting = service
        .producer
        .clone()
        .with("relay.on_dead", "continue")
        .with("route.0.headers", r#"{"to": "{header:absent}"}"#);
    let relay = rejecting.start_with(&[]).await;
    until_command("it is a dead letter", async || call(config, "dead-letters list").1.contains(&second)).await;
    assert_eq!(relay.stop().await, Some(0));
    expect(call(config, VERIFY), 1, &["1 replayed events have not arrived"]);
    db.psql(&format!("DELETE FROM outbox.history WHERE event_id = '{first}'"));
    let long = VERIFY.replace("2h", "30d");
    expect(call(config, &long), 1, &["the history is complete only from"]);
    db.psql("UPDATE outbox.history SET published_at = now() - interval '20 days'; TRUNCATE inbox.processed_events");
    expect(call(config, &long), 1, &["0 missing", "the inbox may have forgotten 1 events"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn offers_no_replay_of_events_handled_under_an_earlier_name_on_rabbitmq() {
    let service = Service::on_rabbitmq().await;
    let relay = service.config.start_with(&[]).await;
    place(&service.db, 1);
    service.until_handled(1).await;
    assert_eq!(relay.stop().await, Some(0));

    let renamed = service.config.clone().with("consumer.0.name", "invoices");
    service.migrate(&renamed);
    let _relay = renamed.start_with(&[]).await;
    let verify = || call(&renamed, &VERIFY.replace("billing", "invoices"));
    let cause = "the stopped consumer in schema consumer_billing";
    until_command("it names the earlier consumer", async || verify().1.contains(cause)).await;
    assert!(!verify().1.contains("outbox-relay replay"));
    expect(verify(), 1, &["0 missing", "1 unknown"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_no_type_again_that_a_filtered_rabbitmq_subscription_leaves_out() {
    let subscription = Subscription::provision("rabbitmq").await;
    let name = subscription.name.as_str();
    let [publisher, subscriber] = subscription.urls();
    let service = Service::new([publisher + "&on_unroutable=drop&topic={event_type:tokens}", subscriber]).await;
    let Service { db, config, .. } = &service;
    let topology = Topology::connect(&subscription.url, name, name).await;
    let unbind = async |key: &str| {
        topology.channel.queue_unbind(name.into(), name.into(), key.into(), Default::default()).await.unwrap();
    };
    let write = |aggregate_type: &str, event_type: &str, count: usize| {
        db.psql(&format!(
            "SELECT outbox.enqueue('{aggregate_type}', n::text, '{event_type}', '1') FROM generate_series(1, {count}) AS n"
        ))
    };
    unbind("#").await;
    topology.bind("order.#").await;
    let _relay = config.start_with(&[]).await;

    // Both wanted types have arrived before the period, and none arrives in it.
    write("order", "order.placed", 1);
    write("order", "order.paid", 1);
    until_history(db, "consumer_billing", 2).await;
    until_history(db, "outbox", 2).await;
    db.psql("UPDATE outbox.history SET published_at = published_at - interval '3 hours'");
    unbind("order.#").await;
    write("order", "order.placed", 60);
    write("user", "user.joined", 5);
    write("order", "order.paid", 60);
    until_history(db, "outbox", 127).await;
    until_history(db, "consumer_mail", 127).await;
    topology.bind("order.#").await;

    until_command("events are missing", async || call(config, VERIFY).1.contains("missing events: ")).await;
    let (code, text) = call(config, VERIFY);
    let command = text.lines().find(|line| line.starts_with("  outbox-relay replay")).unwrap().to_owned();
    let parts = [
        "120 missing, 5 unknown",
        "never received  user  user.joined  5 events",
        "go to partner (webhook), first (rabbitmq)",
    ];
    expect((code, text), 1, &parts);
    expect(run(config, &command), 0, &["go to partner (webhook), first (rabbitmq)", "120 will be sent again"]);
    until_history(db, "consumer_billing", 122).await;

    // This follows the copies through the other consumer's queue.
    place(db, 0);
    until_history(db, "consumer_mail", 128).await;
    assert_eq!(service.mail.received().len(), 128);
    until_history(db, "outbox", 128).await;
    until_history(db, "consumer_billing", 123).await;
    expect(call(config, VERIFY), 1, &["0 missing, 5 unknown"]);
    expect(call(config, &format!("{VERIFY} --event-type order.*")), 0, &["121 published, 121 arrived"]);
    expect(call(config, &format!("{VERIFY} --event-type order.paid --event-type user.joined")), 1, &["5 missing"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn says_what_the_producer_holds_and_what_came_from_elsewhere_on_rabbitmq() {
    let service = Service::on_rabbitmq().await;
    let Service { db, config, .. } = &service;
    let _relay = config.start_with(&[]).await;
    place(db, 1);
    service.until_handled(1).await;
    let (_, complete) = call(config, VERIFY);
    assert!(complete.contains("1 arrived") && !complete.contains("note"), "{complete}");

    expect(call(config, "routes pause default --reason test"), 0, &[]);
    place(db, 2);
    db.psql(
        "INSERT INTO outbox.dead_letters
                (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, reason_kind, reason)
         SELECT n, gen_random_uuid(), 'order', '3', 'order.placed', '3', now(), 1, 'failed', ''
           FROM generate_series(100, 101) AS n;
         INSERT INTO inbox.processed_events (consumer, event_id) VALUES ('source:consumer_billing', gen_random_uuid())",
    );

    let held = "the producer still holds 3 events that it has not sent (1 pending, 2 dead)";
    expect(call(config, VERIFY), 0, &["1 published, 1 arrived", held, "the inbox has 1 more events"]);
    expect(call(config, "replay --all --new-id --dry-run"), 0, &["warning: with new ids, every consumer"]);
}
