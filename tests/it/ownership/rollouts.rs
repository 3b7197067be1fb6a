//! Rolling deploys of a wrong configuration.

use std::time::Duration;

use outbox_testkit::services::process::free_port;
use tokio::time::Instant;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::{is_full, seconds, until};
use crate::fixtures::destination::{Destination as _, Proxyable as _, RabbitMqQueue};
use crate::fixtures::load;
use crate::fixtures::relay::{Relay, RelayConfig};

/// The lease of a wrong replica, which is watched for half of it. A healthy one has its share after a third.
const LEASE: Duration = seconds(4);

/// A role that can hold a lease, but cannot delete what it has published.
const INCOMPLETE_ROLE: &str = "CREATE ROLE incomplete LOGIN; GRANT USAGE ON SCHEMA outbox TO incomplete;
    GRANT ALL ON ALL TABLES IN SCHEMA outbox TO incomplete; GRANT ALL ON ALL SEQUENCES IN SCHEMA outbox TO incomplete;
    REVOKE DELETE ON outbox.events FROM incomplete";

/// Adds a second route, which always works.
fn with_route_change(config: &RelayConfig) -> RelayConfig {
    let config = config.clone().with("route.0.match.aggregate_type", "order");
    config.with("route.1.name", "others").with("route.1.stdout", "{}").with("route.1.destination_id", "log")
}

async fn is_ready(relay: &Relay) -> bool {
    relay.probe("/readyz").await.0 == 200
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_of_a_mistake_halts_and_every_event_arrives_in_order() {
    let db = Database::own().await;
    let mut queue = RabbitMqQueue::shared().await;
    queue.provision().await;
    load::prepare(&db).await;
    db.psql(INCOMPLETE_ROLE);
    // These keep the default lease. If both were late with a renewal, the wrong replica would stop yielding.
    let good = queue.configure(RelayConfig::new(&db.url())).with("route.0.name", "orders");
    let url = queue.url();
    let closed_port = format!("127.0.0.1:{}", free_port().unwrap());
    let mistakes = [
        ("address", "route.0.rabbitmq.url", url.replace(authority(&url), &closed_port), "refused"),
        ("password", "route.0.rabbitmq.url", url.replace('@', "-wrong@"), "REFUSED"),
        ("tls", "route.0.rabbitmq.url", url.replace("amqp:", "amqps:"), "connect"),
        ("exchange", "route.0.rabbitmq.exchange", "misspelt".to_owned(), "misspelt"),
        ("role", "database.url", db.url().replace("postgres@", "incomplete@"), "permission denied"),
    ];
    let mut old = vec![good.start_with(&[]).await, good.start_with(&[]).await];
    let writer = load::trickle(&db.url(), Duration::from_millis(200), 40);

    for (round, config) in [good.clone(), with_route_change(&good)].into_iter().enumerate() {
        let config = config.with("relay.lease", &format!("{}s", LEASE.as_secs()));
        // Without `--full`, each mistake is made once, with or without the route change.
        let (skipped, step) = if is_full() { (0, 1) } else { (round, 2) };
        for (name, key, value, cause) in mistakes.iter().skip(skipped).step_by(step) {
            let new = config.clone().with(key, value).with("relay.name", name).start_with(&[]).await;
            let started = Instant::now();
            until(&format!("the replica with the wrong {name} says why"), async || {
                if is_ready(&new).await {
                    old.pop().unwrap().stop().await;
                }
                assert_eq!(old.len(), 2, "the rollout of a wrong {name} went on");
                started.elapsed() > LEASE / 2 && new.reason().await.contains(cause)
            })
            .await;
            load::wait_delivered(&db, "outbox").await;
            if *name != "role" {
                let warning = format!("relay_yielded (route orders, relay {name})");
                until("status warns", async || {
                    let (code, text) = call(&good, "status --exit-code");
                    code == 1 && text.contains(&warning)
                })
                .await;
                until("the console warns", async || {
                    let (_, page) = old[0].http_get("/ui/", "").await;
                    page.contains("A relay has handed over") && page.contains(name)
                })
                .await;
            }
            assert_eq!(new.stop().await, Some(0));
        }
    }

    let mut new = Vec::new();
    for replaced in old {
        let replica = with_route_change(&good).start_with(&[]).await;
        until("a correct replica is ready", async || is_ready(&replica).await).await;
        assert_eq!(replaced.stop().await, Some(0));
        new.push(replica);
    }
    writer.stop().await;
    load::wait_delivered(&db, "outbox").await;
    let verdict = load::history(&db).await.judge(queue.arrived().await);
    assert!(verdict.holds(), "{verdict}");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_replica_that_restarts_during_a_halted_rollout_takes_over_again() {
    let db = Database::shared("rollout_restart");
    let mut queue = RabbitMqQueue::shared().await;
    queue.provision().await;
    load::prepare(&db).await;
    let good = queue.configure(RelayConfig::new(&db.url())).with("route.0.name", "orders").with_short_lease();
    let writer = load::trickle(&db.url(), Duration::from_millis(200), 40);
    let broken = with_route_change(&good).with("route.0.rabbitmq.exchange", "misspelt").start_with(&[]).await;
    until("the new routes are active", async || broken.buckets().await == 64).await;

    let old = good.start_with(&[]).await;
    old.wait_owner().await;
    until("the broken replica stands by", async || {
        let (status, body) = broken.probe("/readyz").await;
        status == 503 && body["routes"][0]["standby"].is_string() && body["routes"][1]["standby"].is_string()
    })
    .await;
    writer.stop().await;
    load::wait_delivered(&db, "outbox").await;
    let verdict = load::history(&db).await.judge(queue.arrived().await);
    assert!(verdict.holds(), "{verdict}");

    expect(call(&good, "routes pause orders --reason outage"), 0, &["paused"]);
    until("a pause lets the rollout go on", async || is_ready(&broken).await).await;
}
