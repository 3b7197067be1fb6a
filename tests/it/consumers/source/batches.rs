//! The example handlers with `max_batch_events`.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_fixtures::tier::workload;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::Mode;
use outbox_testkit::subscriber_suite::Subscription as _;
use tokio::task::block_in_place;

use super::{Handler, INVOICES, Language, TABLES, event, placed, publish, source, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::polling::{until_renewed, until_rows};
use crate::fixtures::relay::RelayConfig;

const BILLED: &str = "SELECT count(*) FROM invoices";
const QUEUED: &str = "SELECT count(*) FROM consumer_billing.all_events";
/// An order's aggregate is its last digit.
const MISPLACED: &str = "SELECT count(*) FROM (
      SELECT order_id, lag(order_id) OVER (PARTITION BY order_id % 10 ORDER BY place) AS previous FROM invoices) AS pairs
    WHERE previous >= order_id";

fn batching(config: RelayConfig) -> RelayConfig {
    config.with("route.0.webhook.max_batch_events", "100")
}

fn order(number: u32) -> outbox_core::Envelope {
    placed(number % 10, number.into())
}

async fn poison_event_is_the_only_dead_letter(language: Language) {
    let (subscription, db) = (Subscription::provision("redis").await, Database::shared("batch_poison"));
    db.psql(&format!("{TABLES}; ALTER TABLE invoices ADD CONSTRAINT unlucky CHECK (order_id <> 513)"));
    db.psql("ALTER TABLE invoices ADD transaction xid8 DEFAULT pg_current_xact_id()");
    let handler = Handler::new(language);
    // One failed attempt makes a dead letter.
    let config = batching(handler.route(source(&db, &subscription))).with("relay.max_attempts", "1");
    let config = config.with("relay.on_dead", "continue");
    publish(&subscription, &(0..1_000).map(order).collect::<Vec<_>>()).await;
    let _relay = config.start_with(&[]).await;
    wait_for(&db, QUEUED, "1000").await;

    let _process = handler.start(&db.url());
    wait_for(&db, BILLED, "999").await;
    wait_for(&db, "SELECT string_agg(payload->>'order', ' ') FROM consumer_billing.dead_letters", "513").await;
    assert_eq!(db.number(MISPLACED).await, 0);
    assert!(db.number("SELECT count(DISTINCT transaction) FROM invoices").await < 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn python_poison_event_is_the_only_dead_letter_on_redis() {
    Box::pin(poison_event_is_the_only_dead_letter(Language::Python)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodejs_poison_event_is_the_only_dead_letter_on_redis() {
    Box::pin(poison_event_is_the_only_dead_letter(Language::Node)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodejs_rejects_an_order_that_its_parser_would_round_on_redis() {
    let (subscription, db) = (Subscription::provision("redis").await, Database::shared("batch_unsafe"));
    db.psql(TABLES);
    let handler = Handler::new(Language::Node);
    let _process = handler.start(&db.url());
    let _relay = batching(handler.route(source(&db, &subscription))).start_with(&[]).await;

    let as_string = event(2, "order.placed", r#"{"order": "9123456789654321"}"#);
    publish(&subscription, &[placed(1, 9_123_456_789_654_321), as_string]).await;
    let blocked = "SELECT string_agg(aggregate_id, ' ') FROM consumer_billing.retries
                    WHERE blocked AND last_error_kind = 'rejected'";
    wait_for(&db, blocked, "1").await;
    wait_for(&db, INVOICES, "9123456789654321").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn python_that_needs_a_second_per_event_finishes_a_backlog_on_redis() {
    let (subscription, db) = (Subscription::provision("redis").await, Database::shared("batch_slow"));
    db.psql(&format!("{TABLES}; ALTER TABLE invoices ADD CONSTRAINT slow CHECK (pg_sleep(1)::text = '')"));
    let handler = Handler::new(Language::Python);
    let config = batching(handler.route(source(&db, &subscription))).with("route.0.webhook.request_timeout", "15s");
    publish(&subscription, &(0..130).map(|order| placed(1, order)).collect::<Vec<_>>()).await;
    let _relay = config.start_with(&[]).await;
    wait_for(&db, QUEUED, "130").await;

    let _process = handler.start(&db.url());
    wait_for(&db, QUEUED, "0").await;
    assert_eq!(db.psql(INVOICES), (0..130).map(|order| order.to_string()).collect::<Vec<_>>().join(" "));
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    LoseResponses,
    KillHandler,
    /// Responses arrive after their requests have timed out.
    DelayResponses,
    KillReplica,
}

/// The handler writes to the database of the local queue, and the failover loses the latest writes of both.
#[tokio::test(flavor = "multi_thread")]
async fn python_ledger_is_exact_through_kills_lost_responses_and_a_failover_on_redis() {
    const FAULTS: [Fault; 4] = [Fault::LoseResponses, Fault::KillHandler, Fault::DelayResponses, Fault::KillReplica];
    let subscription = Subscription::provision("redis").await;
    let mut db = Database::own().await;
    db.psql(TABLES);
    let replication = FaultProxy::start(db.authority()).await.unwrap();
    let address = FaultProxy::start(db.authority()).await.unwrap();
    let url = address.url_for(&db.url());
    let handler = Handler::new(Language::Python);
    let responses = FaultProxy::start(format!("127.0.0.1:{}", handler.port)).await.unwrap();
    let config = batching(Handler { port: responses.addr().port(), ..handler }.route(source(&db, &subscription)));
    let config = config.with("database.url", &url).with("route.0.webhook.request_timeout", "2s").with_short_lease();
    let config = config.with("relay.retry_initial", "20ms").with("relay.max_attempts", "1000");
    let standby = block_in_place(|| db.server().start_standby(&replication.addr().to_string()).unwrap());

    let mut process = handler.start(&url);
    let mut replicas = vec![config.start_with(&[]).await, config.start_with(&[]).await];
    let is_done = AtomicBool::new(false);
    let produce = async {
        let (broker, mut published) = (Connected(subscription.clone(), subscription.publisher()), 0);
        while !is_done.load(SeqCst) {
            for _ in 0..3 {
                broker.publish(&(published..published + 10).map(order).collect::<Vec<_>>()).await;
                published += 10;
            }
            pass(Duration::from_millis(300)).await;
        }
        published
    };
    let faults = async {
        let progress = async |db: &Database| {
            let before = db.number(BILLED).await;
            until("events are handled", async || db.number(BILLED).await > before).await;
        };
        for fault in FAULTS.into_iter().cycle().take(FAULTS.len() * workload(1, 1, 6)) {
            progress(&db).await;
            responses.hold_replies();
            pass(Duration::from_millis(500)).await;
            match fault {
                Fault::LoseResponses => responses.cut(),
                Fault::DelayResponses => pass(Duration::from_secs(2)).await,
                Fault::KillHandler => {
                    process.kill().await.unwrap();
                    process = handler.start(&url);
                }
                Fault::KillReplica => {
                    replicas.remove(0).kill9().await;
                    replicas.push(config.start_with(&[]).await);
                }
            }
            responses.release_replies();
        }

        until_rows(&standby.url(), "SELECT count(*) > 0 FROM invoices", "t").await;
        replication.hold_replies();
        progress(&db).await;
        block_in_place(|| db.server().stop(Mode::Immediate)).unwrap();
        replication.cut();
        block_in_place(|| standby.promote()).unwrap();
        drop(db.replace_server(standby));

        // A call from before the failover could commit ahead of its lost predecessors, as the manual warns.
        process.kill().await.unwrap();
        address.set_upstream(db.authority());
        address.cut();
        until_renewed(&db, "consumer_billing", 2).await;
        process = handler.start(&url);
        is_done.store(true, SeqCst);
    };
    let (published, ()) = tokio::join!(produce, faults);

    until("every event is handled", async || db.number(BILLED).await >= i64::from(published)).await;
    wait_for(&db, QUEUED, "0").await;
    assert_eq!((db.number(BILLED).await, db.number(MISPLACED).await), (i64::from(published), 0));
}
