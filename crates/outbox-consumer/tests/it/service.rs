//! A relay and consumers in one service.

use std::sync::Arc;
use std::time::Duration;

use outbox_consumer::{
    Consumer, ConsumerBuilder, Context, ErrorKind, Outbox, PgRelay, PublishError, RouteConfig, Service, url,
};
use outbox_core::Filter;
use outbox_fixtures::committed;
use outbox_fixtures::wait::block_until;
use outbox_relay::PgRelayBuilder;
use outbox_testkit::scheduled;
use tokio::sync::Notify;

use crate::fixture::{Case, ENTRIES, Placed, event, event_of, placed, sequence, write};

fn relay(case: &Case) -> PgRelayBuilder {
    PgRelay::builder(case.database()).publish("orders", url::publisher("memory:").unwrap())
}

fn consumer(case: &Case, name: &str) -> ConsumerBuilder {
    Consumer::builder(name, case.database(), url::subscriber("memory:").unwrap())
}

async fn migrated(relay: PgRelayBuilder, consumer: ConsumerBuilder) -> Service {
    let service = Service::builder().relay(relay).consumer(consumer).build().unwrap();
    service.migrate().await.unwrap();
    service
}

async fn enqueue(case: &Case, number: u32) {
    let mut connection = case.database().connect().await.unwrap();
    committed!(&mut connection, |tx| Outbox::default().enqueue(tx, &event("placed", number))).await.unwrap();
}

#[tokio::test]
async fn run_until_idle_follows_the_events_that_handlers_write_or_schedule() {
    async fn continue_chain(received: Placed, cx: &mut Context) -> anyhow::Result<()> {
        let next = event("placed", received.0 + 1);
        match received.0 {
            0..5 => cx.outbox().enqueue(&next).await?,
            5 => cx.outbox().enqueue_in(Duration::ZERO, &next).await?,
            _ => cx.outbox().enqueue_in(Duration::from_secs(3_600), &next).await?,
        };
        Ok(())
    }
    let case = Case::new();
    let service = Service::builder()
        .relay(relay(&case))
        .consumer(consumer(&case, "chain").handle(continue_chain))
        .consumer(consumer(&case, "ledger").handle(placed))
        .build()
        .unwrap();
    service.migrate().await.unwrap();
    enqueue(&case, 0).await;
    service.run_until_idle().await.unwrap();
    assert_eq!(case.query(ENTRIES), sequence(7));
    assert_eq!(case.query("SELECT payload FROM outbox.scheduled"), "7");
}

#[tokio::test]
async fn advanced_events_are_handled_in_the_order_of_their_due_times() {
    const DAY: Duration = Duration::from_secs(86_400);
    let case = Case::new();
    let pool = sqlx::PgPool::connect(&case.db.url).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    for days in [7, 2, 30, 1] {
        Outbox::default().in_transaction(&mut tx).enqueue_in(days * DAY, &event("placed", days)).await.unwrap();
    }
    tx.commit().await.unwrap();

    assert_eq!(scheduled::advance(&pool, "outbox", 6 * DAY).await, 2);
    assert_eq!(scheduled::advance(&pool, "outbox", DAY).await, 1);
    assert_eq!(case.query("SELECT count(*) FROM outbox.scheduled WHERE due_at < created_at - interval '1 hour'"), "0");

    let service = migrated(relay(&case), consumer(&case, "test").handle(placed)).await;
    service.run_until_idle().await.unwrap();
    assert_eq!(case.query(ENTRIES), "1 2 7");
    assert_eq!(case.query("SELECT payload FROM outbox.scheduled"), "30");
}

#[tokio::test]
async fn named_replica_handles_the_events_of_two_subscribers() {
    async fn record_replica(_: Placed, cx: &mut Context) -> outbox_consumer::HandlerResult {
        let name: String = sqlx::query_scalar("SELECT name FROM consumer_test.relays").fetch_one(cx.db()).await?;
        write(cx, &name).await
    }
    let case = Case::new();
    let both = case.builder().subscribe(url::subscriber("memory:").unwrap()).with_replica_name("pod-7");
    let service = migrated(relay(&case), both.handle(record_replica)).await;
    case.queue.send(&event_of(1, "placed", 0));
    enqueue(&case, 1).await;
    service.run_until_idle().await.unwrap();
    assert_eq!(case.query(ENTRIES).matches("pod-7").count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_server_stops_the_consumers_before_the_relay() {
    let case = Case::new();
    let (started, may_finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let signals = (Arc::clone(&started), Arc::clone(&may_finish));
    let slow = async move |_: Placed, cx: &mut Context| {
        signals.0.notify_one();
        signals.1.notified().await;
        write(cx, "finished").await
    };
    let service = migrated(relay(&case), consumer(&case, "test").handle(slow)).await;
    let health = service.health();
    enqueue(&case, 0).await;
    let running = tokio::spawn(service.run(async move {
        started.notified().await;
        Err(std::io::Error::other("the port is taken"))
    }));
    case.wait_for("SELECT count(*) FROM consumer_test.events", "1");
    block_until("the shutdown begins", || !health.is_ready());
    assert_eq!(case.query("SELECT count(*) FROM outbox.relays"), "1");
    may_finish.notify_one();
    let error = anyhow::Error::new(running.await.unwrap().unwrap_err());
    assert_eq!(format!("{error:#}"), "the server failed: the port is taken");
    let left = "SELECT (SELECT count(*) FROM outbox.relays), (SELECT count(*) FROM consumer_test.relays)";
    assert_eq!([case.query(ENTRIES), case.query(left)], ["finished", "0|0"]);
}

#[tokio::test]
async fn spawned_migration_creates_all_tables_of_a_consumer_unless_it_opts_out() {
    let case = Case::unmigrated();
    let skipped = consumer(&case, "skipped").handle(placed).without_migrations();
    Service::builder().consumer(skipped).build().unwrap().migrate().await.unwrap();
    assert_eq!(case.query("SELECT to_regnamespace('consumer_skipped') IS NULL"), "t");

    let consumer = consumer(&case, "test").handle(placed);
    let service = Service::builder().consumer(consumer).build().unwrap();
    tokio::spawn(async move { service.migrate().await }).await.unwrap().unwrap();
    let tables = "consumer_test.events, consumer_test.handled_types, inbox.processed_events, inbox.replicas";
    assert_eq!(case.query(&format!("SELECT count(*) FROM {tables}")), "0");
}

#[tokio::test]
async fn builder_names_the_outbox_of_each_mistake() {
    let case = Case::new();
    let builder = Service::builder().relay(relay(&case)).relay(relay(&case)).consumer(consumer(&case, "empty"));
    let errors = builder.named_relay("other", PgRelay::builder(case.database())).build().unwrap_err();
    let fields: Vec<_> = errors.into_iter().map(|error| error.field).collect();
    assert_eq!(fields, ["consumer_empty.handle", "outbox", "other.route"]);
}

mod slow {
    use super::*;
    use crate::fixture::Replica;

    #[tokio::test]
    async fn run_until_idle_returns_what_keeps_an_event_from_being_handled() {
        async fn fail(received: Placed, _: &mut Context) -> anyhow::Result<()> {
            match received.0 {
                0 => anyhow::bail!("out of stock"),
                1 => Err(PublishError::new(ErrorKind::Rejected, "unknown customer").into()),
                2 => Err(PublishError::new(ErrorKind::Unavailable, "the tax service is down").into()),
                _ => panic!("a defect"),
            }
        }
        let expected = ["placed of order a: ", "unknown customer", "the handler failed", "a defect"];
        for (number, expected) in (0..).zip(expected) {
            let case = Case::new();
            let service = migrated(relay(&case), consumer(&case, "test").handle(fail)).await;
            enqueue(&case, number).await;
            let error = service.run_until_idle().await.unwrap_err().to_string();
            assert!(error.contains(expected) && (number > 0 || error.contains("out of stock")), "{error}");
        }

        let case = Case::new();
        let carts = RouteConfig::new("carts").with_filter(Filter::default().aggregate_types(["cart"]).unwrap());
        let relay = PgRelay::builder(case.database()).publish(carts, url::publisher("memory:").unwrap());
        let service = migrated(relay, consumer(&case, "test").handle(placed)).await;
        enqueue(&case, 0).await;
        assert!(service.run_until_idle().await.unwrap_err().to_string().starts_with("no_route (outbox outbox)"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn trickle_after_a_burst_keeps_few_handler_connections() {
        const ARE_FEW: &str = "SELECT count(*) <= 3 FROM pg_stat_activity
                                WHERE datname = current_database() AND application_name = 'outbox-relay handler'";
        let case = Case::new();
        let all_running = Arc::new(tokio::sync::Barrier::new(8));
        let handler = async move |received: Placed, cx: &mut Context| {
            if received.0 == 1 {
                all_running.wait().await;
            }
            write(cx, "handled").await
        };
        let _replica = Replica::start(case.builder().handle(handler));
        (0..8).for_each(|order| drop(case.queue.send(&crate::fixture::event_of(order, "placed", 1))));
        case.wait_for("SELECT count(*) FROM ledger", "8");
        block_until("few handler connections are left", || {
            case.queue.send(&event("placed", 0));
            case.wait_until_drained();
            case.query(ARE_FEW) == "t"
        });
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_relay_and_consumer_keep_at_most_six_named_connections() {
        const NAMES: &str = "SELECT string_agg(application_name, ',' ORDER BY application_name) FROM pg_stat_activity
                              WHERE datname = current_database() AND application_name LIKE 'outbox-relay%'";
        let case = Case::new();
        let service = migrated(relay(&case), consumer(&case, "test").handle(placed)).await;
        let _running =
            tokio_util::task::AbortOnDropHandle::new(tokio::spawn(service.run(std::future::pending::<()>())));

        // These connections close when they are idle, which they may be by the time that the test looks.
        let mut events = 0;
        block_until("the busy connections are seen", || {
            case.query("SELECT outbox.enqueue('order', n::text, 'placed', '1') FROM generate_series(1, 50) AS n");
            events += 50;
            case.wait_for("SELECT count(*) FROM ledger", &events.to_string());
            let busy = case.query(NAMES);
            busy.contains("outbox-relay handler") && busy.contains("outbox-relay intake")
        });

        case.wait_for(
            NAMES,
            "outbox-relay,outbox-relay,outbox-relay doorbell,outbox-relay doorbell,outbox-relay liveness",
        );
        enqueue(&case, 0).await;
        case.wait_for("SELECT count(*) FROM ledger", &(events + 1).to_string());
    }
}
