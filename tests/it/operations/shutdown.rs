//! `SIGTERM` while the broker or database is slow or unavailable. The tests check the exit code, the shutdown time and
//! the next relay's deliveries.

use std::time::Duration;

use outbox_testkit::proxy::{FaultProxy, Mode};
use tokio::time::Instant;

use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::load;
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::{Relay, RelayConfig};

/// The window size, which is also the number of unacknowledged events when the signal arrives.
const WINDOW: usize = 200;
const EVENTS: i64 = 1_000;
const GRACE: Duration = Duration::from_secs(3);

struct Scenario {
    db: Database,
    to_database: FaultProxy,
    to_broker: FaultProxy,
    config: RelayConfig,
    consumer: Consumer,
    _queue: Queue,
}

impl Scenario {
    async fn start(name: &str) -> Self {
        let url = broker();
        let db = Database::shared(name);
        let to_database = FaultProxy::start(db.authority()).await.unwrap();
        let to_broker = FaultProxy::start(authority(&url)).await.unwrap();
        let queue = Queue::declared(&url).await;
        let config = RelayConfig::new(&to_database.url_for(&db.url()));
        let config = config.with_rabbitmq(&to_broker.url_for(&url), &queue.name);
        let config = config.with("relay.window", &WINDOW.to_string()).with("relay.shutdown_grace", "3s");
        // These tests count the events in one relay's window, so they ignore `--relays`: they start a single relay and
        // keep the default lease.
        let config = config.with("relay.lease", "15s");
        // A timeout would cause duplicates, which these tests count.
        let config = config.with("route.0.rabbitmq.confirm_timeout", "1h").with("route.0.publish_timeout", "5h");
        let config = config.with("route.0.rabbitmq.heartbeat", "1h");
        let consumer = queue.consume().await;
        load::prepare(&db).await;
        Self { db, to_database, to_broker, config, consumer, _queue: queue }
    }

    /// Starts a relay and delivers one event, so that its connections and channels are open.
    async fn relay(&self, config: &RelayConfig) -> Relay {
        let relay = config.start_with(&[]).await;
        relay.wait_owner().await;
        load::fill(&self.db, 1, 1).await;
        self.consumer.wait_for(1).await;
        until("the first event is settled", || async { self.db.count("events").await == 0 }).await;
        relay
    }

    /// Starts a relay and returns once the broker has a full window of events, whose confirms the proxy holds back.
    async fn relay_awaiting_confirms(&self) -> Relay {
        // Use one channel, because the relay could not open a second one while the proxy holds back the broker's
        // replies.
        let config = self.config.clone().with("route.0.rabbitmq.channels", "1");
        let relay = self.relay(&config).await;
        self.to_broker.hold_replies();
        load::fill(&self.db, EVENTS, EVENTS).await;
        self.consumer.wait_for(WINDOW + 1).await;
        relay
    }

    /// Sends `SIGTERM` and returns the exit code and the shutdown time.
    async fn stop(&self, mut relay: Relay, what: &str) -> (Option<i32>, Duration) {
        let asked = Instant::now();
        relay.signal("TERM");
        let code = relay.exit_code().await;
        println!("{what}: exit code {code:?} after {:?}", asked.elapsed());
        (code, asked.elapsed())
    }

    /// Clears the faults and lets a new relay drain the outbox. Returns the number of duplicates, at most one window.
    async fn drain_with_new_relay(&self) -> usize {
        for proxy in [&self.to_database, &self.to_broker] {
            proxy.cut();
            proxy.release_replies();
            proxy.apply(Mode::Pass).await;
        }
        let relay = self.config.start_with(&[]).await;
        until("the outbox is empty", || async { self.db.count("events").await == 0 }).await;
        assert_eq!(relay.stop().await, Some(0));
        let history = load::history(&self.db).await;
        until("all events are consumed", || async { history.judge(self.consumer.events()).lost == 0 }).await;
        let verdict = history.judge(self.consumer.events());
        println!("{verdict}");
        assert!(verdict.holds() && verdict.duplicates <= WINDOW, "{verdict}");
        assert_eq!((self.db.count("retries").await, self.db.count("dead_letters").await), (0, 0));
        verdict.duplicates
    }
}

async fn begin_shutdown(relay: &Relay) {
    relay.signal("TERM");
    until("shutdown begins", async || relay.logged("waiting for broker acknowledgements") == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_waits_for_slow_acknowledgements() {
    let scenario = Scenario::start("stop_slow").await;
    let scenario = Scenario { config: scenario.config.with("relay.shutdown_grace", "1h"), ..scenario };
    let mut relay = scenario.relay_awaiting_confirms().await;
    begin_shutdown(&relay).await;
    assert_eq!(scenario.db.count("events").await, EVENTS);
    scenario.to_broker.release_replies();
    assert_eq!(relay.exit_code().await, Some(0));
    let left = usize::try_from(scenario.db.count("events").await).unwrap();
    let events = usize::try_from(EVENTS).unwrap();
    // Add one for the event that `Scenario::relay` delivered to open the relay's connections.
    scenario.consumer.wait_for(events + 1 - left).await;
    assert_eq!(scenario.consumer.count() + left, events + 1, "exactly the published events are settled");
    assert!(left >= events - 2 * WINDOW, "the relay kept publishing: {left} left");
    assert_eq!(scenario.drain_with_new_relay().await, 0, "a graceful shutdown must cause no duplicates");
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_does_not_wait_for_unavailable_broker() {
    let scenario = Scenario::start("stop_away").await;
    let scenario = Scenario { config: scenario.config.with("relay.shutdown_grace", "1h"), ..scenario };
    let relay = scenario.relay(&scenario.config).await;
    scenario.to_broker.apply(Mode::Closed).await;
    load::fill(&scenario.db, EVENTS, EVENTS).await;
    until("the relay reports the outage", || async { relay.reason().await.starts_with("destination: ") }).await;
    let (code, _) = scenario.stop(relay, "unavailable broker").await;
    assert_eq!(code, Some(0));
    assert_eq!(scenario.drain_with_new_relay().await, 0);
}

/// The acknowledgements never arrive, so the grace period expires and the next relay resends those events.
#[tokio::test(flavor = "multi_thread")]
async fn shutdown_waits_grace_period_for_unresponsive_broker() {
    let scenario = Scenario::start("stop_silent").await;
    let relay = scenario.relay_awaiting_confirms().await;
    let (code, took) = scenario.stop(relay, "unresponsive broker").await;
    assert_eq!(code, Some(0));
    assert!(took >= GRACE, "{took:?}");
    assert_eq!(scenario.db.count("events").await, EVENTS, "unacknowledged events must stay in the outbox");
    assert_eq!(scenario.drain_with_new_relay().await, WINDOW, "unacknowledged events are published again");
}

/// The events are acknowledged but cannot be deleted, so the next relay publishes them again.
#[tokio::test(flavor = "multi_thread")]
async fn shutdown_waits_grace_period_for_unavailable_database() {
    for mode in [Mode::Blackhole, Mode::Closed].into_iter().take(if is_full() { 2 } else { 1 }) {
        let scenario = Scenario::start("stop_database").await;
        let relay = scenario.relay_awaiting_confirms().await;
        scenario.to_database.apply(mode).await;
        scenario.to_broker.release_replies();
        let (code, took) = scenario.stop(relay, &format!("a database in {mode:?}")).await;
        assert_eq!(code, Some(0));
        assert!(took >= GRACE, "{took:?}");
        scenario.drain_with_new_relay().await;
    }
}

/// The signal arrives while the first connection to the database or the broker is still hanging.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; runs with --full"]
async fn shutdown_interrupts_hanging_connect() {
    for (database, to_broker) in
        [(Mode::Blackhole, Mode::Pass), (Mode::Pass, Mode::Blackhole), (Mode::Blackhole, Mode::Blackhole)]
    {
        let scenario = Scenario::start("stop_connect").await;
        load::fill(&scenario.db, EVENTS, EVENTS).await;
        scenario.to_database.set_mode(database);
        scenario.to_broker.set_mode(to_broker);
        let hanging = if database == Mode::Blackhole { &scenario.to_database } else { &scenario.to_broker };
        let relay = scenario.config.clone().with("route.0.rabbitmq.connect_timeout", "1h").start_with(&[]).await;
        hanging.wait_accepted(1).await;
        let (code, _) = scenario.stop(relay, &format!("database {database:?}, broker {to_broker:?}")).await;
        assert_eq!(code, Some(0));
        assert_eq!(scenario.drain_with_new_relay().await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_signal_exits_despite_unresponsive_database() {
    let scenario = Scenario::start("stop_twice").await;
    let scenario = Scenario { config: scenario.config.with("relay.shutdown_grace", "1h"), ..scenario };
    let mut relay = scenario.relay_awaiting_confirms().await;
    scenario.to_database.set_mode(Mode::Blackhole);
    scenario.to_broker.release_replies();
    begin_shutdown(&relay).await;
    assert!(relay.is_alive());
    until("a second signal ends the process", async || {
        relay.signal("TERM");
        !relay.is_alive()
    })
    .await;
    assert_eq!((relay.exit_code().await, relay.logged("exiting immediately")), (Some(1), 1));
    scenario.drain_with_new_relay().await;
}
