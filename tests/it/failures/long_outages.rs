//! During a long outage the relay uses no attempts and limits its logging and reconnects. Delivery then resumes.

use std::time::Duration;

use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::nats::Version;
use outbox_testkit::services::postgres;
use tokio::task::block_in_place;
use tokio::time::Instant;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::destination::{NatsStream, RabbitMqQueue, Restartable};
use crate::fixtures::load;
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

/// The interval between the writer's commits, which gives 100 events per second.
const GAP: Duration = Duration::from_millis(10);
const WINDOW: usize = 500;
const MAX_LINES_PER_MINUTE: u64 = 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn events_use_no_attempts_during_a_long_rabbitmq_outage_on_private_broker() {
    let queue = RabbitMqQueue::own().await;
    survives_long_outage(queue).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn events_use_no_attempts_during_a_long_nats_outage() {
    let stream = NatsStream::own(Version::New).await;
    survives_long_outage(stream).await;
}

async fn survives_long_outage(mut destination: impl Restartable) {
    let minutes: u64 = if is_full() { 10 } else { 1 };
    let db = Database::shared(&format!("long_{}", destination.kind()));
    let config = RelayConfig::new(&db.url());
    load::prepare(&db).await;
    destination.provision().await;
    let relay = destination.configure(config).with("relay.window", &WINDOW.to_string()).start().await;
    relay.wait_owner().await;
    let writer = load::trickle(&db.url(), GAP, 100);
    until("events are delivered", || async {
        db.number("SELECT (SELECT count(*) FROM ledger) - (SELECT count(*) FROM outbox.events)").await > 100
    })
    .await;

    let lines = relay.logged("");
    let killed = Instant::now();
    destination.kill_server().await;
    for minute in 1..=minutes {
        pass(seconds(60)).await;
        until("the relay reports the outage", async || relay.reason().await.starts_with("destination: ")).await;
        let logged = (relay.logged("") - lines) as u64;
        let max_lines = killed.elapsed().as_secs() * MAX_LINES_PER_MINUTE / 60;
        assert!(logged <= max_lines, "{logged} lines in {minute} minutes: {:?}", relay.log());
        assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0), "minute {minute}");
    }
    let logged = relay.logged("") - lines;
    let backlog = i64::try_from(minutes * 60 * 20).unwrap();
    until("a backlog builds up", || async { db.count("events").await > backlog }).await;
    let waited = db.count("events").await;
    let newest = db.number("SELECT max(id) FROM outbox.events").await;
    destination.restart_server().await;
    // Measure recovery from here: `restart_server` returns only once the broker accepts clients.
    let back = Instant::now();
    let waiting = format!("SELECT count(*) FROM outbox.events WHERE id <= {newest}");
    until("delivery resumes", || async { db.number(&waiting).await < waited }).await;
    let resumed = back.elapsed();
    until("the backlog is delivered", || async { db.number(&waiting).await == 0 }).await;
    println!(
        "{}: {waited} events waited {minutes} min, {logged} log lines; resumed {resumed:?} after the broker \
         restarted, and the backlog was delivered after {:?}",
        destination.kind(),
        back.elapsed()
    );

    writer.stop().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    until("the relay is ready", || async { relay.reason().await.is_empty() }).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert_eq!(relay.stop().await, Some(0));
    let verdict = load::history(&db).await.judge(destination.arrived().await);
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates <= WINDOW, "{verdict}");
}

/// The relay limits its connection rate so that it does not overload a recovering server, and does not spin.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn relay_limits_reconnects_and_logging_during_a_long_database_outage() {
    let length = if is_full() { seconds(90) } else { seconds(20) };
    let url = broker();
    let mut db = Database::own().await;
    let proxy = FaultProxy::start(db.authority()).await.unwrap();
    let config = RelayConfig::new(&proxy.url_for(&db.url()));
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    load::prepare(&db).await;
    // Use the default lease. A failed renewal is retried ten times per lease period, so a shorter lease would
    // exceed the limit on connection attempts that is asserted below.
    let relay = config.with_rabbitmq(&url, &queue.name).with("relay.lease", "15s").start().await;
    relay.wait_owner().await;
    let writer = load::trickle(&db.url(), GAP, 100);
    consumer.wait_for(200).await;

    block_in_place(|| db.server().stop(postgres::Mode::Immediate)).unwrap();
    until("the relay reports the outage", || async { relay.reason().await.starts_with("database: ") }).await;
    let (lines, attempts, cpu_used, begun) = (relay.logged(""), proxy.accepted(), relay.cpu_time(), Instant::now());
    pass(length).await;
    let (attempts, cpu_used) = (proxy.accepted() - attempts, relay.cpu_time() - cpu_used);
    let (logged, took) = (relay.logged("") - lines, begun.elapsed());
    relay.wait_idle().await;
    block_in_place(|| db.server().start_again()).unwrap();
    let back = Instant::now();
    consumer.wait_for(consumer.count() + 1).await;
    println!(
        "{attempts} connections in {took:?}, {cpu_used:?} of CPU time, {logged} lines; resumed after {:?}",
        back.elapsed()
    );
    // Allow three connection attempts per second. The connections for reads, settles and the lease each reconnect
    // at most once per second, and the doorbell's less often.
    assert!(attempts < 3 * took.as_secs(), "{attempts} connections tried in {took:?}");
    assert!(logged as u64 <= 12 + took.as_secs() / 10, "{logged} lines in {took:?}");

    writer.stop().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert_eq!(relay.stop().await, Some(0));
    let history = load::history(&db).await;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    assert!(history.judge(consumer.events()).holds());
}
