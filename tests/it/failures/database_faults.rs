//! The relay recovers from database restarts, connection resets and network blackholes under load.

use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::postgres;
use tokio::task::block_in_place;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{guarded, is_full, until};
use crate::fixtures::load::{self, Background};
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::{Relay, RelayConfig};

const WINDOW: usize = 100;

/// The limit on log lines per outage. The relay logs the first error, a reminder every 20 s and the recovery.
const MAX_LINES: usize = 40;

/// A relay that connects to a dedicated database through a fault proxy, with writers running.
struct Scenario {
    db: Database,
    proxy: FaultProxy,
    relay: Relay,
    _queue: Queue,
    consumer: Consumer,
    writers: Background,
}

impl Scenario {
    async fn start() -> Self {
        let url = broker();
        let db = Database::own().await;
        let port = db.url().rsplit_once(':').map(|(_, rest)| rest.split('/').next().unwrap().to_owned()).unwrap();
        let proxy = FaultProxy::start(format!("127.0.0.1:{port}")).await.unwrap();
        let config = RelayConfig::new(&proxy.url_for(&db.url()));
        let queue = Queue::declared(&url).await;
        let consumer = queue.consume().await;
        load::prepare(&db).await;
        load::fill(&db, if is_full() { 2_000 } else { 200 }, 100).await;
        let relay = config.with_rabbitmq(&url, &queue.name).with("relay.window", &WINDOW.to_string()).start().await;
        relay.wait_owner().await;
        let writers = Background::start(&db.url(), 4);
        Self { db, proxy, relay, _queue: queue, consumer, writers }
    }

    async fn wait_for_more(&self, messages: usize) {
        self.consumer.wait_for(self.consumer.count() + messages).await;
    }

    /// Asserts that all events arrive in order, with at most one window of duplicates per fault and no attempts used.
    async fn end(self, faults: usize) {
        let (db, relay) = (&self.db, self.relay);
        self.writers.stop().await;
        let history = load::history(db).await;
        until("the outbox is empty", || async { db.count("events").await == 0 }).await;
        assert!(relay.is_alive());
        until("the relay is ready", || async { relay.reason().await.is_empty() }).await;
        relay.assert_short_log(faults * MAX_LINES);
        assert_eq!(relay.stop().await, Some(0));
        let consumer = &self.consumer;
        until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
        let verdict = history.judge(consumer.events());
        println!("{faults} faults: {verdict}");
        assert!(verdict.holds(), "{verdict}");
        assert!(verdict.duplicates <= faults * WINDOW, "{verdict}");
        assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn database_restart_under_load_loses_no_events() {
    let mut scenario = Scenario::start().await;
    for _ in 0..2 {
        scenario.wait_for_more(100).await;
        block_in_place(|| scenario.db.server().restart(postgres::Mode::Immediate)).unwrap();
    }
    scenario.wait_for_more(100).await;
    scenario.end(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_database_connection_resets_lose_no_events() {
    let cuts = if is_full() { 8 } else { 3 };
    let scenario = Scenario::start().await;
    for _ in 0..cuts {
        scenario.wait_for_more(100).await;
        let before = scenario.proxy.accepted();
        scenario.proxy.cut();
        guarded("the relay reconnects", scenario.proxy.wait_accepted(before + 1)).await;
    }
    scenario.end(cuts).await;
}

/// The connections are neither reset nor answered, so only the relay's timeouts can detect the outage.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn unresponsive_database_times_out_and_delivery_resumes() {
    let scenario = Scenario::start().await;
    scenario.wait_for_more(500).await;
    scenario.proxy.set_mode(Mode::Blackhole);
    until("the relay reports why it is not ready", || async {
        scenario.relay.reason().await.starts_with("database: ")
    })
    .await;
    assert_eq!(scenario.relay.probe("/livez").await.0, 200);
    scenario.proxy.set_mode(Mode::Pass);
    let passes = tokio::time::Instant::now();
    scenario.wait_for_more(1).await;
    println!("delivery resumed {:?} after the blackhole ended", passes.elapsed());
    scenario.end(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_waits_for_database_at_startup() {
    let url = broker();
    let mut db = Database::own().await;
    let config = RelayConfig::new(&db.url());
    load::prepare(&db).await;
    load::fill(&db, 100, 10).await;
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    block_in_place(|| db.server().stop(postgres::Mode::Fast)).unwrap();
    let relay = config.with_rabbitmq(&url, &queue.name).start().await;
    until("the relay reports why it is not ready", || async { relay.reason().await.starts_with("database: ") }).await;
    block_in_place(|| db.server().start_again()).unwrap();
    consumer.wait_for(100).await;
    assert_eq!(relay.stop().await, Some(0));
    assert!(load::history(&db).await.judge(consumer.events()).holds());
}
