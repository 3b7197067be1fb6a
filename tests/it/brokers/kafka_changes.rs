//! A relay keeps its guarantees while Kafka's partitions and quotas and the database password change.

use std::collections::{BTreeSet, HashSet};
use std::fs;

use outbox_core::EventId;
use outbox_fixtures::tier::workload;
use outbox_testkit::services::postgres::Mode;
use tokio::task::block_in_place;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::destination::{Destination as _, KafkaTopic};
use crate::fixtures::load;
use crate::fixtures::relay::RelayConfig;

const QUOTA_BYTES_PER_SECOND: f64 = 1_048_576.0;

/// Appends the events that have not been consumed yet, as a consumer that catches up would see them.
async fn consume(topic: &mut KafkaTopic, consumed: &mut Vec<EventId>) {
    let known: HashSet<EventId> = consumed.iter().copied().collect();
    consumed.extend(topic.arrived().await.into_iter().filter(|id| !known.contains(id)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn added_partitions_quotas_and_password_rotation_cause_no_reordering_or_duplicates() {
    let (mut db, mut topic) = (Database::own().await, KafkaTopic::shared());
    topic.provision().await;
    db.psql("CREATE ROLE relay LOGIN SUPERUSER PASSWORD 'first'");
    let rules = "local all all trust\nhost all relay 127.0.0.1/32 password\nhost all all 127.0.0.1/32 trust\n";
    fs::write(db.psql("SHOW hba_file").trim(), rules).unwrap();
    block_in_place(|| db.server().restart(Mode::Fast)).unwrap();
    load::prepare(&db).await;
    let password = tempfile::NamedTempFile::new().unwrap();
    fs::write(&password, "first").unwrap();
    let config = RelayConfig::new(&format!("postgres://relay@{}/postgres", db.authority()));
    let client_id = topic.name_when_missing().to_owned();
    let config = topic
        .configure(config)
        .with("database.password_command", &serde_json::json!(["/bin/cat", password.path()]).to_string())
        .with("route.0.name", "orders")
        .with("route.0.kafka.client_id", &client_id);
    let succeeds = |arguments: &[&str]| {
        let output = block_in_place(|| config.call(arguments));
        assert!(output.status.success(), "{output:?}");
    };
    let relay = config.start().await;
    let writers = load::trickle(&db.url(), std::time::Duration::from_millis(10), 30);
    let delivered =
        async || db.number("SELECT (SELECT count(*) FROM ledger) - (SELECT count(*) FROM outbox.events)").await;
    let delivers = async || {
        let before = delivered().await;
        until("events are delivered", async || delivered().await > before + 100).await;
    };
    delivers().await;

    // Follow the procedure for adding partitions in `docs/brokers/kafka.md`.
    succeeds(&["routes", "pause", "orders", "--reason", "adding partitions"]);
    until("the relay has paused and has no event in flight", async || {
        let metrics = relay.scrape().await;
        ["outbox_route_paused{route=\"orders\"} 1\n", "outbox_events_in_flight{route=\"orders\"} 0\n"]
            .iter()
            .all(|line| metrics.contains(line))
    })
    .await;
    let mut consumed = Vec::new();
    consume(&mut topic, &mut consumed).await;
    topic.grow(6).await;
    pass(seconds(5)).await;
    succeeds(&["routes", "resume", "orders"]);
    delivers().await;

    // The broker allows an initial burst of about ten seconds' worth of the quota. The remaining events take longer
    // than `confirm_timeout` to send at the quota's rate.
    topic.set_quota(&client_id, QUOTA_BYTES_PER_SECOND).await;
    let large = workload(2_000, 2_000, 6_000);
    db.psql(&format!(
        "WITH written AS (
             SELECT n, outbox.enqueue('large', n::text, 'x', to_json(repeat('x', 16000))) AS id
               FROM generate_series(1, {large}) AS n)
         INSERT INTO ledger SELECT id, 'large-' || n, 1 FROM written"
    ));
    until("the log names throttling", async || relay.logged("kafka is throttling") > 0).await;

    fs::write(&password, "second").unwrap();
    db.psql("ALTER ROLE relay PASSWORD 'second'");
    db.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'relay'");
    delivers().await;
    writers.stop().await;
    until("the outbox is empty", async || db.count("events").await == 0).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert_eq!(relay.stop().await, Some(0));

    consume(&mut topic, &mut consumed).await;
    let records = topic.records().await;
    assert_eq!(records.len(), consumed.len(), "duplicates");
    assert_eq!(records.iter().map(|record| record.partition).collect::<BTreeSet<_>>().len(), 6);
    let verdict = load::history(&db).await.judge(consumed);
    assert_eq!(
        (verdict.lost, verdict.invented, verdict.order_violations, verdict.duplicates),
        (0, 0, 0, 0),
        "{verdict}"
    );
}
