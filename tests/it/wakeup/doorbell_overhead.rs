//! The doorbell must not serialize slow commits, fill the notification queue or delay events when its connection hangs.

use outbox_pg::{Doorbell, PgConfig};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::postgres;
use tokio::task::JoinSet;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{seconds, until};
use crate::fixtures::doorbell::{DOORBELL_LOCKS, DoorbellRelay, enqueue, wait_asleep};
use crate::fixtures::recorder::Recorder;

/// Commits that call `NOTIFY` are serialized across the server, so at 10 ms each, producers are limited to 100 commits
/// per second. The relay must not mistake that rate for a light load; it must release the doorbell lock so that
/// producers stop notifying.
#[tokio::test(flavor = "multi_thread")]
async fn doorbell_does_not_serialize_slow_commits() {
    const WRITERS: usize = 16;
    let slow = postgres::Options::default().durable().with_setting("commit_delay", "10000");
    let db = Database::own_with(slow.with_setting("commit_siblings", "0")).await;
    let recorder = Recorder::new();
    let relays: Vec<DoorbellRelay> =
        (0..2).map(|_| DoorbellRelay::start(&PgConfig::new(db.url()), &recorder)).collect();
    wait_asleep(&db).await;
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let mut conn = db.connect().await;
        writers.spawn(async move {
            loop {
                enqueue(&mut conn).await;
            }
        });
    }
    until("the doorbell lock is released", || async { db.number(DOORBELL_LOCKS).await == 0 }).await;
    writers.shutdown().await;
    for relay in relays {
        relay.stop().await;
    }
}

/// A relay that stays awake, such as one without buckets, still receives the notifications meant for other relays.
#[tokio::test(flavor = "multi_thread")]
async fn relay_that_never_sleeps_still_drains_the_postgres_notification_queue() {
    const USED: &str = "SELECT (pg_notification_queue_usage() * 1e9)::bigint";
    let db = Database::own().await;
    let doorbell = Doorbell::new(&PgConfig::new(db.url()), seconds(60)).unwrap();
    let (_wakeup, health, mut bell) = (doorbell.wakeup(), doorbell.health(), JoinSet::new());
    bell.spawn(async move {
        doorbell.run().await;
    });
    until("the doorbell is listening", || std::future::ready(health.is_listening())).await;
    let listening = db.psql("SELECT clock_timestamp()");
    // Send more data than the socket buffers can hold.
    run(
        &mut db.connect().await,
        "SELECT pg_notify('outbox_' || 'outbox.events'::regclass::oid, n || repeat('x', 7900))
           FROM generate_series(1, 8000) AS n",
    )
    .await;
    until("the queue is empty", || async { db.number(USED).await == 0 }).await;
    // Check that the listener is still connected, because disconnecting it would also have emptied the notification
    // queue.
    let survivors = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND backend_start < '{listening}'"
    );
    assert!(db.number(&survivors).await > 0, "the listener was disconnected");
    assert!(health.is_listening());
}

/// A listener connection that has been idle for a while gets a keepalive check, which must not delay events.
#[tokio::test(flavor = "multi_thread")]
async fn hung_keepalive_on_the_listen_connection_does_not_delay_events() {
    let db = Database::shared("doorbell_deaf");
    let listener_proxy = FaultProxy::start(db.authority()).await.unwrap();
    let (recorder, mut conn) = (Recorder::new(), db.connect().await);
    let config = PgConfig::new(db.url()).with_listen_url(listener_proxy.url_for(&db.url()));
    let relay = DoorbellRelay::with_fallback(&config, &recorder, seconds(2));
    wait_asleep(&db).await;
    let listener_is = async |condition: &str| {
        db.number(&format!("{DOORBELL_LOCKS} AND pid IN (SELECT pid FROM pg_stat_activity WHERE {condition})")).await
            == 1
    };
    let idle = "state = 'idle' AND state_change < now() - interval '3 s'";
    // No setting lengthens the check's timeout, so a stalled machine may need several checks to deliver during one.
    until("events are delivered while a check is pending", async || {
        until("the listener is idle", async || relay.health.is_listening() && listener_is(idle).await).await;
        listener_proxy.set_mode(Mode::CutReplies);
        // The keepalive check starts with `BEGIN`. The proxy drops the reply, which leaves the session idle in a
        // transaction.
        until("the check is pending", async || {
            listener_is("state = 'idle in transaction'").await || !relay.health.is_listening()
        })
        .await;

        // Deliver two events, because a read that was already under way might find the first by chance.
        for _ in 0..2 {
            recorder.wait_for(enqueue(&mut conn).await).await;
        }
        let was_pending = relay.health.is_listening();

        until("the check times out", async || !relay.health.is_listening()).await;
        listener_proxy.cut();
        listener_proxy.set_mode(Mode::Pass);
        was_pending
    })
    .await;
    relay.stop().await;
}
