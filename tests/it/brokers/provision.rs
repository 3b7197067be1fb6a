//! `provision`: from an empty broker to a consumer, and what it reports about existing objects.

use std::path::Path;

use lapin::types::AMQPValue;
use outbox_fixtures::rabbitmq::{Kind, Topology};
use outbox_fixtures::{kafka, nats, rabbitmq, sqs};
use outbox_testkit::services::kafka::{Kafka, create_topic};
use outbox_testkit::services::nats::Version;
use serde_json::{Value, json};
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::connect_jetstream;
use crate::fixtures::relay::RelayConfig;

/// Runs a command that must exit with `code`, and returns its output.
#[track_caller]
fn call(config: &RelayConfig, arguments: &[&str], code: i32) -> String {
    let output = config.call(arguments);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    text
}

/// Returns the state of each object that `provision` lists.
fn states(config: &RelayConfig, flags: &[&str]) -> Vec<String> {
    let report: Value =
        serde_json::from_str(&call(config, &[&["provision", "--output", "json"], flags].concat(), 0)).unwrap();
    let objects = report["targets"].as_array().unwrap().iter().flat_map(|target| target["objects"].as_array().unwrap());
    objects.map(|object| object["state"].as_str().unwrap().to_owned()).collect()
}

fn unique() -> String {
    format!("p{}", Uuid::now_v7().simple())
}

/// Runs `init`, and makes replacements in its file.
fn init(db: &Database, file: &Path, arguments: &[&str], edits: &[(&str, &str)]) -> RelayConfig {
    let config = RelayConfig::new(&db.url()).with_config_file(file).with("log.level", "warn");
    call(&config, &[&["init"], arguments].concat(), 0);
    let text = std::fs::read_to_string(file).unwrap();
    std::fs::write(file, edits.iter().fold(text, |text, (old, new)| text.replace(old, new))).unwrap();
    config
}

/// Takes an event from `init` to a consumer. `edits` change only addresses and, on a shared server, names.
async fn delivers_from_nothing(broker: &str, edits: &[(&str, &str)], source_edits: &[(&str, &str)]) {
    let (db, directory) = (Database::shared("provision"), tempfile::tempdir().unwrap());
    let producer = init(&db, &directory.path().join("outbox.toml"), &["--broker", broker], edits);
    let arguments = ["--source", broker, "--broker", "stdout"];
    let consumer = init(&db, &directory.path().join("billing.toml"), &arguments, source_edits);
    call(&producer, &["migrate", "up"], 0);
    call(&consumer, &["migrate", "up"], 0);

    // Neither looking nor checking creates anything.
    for config in [&producer, &consumer] {
        let checked = String::from_utf8(config.call(&["check", "--connect"]).stdout).unwrap();
        assert!(checked.contains("is missing; run `outbox-relay provision --apply --config "), "{checked}");
        let planned = states(config, &[]);
        assert!(!planned.is_empty() && planned.iter().all(|state| state == "missing"), "{planned:?}");
    }
    let applied = std::thread::scope(|scope| {
        let runs = [&producer, &consumer, &producer].map(|config| scope.spawn(|| states(config, &["--apply"])));
        block_in_place(|| runs.map(|run| run.join().unwrap()).concat())
    });
    assert!(applied.iter().any(|state| state == "created"), "{applied:?}");
    for config in [&producer, &consumer] {
        assert!(states(config, &["--apply"]).iter().all(|state| state == "exists"));
        let text = call(config, &["provision"], 0) + &call(config, &["check", "--connect"], 0);
        assert!(
            ["differs", "unsafe", "broker: warning", "source: warning"].iter().all(|part| !text.contains(part)),
            "{text}"
        );
    }

    let enqueue = "enqueue --aggregate-type order --aggregate-id 1 --event-type order.placed --payload 4711";
    call(&producer, &enqueue.split(' ').collect::<Vec<_>>(), 0);
    let start = async |config: RelayConfig| config.with("log.level", "info").start_with(&[]).await;
    let (_relay, consumer) = (start(producer).await, start(consumer).await);
    until("the consumer has the event", async || consumer.output().contains(r#""payload":4711"#)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn init_and_provision_deliver_on_empty_rabbitmq() {
    let (url, name) = (rabbitmq::shared_url(), unique());
    let (quoted, options) = (format!("{name:?}"), format!("queue={name}&exchange={name}"));
    let edits = [
        ("amqp://localhost", &*url),
        (r#"exchange = "events""#, &format!("exchange = {quoted}")),
        (r#"["billing"]"#, &format!("[{quoted}]")),
    ];
    delivers_from_nothing("rabbitmq", &edits, &[edits[0], ("queue=billing&exchange=events", &options)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_provision_deliver_on_empty_nats() {
    // The server reserves a stream's 1 GiB before it shows the stream, and checks each concurrent request on top.
    let server = nats::private_server_with(Version::New, "jetstream { store_dir: store, max_file: 4GB }\n");
    let edits = [("nats://localhost:4222", &*server.url())];
    delivers_from_nothing("nats", &edits, &edits).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn init_and_provision_deliver_on_empty_kafka() {
    let (address, name) = (kafka::shared_address(), unique());
    let (key, options) = (format!("topic = {name:?}"), format!("topic={name}&group={name}"));
    let server = ("localhost:9092", &*address);
    delivers_from_nothing(
        "kafka",
        &[server, (r#"topic = "events""#, &key)],
        &[server, ("topic=events&group=billing", &options)],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn init_and_provision_deliver_on_empty_sqs_emulator() {
    // The emulator accepts only URLs of its own form, which a sibling queue shows.
    let (endpoint, sibling) = (sqs::shared_url(), sqs::unique_name(sqs::Kind::Fifo));
    let url = sqs::create_queue(&sqs::client(&endpoint), &sibling, &[]).await.replace(&sibling, &format!("x{sibling}"));
    let options = [
        ("region", sqs::REGION),
        ("endpoint_url", &endpoint),
        ("access_key_id", sqs::KEY),
        ("secret_access_key", sqs::SECRET),
    ];
    let keys = options.map(|(key, value)| format!("\"\n{key} = \"{value}")).concat();
    let query = options.map(|(key, value)| format!("{key}={value}")).join("&");
    let old = "https://sqs.us-east-1.amazonaws.com/123456789012/events.fifo";
    delivers_from_nothing("sqs", &[(old, &format!("{url}{keys}"))], &[(old, &format!("{url}?{query}"))]).await;
}

/// Points the first route at the shared Kafka broker. A command fails at its first timeout, so the timeouts are long.
fn with_shared_kafka(config: RelayConfig) -> RelayConfig {
    config
        .with("route.0.kafka.brokers", &kafka::shared_address())
        .with("route.0.kafka.connect_timeout", "1m")
        .with("route.0.kafka.confirm_timeout", "1m")
        .with("relay.publish_timeout", "5m")
}

/// A configuration whose database is never used.
fn offline() -> RelayConfig {
    RelayConfig::new("postgres://127.0.0.1:1/app").with("log.level", "warn")
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_queues_are_compared_and_left_unchanged() {
    let url = rabbitmq::shared_url();
    let single = ("x-single-active-consumer", AMQPValue::Boolean(true));
    let limit = |deliveries| ("x-delivery-limit", AMQPValue::LongInt(deliveries));
    let dead_letters = ("x-dead-letter-exchange", AMQPValue::LongString("dead".into()));
    let ttl = ("x-message-ttl", AMQPValue::LongInt(60_000));
    for (arguments, expected) in [
        (vec![Kind::Quorum.argument()], "unsafe: it lacks x-single-active-consumer"),
        (vec![Kind::Quorum.argument(), single.clone()], "unsafe: it lacks x-delivery-limit"),
        (vec![Kind::Quorum.argument(), single.clone(), limit(3)], "unsafe: its x-delivery-limit is low"),
        (vec![Kind::Quorum.argument(), single.clone(), limit(500_000)], "differs: inequivalent arg 'x-delivery-limit'"),
        (vec![ttl.clone()], "unsafe: a setting can drop or reorder messages"),
        (vec![], "differs: it is a classic queue"),
        (vec![dead_letters.clone()], "differs: it is a classic queue"),
        (
            vec![dead_letters.clone(), ("x-max-length", AMQPValue::LongInt(5))],
            "reorder messages: inequivalent arg 'x-max-length'",
        ),
        (
            vec![Kind::Quorum.argument(), single.clone(), dead_letters.clone(), ttl.clone(), limit(500_000)],
            "reorder messages: inequivalent arg 'x-message-ttl'",
        ),
        (vec![Kind::Quorum.argument(), single, dead_letters, ttl, limit(3)], "unsafe: its x-delivery-limit is low"),
    ] {
        let name = unique();
        let topology = Topology::connect(&url, &name, &name).await;
        topology.declare_durable_queue(&arguments).await;
        let config = offline().with_rabbitmq(&url, &name).with("route.0.rabbitmq.bindings", &format!("{name}=order.*"));
        let text = call(&config, &["provision", "--apply"], i32::from(!expected.starts_with("differs")));
        assert!(text.contains(expected) && text.contains("key `order.*`"), "{expected}: {text}");
        // This fails if an argument has changed.
        topology.declare_durable_queue(&arguments).await;
    }
}

#[test]
fn ignored_option_of_a_rabbitmq_url_is_reported() {
    let config =
        offline().with_rabbitmq("amqps://app:hunter2@127.0.0.1:1?cacertfile=/hunter2&verify=verify_none", "events");
    let text = call(&config, &["check"], 0);
    assert!(text.contains("`cacertfile` in the RabbitMQ URL is ignored; set `ca_file`"), "{text}");
    assert!(text.contains("`verify`") && !text.contains("hunter2"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_account_with_limits_names_each_key_to_set() {
    let account = "accounts { app { jetstream { max_file: 64MB, max_bytes_required: true, disk_max_stream_bytes: 32MB }
                                    users: [{ user: app, password: a }] } }
                   jetstream { store_dir: store, max_file: 1GB, limits { duplicate_window: '2m' } }\n";
    let server = nats::private_server_with(Version::New, account);
    let config = offline().with("route.0.nats.url", &server.url().replace("://", "://app:a@"));
    let mut config = config.with("route.0.nats.topic", "events").with("route.0.nats.max_age", "1h");
    for (advice, key, value) in [
        ("lower `duplicate_window`", "duplicate_window", "2m"),
        ("set `max_bytes`", "max_bytes", "1GiB"),
        ("lower `max_bytes`", "max_bytes", "48MiB"),
        ("lower `max_bytes`", "max_bytes", "16MiB"),
    ] {
        let text = call(&config, &["provision", "--apply"], 1);
        assert!(text.contains(advice), "{advice}: {text}");
        config = config.with(&format!("route.0.nats.{key}"), value);
    }
    let text = call(&config, &["provision", "--apply", "--allow-unsafe"], 0);
    assert!(text.contains("created") && text.contains("max_age 1h, max_bytes 16MiB"), "{text}");
    assert!(
        text.contains("unsafe: max_age deletes unread events after only 1h") && !text.contains("differs"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn kafka_that_starts_one_node_at_a_time_gets_a_safe_topic_private_broker() {
    let lossy = "unclean.leader.election.enable=true\nlog.retention.bytes=1048576\nlog.retention.hours=1\nmin.insync.replicas=1";
    let (mut starting, mut nodes) = (Kafka::start_one_by_one(lossy).unwrap(), Vec::new());
    let mut start_next = || {
        nodes.push(block_in_place(|| starting.next().unwrap().unwrap()));
        offline().with("route.0.kafka.brokers", &nodes[0].address()).with("route.0.kafka.topic", "events")
    };
    for _ in 0..2 {
        let text = call(&start_next(), &["provision", "--apply"], 1);
        assert!(text.contains("start the other brokers, or lower `replicas`"), "{text}");
    }
    let config = start_next();
    let two = config.clone().with("route.0.kafka.topic", "two").with("route.0.kafka.replicas", "2");
    for (config, replicas) in [(config, 3), (two, 2)] {
        let text = call(&config, &["provision", "--apply"], 0) + &call(&config, &["provision"], 0);
        assert_eq!(text.matches(&format!("replicas {replicas}, min.insync.replicas 2")).count(), 2, "{text}");
        assert!(!text.contains("unsafe") && !text.contains("differs"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_nats_stream_and_uncaptured_sample_are_reported() {
    let (server, db) = (nats::private_server_with(Version::New, ""), Database::shared("provision_nats"));
    let jetstream = connect_jetstream(&server.url()).await;
    let stream = json!({ "name": "EVENTS", "subjects": ["events.refund.>"], "storage": "memory", "max_msgs": 10 });
    nats::set_stream(&jetstream, "CREATE", &stream).await;
    let base = RelayConfig::new(&db.url()).with("route.0.nats.url", &server.url());
    let topic = |template: &str| base.clone().with("route.0.nats.topic", template);
    let config = topic("events.{event_type:tokens}");
    assert!(call(&config, &["check", "--connect"], 1).contains("accept it with --allow-unsafe"));
    let text = call(&config, &["check", "--connect", "--allow-unsafe"], 0);
    for part in
        ["`EVENTS` is unsafe: it has memory storage", "max_msgs deletes unread events", "subject `events.order.placed`"]
    {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(call(&topic("events.order"), &["provision", "--apply"], 1).contains("does not capture `events.order`"));
    assert!(call(&topic("{aggregate_type}"), &["provision"], 1).contains("set `stream_subjects`"));
    let listed = topic("{event_type:tokens}").with("route.0.nats.stream_subjects", "order.>");
    assert!(
        call(&listed.clone().with("route.0.nats.replicas", "3"), &["provision", "--apply"], 1)
            .contains("lower `replicas`")
    );
    assert!(call(&listed, &["provision", "--apply"], 0).contains("created  stream `ORDER`"));
    let text = call(&listed, &["provision", "--apply"], 0);
    assert!(text.contains("exists   stream `ORDER`") && text.contains("no max_age or max_bytes"), "{text}");
    assert!(call(&config, &["provision", "--allow-unsafe"], 0).contains("manual   subject `events.>`"));
    let more = listed.with("route.0.nats.stream_subjects", "order.>,refund.>");
    assert!(call(&more, &["provision", "--apply"], 1).contains("`ORDER` exists, but does not capture `refund.>`"));
    let wrong = topic("shop.order").with("route.0.nats.stream_subjects", "shops.>");
    assert!(call(&wrong, &["provision", "--apply"], 1).contains("none of `stream_subjects` matches"));
    assert_eq!(jetstream.get_stream("EVENTS").await.unwrap().cached_info().config.max_messages, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_nats_gets_a_stream_without_batches_once_the_user_may_create_it() {
    let users = |allowed: &str| {
        format!(
            "authorization {{ users: [{{ user: relay, password: hunter2, permissions: {{ publish: [{allowed}] }} }}] }}\n"
        )
    };
    let server = nats::private_server_with(
        Version::Old,
        &users(r#""$JS.API.STREAM.LIST", "$JS.API.STREAM.*.GRANTED", "$JS.API.STREAM.INFO.*""#),
    );
    let config = offline().with("route.0.nats.url", &server.url().replace("://", "://relay:hunter2@"));
    let text = call(&config.clone().with("route.0.nats.topic", "events"), &["provision", "--apply"], 1);
    assert!(
        text.contains("permission to publish on `$JS.API.STREAM.CREATE.EVENTS`") && !text.contains("hunter2"),
        "{text}"
    );
    let text = call(&config.with("route.0.nats.topic", "granted"), &["provision", "--apply"], 0);
    assert!(text.contains("created  stream `GRANTED`") && !text.contains("allow_batched"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_nats_streams_is_enough_to_report_that_the_expected_one_discards_events() {
    let users = r#"no_auth_user: admin
        authorization { users: [
            { user: admin, password: a }
            { user: relay, password: hunter2, permissions: { publish: ["$JS.API.STREAM.LIST"] } }
        ] }
    "#;
    let server = nats::private_server_with(Version::New, users);
    let jetstream = connect_jetstream(&server.url()).await;
    nats::set_stream(&jetstream, "CREATE", &json!({ "name": "events", "retention": "interest" })).await;
    let config = offline().with("route.0.nats.url", &server.url().replace("://", "://relay:hunter2@"));
    let config = config.with("route.0.nats.topic", "events").with("route.0.nats.expected_stream", "events");
    assert!(call(&config, &["provision"], 0).contains("differs: it has interest retention and no consumer"));
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_template_needs_a_list_of_topics_and_compaction_is_reported() {
    let (address, name, db) = (kafka::shared_address(), unique(), Database::shared("provision_kafka"));
    block_in_place(|| {
        create_topic(&address, &format!("{name}.refund"), 1, &[("cleanup.policy", "compact"), ("retention.ms", "1000")])
    })
    .unwrap();
    let config = with_shared_kafka(RelayConfig::new(&db.url()));
    let config = config.with("route.0.kafka.topic", &format!("{name}.{{aggregate_type}}"));
    assert!(call(&config, &["provision", "--apply"], 0).contains("list the topics in `provision_topics`"));
    assert!(call(&config, &["check", "--connect"], 0).contains("the sample topic cannot be used"));

    let config = config.with("route.0.kafka.provision_topics", &format!("{name}.order,{name}.refund"));
    let config = config.with("route.0.kafka.partitions", "2");
    let replicated = config.clone().with("route.0.kafka.replicas", "3");
    assert!(call(&replicated, &["provision", "--apply"], 1).contains("lower `replicas`"));
    let text = call(&config, &["provision", "--apply"], 1);
    assert!(text.contains(".order`: partitions 2, replicas 1") && text.contains("1 partitions instead of 2"), "{text}");
    let text = call(&config, &["check", "--connect"], 1);
    assert!(
        text.contains("it is compacted") && text.contains("after only 1s") && !text.contains("cannot be used"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_on_kafka_and_sqs_is_applied_and_reported_if_it_is_unsafe() {
    let kafka = with_shared_kafka(offline()).with("route.0.kafka.topic", &unique());
    let kafka = kafka.with("route.0.kafka.retention", "2h").with("route.0.kafka.retention_bytes", "1MiB");
    let (endpoint, sibling) = (sqs::shared_url(), sqs::unique_name(sqs::Kind::Fifo));
    let url = sqs::create_queue(&sqs::client(&endpoint), &sibling, &[]).await.replace(&sibling, &format!("x{sibling}"));
    let keys = [
        ("queue_url", &*url),
        ("region", sqs::REGION),
        ("endpoint_url", &endpoint),
        ("access_key_id", sqs::KEY),
        ("secret_access_key", sqs::SECRET),
        ("retention", "2h"),
    ];
    let sqs =
        keys.into_iter().fold(offline(), |config, (key, value)| config.with(&format!("route.0.sqs.{key}"), value));
    for (config, risks) in [(kafka, 2), (sqs, 1)] {
        for state in ["created", "exists"] {
            let text = call(&config, &["provision", "--apply"], 1);
            assert!(text.contains(state) && text.contains(" 2h") && text.matches("unsafe:").count() == risks, "{text}");
        }
    }
}

#[test]
fn each_destination_is_reported_even_if_another_fails() {
    let config = offline()
        .with("route.0.destination.0.name", "down")
        .with("route.0.destination.0.nats.url", "nats://relay:hunter2@127.0.0.1:1")
        .with("route.0.destination.1.name", "log")
        .with("route.0.destination.1.stdout", "{}")
        .with("route.0.destination.2.name", "aws")
        .with("route.0.destination.2.sns.topic_arn", "arn:aws:sns:us-east-1:123456789012:events.fifo")
        .with("route.0.destination.2.sns.endpoint_url", "http://127.0.0.1:1")
        .with("route.0.destination.2.sns.access_key_id", "demo")
        .with("route.0.destination.2.sns.secret_access_key", "demo");
    let text = call(&config, &["provision", "--apply"], 1);
    for part in ["`down`\n  error", "`log`\n  nothing to create", "`aws`\n  manual   topic `events.fifo`"] {
        assert!(text.contains(part) && !text.contains("hunter2"), "{part}: {text}");
    }
}
