//! The relay process in setups that are common in production.

use std::fs;

use async_nats::jetstream::stream::{Config, DiscardPolicy, Stream};
use async_nats::{ConnectOptions, jetstream};
use outbox_core::EventId;
use outbox_fixtures::nats::stream_config;
use outbox_fixtures::tier::workload;
use outbox_fixtures::wait::guard;
use outbox_testkit::services::nats::{Binary, Nats, Options, Version};
use outbox_testkit::services::require;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{seconds, until};
use crate::fixtures::destination::connect_jetstream;
use crate::fixtures::load;
use crate::fixtures::relay::RelayConfig;

/// SCRAM verifiers of `s3cret-pg-1` and `s3cret-pg-2` with one iteration. With the usual 4,096, the concurrent logins of an
/// unoptimized relay can exceed its connect timeout on a busy machine.
const VERIFIERS: [&str; 2] = [
    "SCRAM-SHA-256$1:c2FsdA==$wQRXUIZdfxF7nB9XhVrb9rvsC9NbC24q75eYqaj+8kY=:8iFALxTrAJ/SfBJ1VtmjQcEGbKQCGcx1QIcbtElOsgc=",
    "SCRAM-SHA-256$1:c2FsdA==$/oAYv7E3Ip48dk0yfYE5O6G3AoEFB/w5RAqivNOCwno=:ZgCRqb0H+ybhH8lkuE3ZintTfqi+QMbw2dNGi3lp5i0=",
];

fn stream(name: &str, max_messages: i64) -> Config {
    Config { max_messages, discard: DiscardPolicy::New, ..stream_config(name) }
}

async fn stored(stream: &Stream) -> u64 {
    stream.get_info().await.unwrap().state.messages
}

fn nats_users(generation: u32) -> String {
    format!(
        "authorization {{ users: [{{user: admin, password: admin}}, {{user: relay, password: s3cret-nats-{generation}}}] }}"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_works_with_several_database_hosts_a_full_stream_and_rotated_secrets() {
    let mut db = Database::own().await;
    let config = RelayConfig::new(&db.url());
    let options = Options { extra: nats_users(1), ..Options::default() };
    let mut nats = require("nats", Nats::start_with(Version::New, options));
    let admin = ConnectOptions::with_user_and_password("admin".into(), "admin".into());
    let admin = admin.connection_timeout(guard()).request_timeout(Some(guard()));
    let mut admin = jetstream::new(admin.connect(nats.url()).await.unwrap());
    admin.set_timeout(guard());
    let full = admin.create_stream(stream("full", 1)).await.unwrap();
    let healthy = admin.create_stream(stream("ok", -1)).await.unwrap();

    load::prepare(&db).await;
    let hba = db.psql("SHOW hba_file");
    fs::write(&hba, format!("host all relay 127.0.0.1/32 scram-sha-256\n{}", fs::read_to_string(&hba).unwrap()))
        .unwrap();
    db.psql(&format!("CREATE ROLE relay LOGIN SUPERUSER PASSWORD '{}'; SELECT pg_reload_conf()", VERIFIERS[0]));
    db.psql(r#"ALTER TABLE outbox.events ALTER headers SET DEFAULT '{"version":2,"traceparent":null,"flags":[true]}'"#);
    let primary = db.authority();
    let standby = db.server().start_standby(&primary).unwrap();

    let keys = ["database.url", "route.0.nats.url", "admin.token"];
    let (directory, nats_port) = (nats.dir().to_owned(), nats.port());
    let write_secrets = |generation: u32| {
        let hosts = format!("127.0.0.1:{},{primary}", standby.port());
        let values = [
            format!("postgresql://relay:s3cret-pg-{generation}@{hosts}/postgres?target_session_attrs=read-write"),
            format!("nats://relay:s3cret-nats-{generation}@127.0.0.1:{nats_port}"),
            format!("s3cret-admin-token-{generation}"),
        ];
        keys.iter().zip(values).for_each(|(key, value)| fs::write(directory.join(key), value).unwrap());
    };
    write_secrets(1);
    let config = keys.iter().fold(config, |config, key| config.with_file(key, &directory.join(key)));
    // With `max_attempts = 1`, any failure that used an attempt would leave a dead letter, which makes it detectable.
    let config = config
        .with("relay.max_attempts", "1")
        .with("relay.on_dead", "continue")
        .with("relay.lease", "30s")
        .with("log.level", "trace");
    let relay = config.start_with(&[]).await;
    let per_stream: u32 = workload(40, 40, 200);
    load::fill_types(&db, i64::from(2 * per_stream), &["full", "ok"]).await;
    until("the healthy stream has its events", async || stored(&healthy).await == u64::from(per_stream)).await;

    nats.reload(&nats_users(2)).unwrap();
    db.psql(&format!("ALTER ROLE relay PASSWORD '{}'", VERIFIERS[1]));
    load::fill_types(&db, i64::from(2 * per_stream), &["full", "ok"]).await;
    let mut output = String::new();
    until("the old password is refused", async || {
        db.number("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'relay'").await;
        output += &relay.reason().await;
        output.contains("password authentication failed")
    })
    .await;
    output += &format!("{:?}", config.call(&["check", "--connect", "--show"]));
    write_secrets(2);
    until("delivery resumes", async || stored(&healthy).await == u64::from(2 * per_stream)).await;
    for (generation, status) in [(1, "HTTP/1.1 401"), (2, "HTTP/1.1 200")] {
        let (head, body) = relay
            .http_get("/api/v1/status", &format!("Authorization: Bearer s3cret-admin-token-{generation}\r\n"))
            .await;
        assert!(head.starts_with(status), "{head}");
        output += &body;
    }

    assert_eq!(stored(&full).await, 1);
    admin.update_stream(stream("full", -1)).await.unwrap();
    until("the outbox drains", async || db.count("events").await == 0).await;
    assert_eq!(db.count("dead_letters").await, 0);
    let mut arrivals = Vec::<EventId>::new();
    for stream in [&full, &healthy] {
        for sequence in 1..=stored(stream).await {
            let headers = stream.get_raw_message(sequence).await.unwrap().headers;
            let header = |name: &str| headers.get(name).map(|value| value.as_str());
            assert_eq!(["version", "traceparent", "flags"].map(header), [Some("2"), None, Some("[true]")]);
            arrivals.push(header("event-id").unwrap().parse().unwrap());
        }
    }
    let verdict = load::history(&db).await.judge(arrivals);
    assert!(verdict.holds(), "{verdict:?}");
    output += &format!("{}{}{:?}", relay.log_text(), relay.scrape().await, config.call(&["status"]));
    assert!(!output.contains("s3cret"));
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn events_use_no_attempts_while_a_replicated_stream_is_full_on_nats_2_11() {
    let db = Database::shared("nats_2_11");
    let config = RelayConfig::new(&db.url());
    let nodes = require("nats-2.11", Binary::pinned("2.11.11").and_then(|binary| Nats::start_cluster(&binary)));
    let admin = jetstream::new(async_nats::connect(nodes[0].url()).await.unwrap());
    let limited = Config { num_replicas: 3, duplicate_window: seconds(600), ..stream("order", 10) };
    until("the cluster is ready", async || admin.create_stream(limited.clone()).await.is_ok()).await;
    load::prepare(&db).await;
    let relay = config
        .with("route.0.nats.url", &nodes[0].url())
        .with("relay.max_attempts", "1")
        .with("relay.on_dead", "continue")
        .start_with(&[])
        .await;
    load::fill(&db, 10, 10).await;
    until("the stream is full", async || db.count("events").await == 0).await;
    load::fill(&db, 5, 5).await;
    until("the topic pauses", async || relay.reason().await.contains("deliveries paused: topic")).await;
    let admin = connect_jetstream(&nodes[0].url()).await;
    admin.get_stream("order").await.unwrap().purge().await.unwrap();
    until("the error code is logged", async || relay.logged("10158") > 0).await;
    until("the topic is still paused", async || relay.reason().await.contains("deliveries paused: topic")).await;
    assert_eq!((db.count("events").await, db.count("dead_letters").await), (5, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_event_is_dead_lettered() {
    let db = Database::shared("oversized_row");
    let config = RelayConfig::new(&db.url());
    let nats = require("nats", Nats::start(Version::New));
    let admin = connect_jetstream(&nats.url()).await;
    let orders = admin.create_stream(stream("order", -1)).await.unwrap();
    db.psql("SELECT outbox.enqueue('order', '1', 'x', to_json(repeat('x', size))) FROM unnest('{20000000,1}'::int[]) AS size");
    let config = config.with("route.0.nats.url", &nats.url()).with("relay.on_dead", "continue");
    let _relay = config.start_with(&[]).await;
    until("the next event is delivered", async || stored(&orders).await == 1).await;
    until("the outbox is empty", async || db.count("events").await == 0).await;
    let reason = db.psql("SELECT reason_kind, length(payload::text), reason FROM outbox.dead_letters");
    assert!(reason.starts_with("rejected|20000002|the event is too large: 20000002 bytes"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_an_interest_stream_without_consumers() {
    let db = Database::shared("interest");
    let config = RelayConfig::new(&db.url());
    let nats = require("nats", Nats::start(Version::New));
    let admin = connect_jetstream(&nats.url()).await;
    let retention = jetstream::stream::RetentionPolicy::Interest;
    let orders = admin.create_stream(Config { retention, ..stream("order", -1) }).await.unwrap();
    let warns = |topic| {
        let check = config
            .clone()
            .with("route.0.nats.url", &nats.url())
            .with("route.0.nats.topic", topic)
            .call(&["check", "--connect"]);
        assert!(check.status.success(), "{check:?}");
        String::from_utf8_lossy(&check.stdout).contains("interest retention")
    };
    assert!(warns("{aggregate_type}.x") && warns("order.x") && !warns("other.{event_type}"));
    orders
        .create_consumer(jetstream::consumer::pull::Config {
            durable_name: Some("billing".into()),
            ..Default::default()
        })
        .await
        .unwrap();
    assert!(!warns("order.x"));
}
