//! Scheduled events are promoted on time, once and in order, despite frozen or killed relays and racing cancellations.

use std::time::Duration;

use outbox_core::{EventId, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_pg::{Cancellation, Outbox, SchemaName, migrate};
use sqlx::{Connection as _, PgConnection};
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{guarded, is_full, pass, seconds, until};
use crate::fixtures::relay::{Relay, RelayConfig};

fn event() -> NewEvent {
    NewEvent::new("order", "17", "order.expired", Payload::raw_json("{}"))
}

async fn is_printed(relay: &Relay, id: EventId) {
    until("the event is printed", async || relay.output().contains(&id.to_string())).await;
}

/// The producer and the relay start with the privileges from `migrate roles`. One of the relay's is then revoked.
#[tokio::test(flavor = "multi_thread")]
async fn missing_privilege_on_the_scheduled_table_delays_scheduled_events_but_not_ordinary_ones() {
    let db = Database::shared("scheduled_rights");
    let mut admin = db.connect().await;
    run(&mut admin, &migrate::roles_sql(&SchemaName::default())).await;
    // Roles are cluster-wide, so their names must be unique.
    let names = ["producer", "relay"].map(|role| format!("{role}_{}", Uuid::now_v7().simple()));
    let [producer, relay] = &names;
    run(&mut admin, &format!("CREATE ROLE {producer} LOGIN IN ROLE outbox_producer")).await;
    run(&mut admin, &format!("CREATE ROLE {relay} LOGIN IN ROLE outbox_relay")).await;
    let url = |role: &str| db.url().replacen("postgres://postgres", &format!("postgres://{role}"), 1);
    let config = RelayConfig::new(&url(relay));
    let config = config.with("relay.poll_interval", "500ms").with("relay.lease", "15s");
    let mut conn = PgConnection::connect(&url(producer)).await.unwrap();
    let outbox = Outbox::default();
    let cancelled = committed!(&mut conn, |tx| outbox.enqueue_in(tx, seconds(1), &event())).await.unwrap();
    assert_eq!(committed!(&mut conn, |tx| outbox.cancel(tx, cancelled)).await.unwrap(), Cancellation::Cancelled);
    let relay = config.with("route.0.stdout", "{}").start().await;
    relay.wait_owner().await;
    let now_ms = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint";
    let due = number(&mut admin, now_ms).await + 2_000;
    let later = committed!(&mut conn, |tx| outbox.enqueue_in(tx, seconds(2), &event())).await.unwrap();
    is_printed(&relay, later).await;
    let arrived = number(&mut admin, now_ms).await;
    assert!(arrived >= due, "delivered {} ms early", due - arrived);
    assert_eq!(committed!(&mut conn, |tx| outbox.cancel(tx, later)).await.unwrap(), Cancellation::NotScheduled);

    run(&mut admin, "REVOKE UPDATE (id) ON outbox.scheduled FROM outbox_relay").await;
    let held_up = committed!(&mut conn, |tx| outbox.enqueue_in(tx, Duration::ZERO, &event())).await.unwrap();
    until("the relay logs the missing privilege", async || relay.logged("check --connect") > 0).await;
    let other = committed!(&mut conn, |tx| outbox.enqueue(tx, &event())).await.unwrap();
    is_printed(&relay, other).await;
    assert!(relay.reason().await.is_empty() && !relay.output().contains(&held_up.to_string()));
    run(&mut admin, "GRANT UPDATE (id) ON outbox.scheduled TO outbox_relay").await;
    is_printed(&relay, held_up).await;
    assert_eq!(relay.output().lines().count(), 3);
    assert_eq!(relay.stop().await, Some(0));
    for role in names {
        run(&mut admin, &format!("DROP ROLE {role}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_scheduled_event_is_named_and_its_aggregate_drains_after_the_repair() {
    let db = Database::shared("scheduled_refused");
    db.psql(
        "ALTER TABLE outbox.events ADD CONSTRAINT own_rule CHECK (event_type <> 'refused');
         INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, created_at, due_at)
         SELECT 'order', aggregate, type, to_json(text 'confidential'), now() - interval '1 h', now() - interval '1 h'
           FROM (VALUES ('1', 'refused'), ('1', 'follower'), ('2', 'other')) AS events (aggregate, type)",
    );
    let [refused, follower, other] = ["refused", "follower", "other"]
        .map(|name| db.psql(&format!("SELECT event_id FROM outbox.scheduled WHERE event_type = '{name}'")));
    let config = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    let print = |arguments: &[&str]| String::from_utf8(block_in_place(|| config.call(arguments)).stdout).unwrap();

    let relay = config.start_with(&[]).await;
    until("status names the event", async || print(&["status"]).contains(&refused)).await;
    let status = print(&["status"]);
    assert!(status.contains("scheduled_refused") && status.contains("own_rule"), "{status}");
    assert!(!status.contains("stalled") && !status.contains("confidential"), "{status}");

    let shown = print(&["events", "show", &refused]);
    assert!(shown.contains("own_rule") && shown.contains("scheduled cancel --event-id"), "{shown}");
    let shown = print(&["events", "show", &follower]);
    assert!(shown.contains("own_rule") && shown.contains(&refused), "{shown}");

    until("the other aggregate goes on", async || relay.output().contains(&other)).await;
    assert_eq!(relay.output().lines().count(), 1);
    assert_eq!(relay.reason().await, "");
    let log = relay.log_text();
    assert!(log.contains(&refused) && log.contains("own_rule") && !log.contains("confidential"), "{log}");

    db.psql("ALTER TABLE outbox.events DROP CONSTRAINT own_rule");
    until("the aggregate drains", async || relay.output().contains(&follower)).await;
    assert!(relay.output().lines().nth(1).unwrap().contains(&refused));
    until("the problem ends", async || !print(&["status"]).contains("scheduled_refused")).await;
}

/// Inserts overdue scheduled events for 50 aggregates, in random order.
async fn backlog(conn: &mut PgConnection, aggregate_type: &str, events: i64) {
    let sql = format!(
        "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
         SELECT '{aggregate_type}', i % 50, 'order.expired', '{{}}', now() - i * interval '1 second'
           FROM generate_series(1, {events}) AS i ORDER BY random()"
    );
    run(conn, &sql).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_events_are_promoted_once_and_in_order_despite_frozen_and_killed_relays() {
    let events: i64 = if is_full() { 20_000 } else { 4_000 };
    let db = Database::shared("scheduled_kills");
    let config = RelayConfig::new(&db.url());
    // No route matches the promoted events, so they stay in `events` and can be counted.
    let config = config.with("route.0.stdout", "{}").with("route.0.match.aggregate_type", "none");
    let config = config.with_short_lease().with("relay.poll_interval", "20ms");
    let mut conn = db.connect().await;
    let (killed, frozen) = (config.start().await, config.start().await);
    backlog(&mut conn, "order", events).await;
    until("some events are promoted", async || db.count("events").await > 0).await;
    killed.kill9().await;
    frozen.signal("STOP");
    println!("{} of {events} were promoted when one was killed and the other stopped", db.count("events").await);
    let third = config.start().await;
    until("the third relay promotes the remaining events", async || db.count("scheduled").await == 0).await;
    frozen.signal("CONT");
    backlog(&mut conn, "cart", events / 10).await;
    until("all events are promoted", async || db.count("scheduled").await == 0).await;
    assert_eq!(db.count("events").await, events + events / 10);
    assert_eq!(db.number("SELECT count(DISTINCT event_id) FROM outbox.events").await, events + events / 10);
    let disordered = "SELECT count(*) FROM (SELECT created_at, lag(created_at) OVER
                        (PARTITION BY aggregate_type, aggregate_id ORDER BY id) AS before FROM outbox.events) AS e
                       WHERE created_at < before";
    assert_eq!(db.number(disordered).await, 0);
    assert_eq!((frozen.stop().await, third.stop().await), (Some(0), Some(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_racing_with_promotion_has_one_winner() {
    let db = Database::shared("scheduled_race");
    let config = RelayConfig::new(&db.url());
    let relay = config.with("route.0.stdout", "{}").with("relay.poll_interval", "10ms").start().await;
    relay.wait_owner().await;
    let (outbox, mut conn) = (Outbox::default(), db.connect().await);
    let (mut cancelled, mut sent) = (Vec::new(), Vec::new());
    // Make the cancellation race with the promotion: wait longer after a cancellation that succeeded, and less
    // after one that came too late.
    let mut pause = Duration::from_millis(30);
    let rounds = if is_full() { 50 } else { 20 };
    guarded("each side has won a race", async {
        while cancelled.len() + sent.len() < rounds || cancelled.is_empty() || sent.is_empty() {
            let id =
                committed!(&mut conn, |tx| outbox.enqueue_in(tx, Duration::from_millis(10), &event())).await.unwrap();
            pass(pause).await;
            match committed!(&mut conn, |tx| outbox.cancel(tx, id)).await.unwrap() {
                Cancellation::Cancelled => {
                    cancelled.push(id.to_string());
                    pause = pause.mul_f64(1.3);
                }
                Cancellation::NotScheduled => {
                    sent.push(id.to_string());
                    pause = pause.mul_f64(0.8);
                }
            }
        }
    })
    .await;
    println!("{} were cancelled, {} were sent", cancelled.len(), sent.len());
    until("the uncancelled events are printed", async || {
        let output = relay.output();
        sent.iter().all(|id| output.contains(id))
    })
    .await;
    assert_eq!(relay.output().lines().count(), sent.len());
    assert_eq!(relay.stop().await, Some(0));
    // Deletion follows the output, and a graceful stop waits for it.
    assert_eq!((db.count("events").await, db.count("scheduled").await), (0, 0));
}
