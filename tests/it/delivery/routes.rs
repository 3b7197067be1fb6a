//! With several routes in one relay, a failing destination does not affect the others, and changing the routes causes
//! no loss or duplicates.

use std::time::Duration;

use outbox_testkit::proxy::{FaultProxy, Mode};

use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::destination::{Destination as _, NatsStream, Proxyable as _};
use crate::fixtures::load::{self, Background};
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::{Relay, RelayConfig};

/// The number of events per aggregate type in each round.
fn round_size() -> i64 {
    if is_full() { 2_000 } else { 200 }
}

/// The limit on the relay's memory growth while one route accumulates a backlog.
const MAX_GROWTH: u64 = 32 * 1024 * 1024;

async fn left(db: &Database, aggregate_type: &str) -> i64 {
    db.number(&format!("SELECT count(*) FROM outbox.events WHERE aggregate_type = '{aggregate_type}'")).await
}

/// Routes the aggregate type `takes` to NATS and all others to RabbitMQ. The relay's in-memory queue holds fewer than
/// [`round_size`] events.
fn two_brokers(config: RelayConfig, stream: &NatsStream, takes: &str, url: &str, exchange: &str) -> RelayConfig {
    let config = stream.configure(config).with("route.0.name", takes).with("route.0.match.aggregate_type", takes);
    let config = config.with("route.1.name", "rest");
    let config = config.with("route.1.rabbitmq.url", url).with("route.1.rabbitmq.exchange", exchange);
    let config = config.with("relay.window", &(round_size() / 4).to_string());
    config.with("relay.queue_events", &(round_size() / 2).to_string())
}

/// Inserts a round's events of each aggregate type in `types`, interleaved, and waits until the `order` events among
/// them are delivered.
async fn round(db: &Database, types: &[&str]) {
    load::fill_types(db, round_size() * i64::try_from(types.len()).unwrap(), types).await;
    let newest = db.number("SELECT max(id) FROM outbox.events").await;
    let orders = format!("SELECT count(*) FROM outbox.events WHERE id <= {newest} AND aggregate_type = 'order'");
    until("the orders are delivered", async || db.number(&orders).await == 0).await;
}

/// Orders are delivered while carts are undeliverable, and the relay's memory stays bounded.
async fn assert_orders_are_delivered(db: &Database, relay: &Relay) {
    let (rounds, pause) = if is_full() { (10, seconds(60)) } else { (2, Duration::ZERO) };
    let _more = is_full().then(|| load::trickle(&db.url(), Duration::from_millis(10), 100));
    let mut first = None;
    for number in 1..=rounds {
        let carts = left(db, "cart").await;
        round(db, &["cart", "order"]).await;
        let held = relay.resident_bytes();
        println!("round {number}: {} KiB held, {carts} carts waited", held / 1024);
        let first = *first.get_or_insert(held);
        assert!(held < first + MAX_GROWTH, "{held} bytes, {first} after the first round");
        assert_eq!((left(db, "cart").await, db.count("retries").await), (carts + round_size(), 0));
        pass(pause).await;
    }
    assert_eq!(db.count("dead_letters").await, 0);
}

/// Routes carts to the first exchange and all other events to the second.
fn two_routes(config: RelayConfig, carts: (&str, &str), rest: (&str, &str)) -> RelayConfig {
    let config = config.with("route.0.name", "carts").with("route.0.match.aggregate_type", "cart");
    let config = config.with("route.0.rabbitmq.url", carts.0).with("route.0.rabbitmq.exchange", carts.1);
    let config = config.with("route.1.name", "rest");
    config.with("route.1.rabbitmq.url", rest.0).with("route.1.rabbitmq.exchange", rest.1)
}

/// Returns a route's readiness, ownership and reason from `/readyz`.
async fn route(relay: &Relay, index: usize) -> (bool, bool, String) {
    let (_, body) = relay.probe("/readyz").await;
    let route = &body["routes"][index];
    let text = |name: &str| route[name].as_str().unwrap_or_default().to_owned();
    let detail = format!("{}{}", text("reason"), text("standby"));
    (route["ready"] == true, route["owner"] == true, detail)
}

async fn wait_owner(relay: &Relay, index: usize) {
    until("the relay owns the route", || async { route(relay, index).await.1 }).await;
}

fn both(consumers: [&Consumer; 2]) -> Vec<outbox_core::EventId> {
    consumers.iter().flat_map(|consumer| consumer.events()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_exchange_on_one_route_does_not_block_another() {
    let url = broker();
    let mut stream = NatsStream::shared().await;
    let db = Database::shared("routes_missing");
    let config = RelayConfig::new(&db.url());
    let missing = Queue::bare(&url).await;
    stream.provision().await;
    load::prepare(&db).await;
    let relay = stream.configure(config.clone()).start().await;
    relay.wait_owner().await;
    round(&db, &["order"]).await;
    assert_eq!(relay.stop().await, Some(0));

    let relay = two_brokers(config, &stream, "order", &url, &missing.name).start().await;
    wait_owner(&relay, 0).await;
    wait_owner(&relay, 1).await;
    assert_orders_are_delivered(&db, &relay).await;
    until("the relay reports the missing destination", || async {
        let (ready, owner, reason) = route(&relay, 1).await;
        !ready && owner && reason.contains(&missing.name)
    })
    .await;
    assert_eq!(route(&relay, 0).await, (true, true, String::new()));

    missing.declare_exchange().await;
    missing.declare_queue(&[]).await;
    let late = missing.consume().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));
    let history = load::history(&db).await;
    let orders = stream.arrived().await;
    let all = || [orders.clone(), late.events()].concat();
    until("all events are consumed", || async { history.judge(all()).lost == 0 }).await;
    let verdict = history.judge(all());
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
    assert!(late.messages().iter().all(|message| message.headers["aggregate-type"] == "cart"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn unresponsive_broker_on_one_route_does_not_block_another() {
    let url = broker();
    let mut stream = NatsStream::shared().await;
    let db = Database::shared("routes_silent");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let proxy = FaultProxy::start(authority(&stream.url())).await.unwrap();
    stream.provision().await;
    load::prepare(&db).await;
    let relay = config.clone().with_rabbitmq(&url, &queue.name).start().await;
    relay.wait_owner().await;
    round(&db, &["order"]).await;
    assert_eq!(relay.stop().await, Some(0));

    let config = two_brokers(config, &stream, "cart", &url, &queue.name);
    let config = config.with("route.0.nats.url", &proxy.url_for(&stream.url()));
    let relay = config.start().await;
    wait_owner(&relay, 0).await;
    wait_owner(&relay, 1).await;
    proxy.set_mode(Mode::Blackhole);
    assert_orders_are_delivered(&db, &relay).await;
    until("the route with the unresponsive broker is not ready", || async { !route(&relay, 0).await.0 }).await;
    assert_eq!(route(&relay, 1).await, (true, true, String::new()));
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));

    proxy.set_mode(Mode::Pass);
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));
    let history = load::history(&db).await;
    let carts = stream.arrived().await;
    let all = || [carts.clone(), consumer.events()].concat();
    until("all events are consumed", || async { history.judge(all()).lost == 0 }).await;
    let verdict = history.judge(all());
    assert!(verdict.holds() && verdict.duplicates <= 500, "{verdict}");
    assert_eq!(consumer.duplicates(), 0, "the healthy route must have no duplicates");
}

/// Changes the routes in a rolling update under load. The new relay is a ready standby until the old one stops.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_route_change_causes_no_loss_or_duplicates() {
    let url = broker();
    let db = Database::shared("routes_changed");
    let config = RelayConfig::new(&db.url());
    let (first, second) = (Queue::declared(&url).await, Queue::declared(&url).await);
    let (first_consumer, second_consumer) = (first.consume().await, second.consume().await);
    load::prepare(&db).await;
    // The writers produce orders, which the old routes send to the second exchange and the new routes to the first.
    let old = two_routes(config, (&url, &first.name), (&url, &second.name));
    let new = old.clone().with("route.0.match.aggregate_type", "cart,order");
    // This lease outlasts the test, so the new relay can take over only if the old one releases its buckets.
    let before = old.with("relay.lease", "1h").start().await;
    wait_owner(&before, 0).await;
    wait_owner(&before, 1).await;
    let writers = Background::start(&db.url(), 3);
    second_consumer.wait_for(100).await;
    let after = new.start().await;
    until("the new relay stands by", || async {
        let (ready, owner, detail) = route(&after, 0).await;
        ready && !owner && detail.contains(r#"`carts` matches aggregate_type = ["cart", "order"] instead of"#)
    })
    .await;
    let mismatches = || after.logged("active relays have a different route configuration");
    until("each route logs the mismatch", || async { mismatches() >= 2 }).await;
    second_consumer.wait_for(second_consumer.count() + 100).await;
    assert_eq!(first_consumer.count(), 0, "the old routes are still active");
    assert!(mismatches() <= 2 * after.max_repeats(seconds(60)), "each route logs the mismatch once per minute");
    assert_eq!(before.stop().await, Some(0));
    wait_owner(&after, 0).await;
    wait_owner(&after, 1).await;
    first_consumer.wait_for(101).await;
    writers.stop().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(after.stop().await, Some(0));
    let history = load::history(&db).await;
    let all = || both([&second_consumer, &first_consumer]);
    until("all events are consumed", || async { history.judge(all()).lost == 0 }).await;
    let verdict = history.judge(all());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
    assert!(first_consumer.count() > 100 && second_consumer.count() > 100, "both configurations delivered events");
    assert_eq!(db.number("SELECT count(owner) FROM outbox.buckets").await, 0);
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
}

/// Unrouted events stay in the outbox, are logged once per minute, and are delivered once a route matches them.
#[tokio::test(flavor = "multi_thread")]
async fn unrouted_events_wait_until_a_route_matches() {
    let db = Database::shared("routes_unrouted");
    let config = RelayConfig::new(&db.url());
    load::prepare(&db).await;
    load::fill_types(&db, 1_000, &["cart", "order"]).await;
    let config = config.with("route.0.name", "carts").with("route.0.stdout", "{}");
    let relay = config.clone().with("route.0.match.aggregate_type", "cart").start().await;
    until("the carts are delivered", || async { left(&db, "cart").await == 0 }).await;
    until("the first unrouted event is reported", || async {
        let (status, body) = relay.probe("/readyz").await;
        let unrouted = &body["unrouted"];
        status == 200 && unrouted["aggregate_type"] == "order" && unrouted["event_type"] == "changed"
    })
    .await;
    let reports = || relay.logged("no route matches this event");
    until("the unrouted event is logged", || async { reports() > 0 }).await;
    assert!(reports() <= relay.max_repeats(seconds(60)), "{}", relay.log_text());
    assert_eq!((relay.logged("\\\"version\\\""), left(&db, "order").await), (0, 500), "no payload is logged");
    assert_eq!(relay.output().lines().count(), 500);
    assert_eq!(relay.stop().await, Some(0));

    let relay = config.start().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    let (_, body) = relay.probe("/readyz").await;
    assert!(body["unrouted"].is_null(), "{body}");
    assert_eq!(relay.output().lines().count(), 500);
    assert_eq!(relay.stop().await, Some(0));
}
