//! A consumer's guarantees, on an in-memory queue and a real database.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use outbox_consumer::{Consumer, ConsumerBuilder, ConsumerHealth, Context, HandlerOptions, HandlerResult, PgConfig};
use outbox_core::{NewEvent, Payload};
use outbox_testkit::memory::MemoryQueue;
use outbox_testkit::proxy::{FaultProxy, Mode};
use tokio_util::task::AbortOnDropHandle;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::relay::RelayConfig;
use crate::fixtures::tap::Tap;

/// `step` says what the handler does after it has written the ledger.
#[derive(serde::Serialize, serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "changed")]
struct Changed {
    #[event(aggregate_id)]
    order: i32,
    step: String,
}

fn changed(order: i32, step: &str) -> Changed {
    Changed { order, step: step.to_owned() }
}

/// While it is set, every step succeeds.
type Fixed = Arc<AtomicBool>;

async fn handle(event: Changed, cx: &mut Context<Fixed>) -> HandlerResult {
    sqlx::query("INSERT INTO ledger (step) VALUES ($1)").bind(&event.step).execute(cx.db()).await?;
    match &*event.step {
        _ if cx.state().load(SeqCst) => {}
        "fail" => return Err("out of stock".into()),
        "panic" => panic!("a defect"),
        "ignore" => drop(sqlx::query("SELECT 1 / 0").execute(cx.db()).await),
        "emit" => drop(cx.outbox().enqueue(&changed(event.order, "emitted")).await?),
        _ => {}
    }
    Ok(())
}

/// Has a type of its own, so that a short timeout applies to no other call.
#[derive(serde::Serialize, serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "hung")]
struct Hung {
    #[event(aggregate_id)]
    order: i32,
}

async fn hang(event: Hung, cx: &mut Context<Fixed>) -> HandlerResult {
    handle(changed(event.order, "hang"), cx).await?;
    std::future::pending().await
}

struct Case {
    db: Database,
    queue: MemoryQueue,
    fixed: Fixed,
}

impl Case {
    fn new(name: &str) -> Self {
        let db = Database::shared(name);
        db.psql("CREATE TABLE ledger (place serial, step text)");
        Self { db, queue: MemoryQueue::new(), fixed: Fixed::default() }
    }

    fn start(
        &self,
        url: &str,
        adjust: impl FnOnce(ConsumerBuilder<Fixed>) -> ConsumerBuilder<Fixed>,
    ) -> (ConsumerHealth, AbortOnDropHandle<()>) {
        let builder =
            Consumer::builder_with_state("test", PgConfig::new(url), self.queue.subscriber(), Arc::clone(&self.fixed));
        let builder =
            builder.with_route(|route| route.with_retry_initial(Duration::from_millis(10)).with_max_attempts(2));
        let consumer = adjust(builder.handle(handle)).build().unwrap();
        let (health, running) = (consumer.health(), consumer.run(std::future::pending()));
        (health, AbortOnDropHandle::new(tokio::spawn(async { running.await.unwrap() })))
    }

    async fn wait_ledger(&self, steps: i64) {
        until("the ledger is written", async || self.db.number("SELECT count(*) FROM ledger").await >= steps).await;
    }

    fn ledger(&self) -> String {
        self.db.psql("SELECT string_agg(step, ' ' ORDER BY place) FROM ledger").trim().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicates_and_ignored_types_are_skipped_and_new_events_continue_the_trace() {
    let case = Case::new("consumer_once");
    let traced = NewEvent::copy_of(&changed(1, "emit")).unwrap().with_header("traceparent", "00-ab-cd-01");
    let first = case.queue.send(&traced);
    case.queue.send_envelope(&first);
    case.queue.send(&NewEvent::new("order", "1", "unknown", Payload::raw_json("{}")));
    let (health, _running) = case.start(&case.db.url(), |builder| builder.ignore("order", "unknown"));
    case.wait_ledger(1).await;
    case.queue.send_envelope(&first);
    case.queue.send(&changed(1, "last"));
    case.wait_ledger(2).await;
    assert_eq!(case.ledger(), "emit last");
    assert_eq!(case.db.psql("SELECT headers ->> 'traceparent' FROM outbox.events").trim(), "00-ab-cd-01");
    until("all is acknowledged", async || case.queue.unacknowledged() == 0 && health.is_ready()).await;
    for sample in [
        r#"received_total{route="test"} 5"#,
        r#"duplicates_total{route="test"} 2"#,
        r#"unhandled_total{route="test"} 1"#,
    ] {
        assert!(health.metrics().contains(&format!("outbox_consumer_{sample}\n")), "{sample}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_events_roll_back_become_dead_letters_and_can_be_redriven() {
    let case = Case::new("consumer_failures");
    let cli = RelayConfig::new(&case.db.url());
    for step in ["fail", "panic", "ignore"] {
        case.queue.send(&changed(1, step));
    }
    case.queue.send(&Hung { order: 2 });
    case.queue.send(&NewEvent::new("order", "1", "changed", Payload::raw_json(r#"{"order":"s3cret"}"#)));
    case.queue.send(&NewEvent::new("order", "x".repeat(300), "changed", Payload::raw_json("{}")));
    case.queue.send_raw([("odd\0".to_owned(), "ü".to_owned())].into(), b"\xff".to_vec());
    case.queue.send(&changed(1, "last"));
    let impatient = HandlerOptions::default().with_timeout(Duration::from_secs(1));
    let _running = case.start(&case.db.url(), |builder| {
        builder.handle_with(impatient, hang).with_route(|route| route.with_on_dead(outbox_consumer::OnDead::Continue))
    });
    case.wait_ledger(1).await;
    let dead = "SELECT count(*) FROM consumer_test.dead_letters";
    until("all failures are dead letters", async || case.db.number(dead).await == 7).await;
    assert_eq!(case.ledger(), "last");
    let cli = cli.with("database.schema", "consumer_test");
    let listed = String::from_utf8(cli.call(&["dead-letters", "list", "--output", "json"]).stdout).unwrap();
    for reason in
        ["out of stock", "a defect", "within 1s", "aborted", "does not match", "events_aggregate_id", "event-id"]
    {
        assert!(listed.contains(reason) && !listed.contains("s3cret"), "{reason}: {listed}");
    }
    case.fixed.store(true, SeqCst);
    assert!(cli.call(&["dead-letters", "redrive", "--kind", "failed"]).status.success());
    case.wait_ledger(4).await;
    assert_eq!(case.ledger(), "last fail panic ignore");
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_stays_in_the_broker_while_the_local_queue_is_full() {
    let case = Case::new("consumer_backpressure");
    (0..30).for_each(|_| drop(case.queue.send(&changed(1, "fail"))));
    let retrying = |builder: ConsumerBuilder<Fixed>| {
        builder
            .with_max_backlog(10)
            .with_route(|route| route.with_max_attempts(u32::MAX).with_retry_max(Duration::from_millis(50)))
    };
    let _running = case.start(&case.db.url(), retrying);
    until("the local queue fills", async || case.queue.unacknowledged() <= 20).await;
    pass(Duration::from_secs(1)).await;
    assert_eq!(case.queue.unacknowledged(), 20);
    case.fixed.store(true, SeqCst);
    case.wait_ledger(30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outages_are_reported_and_nothing_is_acknowledged_before_it_is_stored() {
    let case = Case::new("consumer_outages");
    let proxy = FaultProxy::start(case.db.authority()).await.unwrap();
    proxy.set_mode(Mode::Refuse);
    let (health, _running) = case.start(&proxy.url_for(&case.db.url()), |builder| builder);
    let reports =
        async |text: &str| until(text, async || health.problem().is_some_and(|problem| problem.contains(text))).await;
    reports("creating the consumer's tables").await;
    case.queue.set_down(true);
    proxy.set_mode(Mode::Pass);
    reports("broker: the in-memory queue is down").await;
    proxy.set_mode(Mode::Refuse);
    case.queue.send(&changed(1, "first"));
    case.queue.set_down(false);
    reports("database: ").await;
    assert!(case.queue.unacknowledged() == 1 && health.is_live());
    proxy.set_mode(Mode::Pass);
    case.wait_ledger(1).await;
    until("the consumer recovers", async || health.is_ready()).await;
}

#[tokio::test]
async fn invalid_settings_are_refused() {
    let builder = Consumer::builder_with_state(
        "Billing",
        PgConfig::new("postgres://localhost/a"),
        MemoryQueue::new().subscriber(),
        Fixed::default(),
    );
    let errors = builder.handle(handle).with_concurrency(0).build().unwrap_err();
    assert_eq!(errors.iter().map(|error| &*error.field).collect::<Vec<_>>(), ["name", "concurrency"]);
}

/// One each to store, read and settle the event, four for the handler's transaction, and one when the pool takes its
/// connection back. Lease renewals and other timers add to some events, so the test waits for five that they spare.
#[tokio::test(flavor = "multi_thread")]
async fn single_event_costs_eight_round_trips() {
    let case = Case::new("consumer_trips");
    let tap = Tap::start(&case.db.url()).await;
    let _consumer = case.start(&tap.url(&case.db.url()), |builder| builder);
    let mut order = 0;
    for _ in 0..5 {
        until("an event costs at most eight round trips", async || {
            order += 1;
            case.queue.send(&changed(order, "ok"));
            case.wait_ledger(order.into()).await;
            pass(Duration::from_millis(150)).await;

            let trips = tap.take();
            println!("{} round trips", trips.len());
            trips.len() <= 8
        })
        .await;
    }
}
