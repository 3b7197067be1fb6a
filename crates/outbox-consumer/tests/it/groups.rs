//! Several events per transaction, with ordinary handlers and with batch handlers.

use outbox_consumer::{ConsumerBuilder, Context, HandlerOptions, HandlerResult, Next, Service};
use outbox_fixtures::tier::workload;
use outbox_relay::OnDead;

use crate::fixture::{Case, DEAD, ENTRIES, Placed, Replica, event, event_of, placed, sequence, write};

const TRANSACTIONS: &str = "SELECT count(DISTINCT xmin::text) FROM ledger";
const DEAD_PAYLOADS: &str = "SELECT string_agg(payload::text, ' ' ORDER BY id) FROM consumer_test.dead_letters";

#[derive(serde::Deserialize, outbox_consumer::Event)]
#[event(aggregate_type = "order", event_type = "paid")]
struct Paid(#[event(aggregate_id)] u32);

#[derive(serde::Deserialize, outbox_consumer::Event)]
#[event(aggregate_type = "order", event_type = "shipped")]
struct Shipped(#[event(aggregate_id)] u32);

async fn write_all(cx: &mut Context, numbers: impl Iterator<Item = u32>) -> HandlerResult {
    let entries: Vec<String> = numbers.map(|number| number.to_string()).collect();
    assert_eq!(entries.len(), cx.events().len());
    sqlx::query("INSERT INTO ledger (entry) SELECT unnest($1)").bind(entries).execute(cx.db()).await?;
    Ok(())
}

async fn all_placed(events: &[Placed], cx: &mut Context) -> HandlerResult {
    write_all(cx, events.iter().map(|event| event.0)).await
}

fn number(case: &Case, query: &str) -> u32 {
    case.query(query).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn group_shares_a_transaction_within_its_size_and_never_waits() {
    let case = Case::new();
    let _replica = Replica::start(case.builder().handle(placed).with_group_size(20));
    let sent = case.send_backlogs(
        workload(50, 50, 200),
        |number| event("placed", number),
        |sent| number(&case, TRANSACTIONS) < sent,
    );
    assert_eq!(case.query(ENTRIES), sequence(sent));
    let largest = "SELECT max(n) FROM (SELECT count(*) AS n FROM ledger GROUP BY xmin::text) AS l";
    assert!(number(&case, largest) <= 20);

    case.queue.send(&event("placed", sent));
    case.wait_for(ENTRIES, &sequence(sent + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn other_handlers_keep_their_own_transactions_beside_a_batch_handler() {
    let case = Case::new();
    (0..10).for_each(|number| drop(case.queue.send(&event("paid", number))));
    let paid = async |event: Paid, cx: &mut Context| write(cx, &event.0.to_string()).await;
    let _replica = Replica::start(case.builder().handle_batch(all_placed).handle(paid));
    case.wait_for(ENTRIES, &sequence(10));
    assert_eq!(number(&case, TRANSACTIONS), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_event_of_a_group_drains_in_order_after_a_fix() {
    let case = Case::new();
    case.query("ALTER TABLE ledger ADD CONSTRAINT bug CHECK (entry <> '7')");
    (0..20).for_each(|number| drop(case.queue.send(&event("placed", number))));
    let delay = std::time::Duration::from_millis(100);
    let builder = case.builder().handle_batch(all_placed).with_route(|route| {
        route.with_on_dead(OnDead::Block).with_max_attempts(1).with_retry_initial(delay).with_retry_max(delay)
    });
    let _replica = Replica::start(builder);
    case.wait_for("SELECT count(*) FROM consumer_test.retries WHERE blocked AND attempts > 2", "1");
    assert_eq!(case.query(ENTRIES), sequence(7));

    case.query("ALTER TABLE ledger DROP CONSTRAINT bug");
    case.wait_for(ENTRIES, &sequence(20));
    assert_eq!(number(&case, "SELECT count(*) FROM consumer_test.retries"), 0);
}

/// Any failed attempt is a dead letter here, so an innocent event that used one would be missing.
fn only_event_37_fails(case: &Case, builder: ConsumerBuilder) {
    let count = workload(45, 45, 100);
    (0..count).for_each(|number| drop(case.queue.send(&event("placed", number))));
    let _replica = Replica::dead_lettering(builder);
    case.wait_for(ENTRIES, &sequence(count).replace(" 37 ", " "));
    case.wait_for(DEAD_PAYLOADS, "37");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_guilty_event_of_a_batch_uses_an_attempt() {
    let case = Case::new();
    case.query("ALTER TABLE ledger ADD CHECK (entry <> '37')");
    only_event_37_fails(&case, case.builder().handle_batch(all_placed));
}

#[tokio::test(flavor = "multi_thread")]
async fn event_that_is_discarded_during_its_group_commits_nothing() {
    let case = Case::new();
    (0..10).for_each(|number| drop(case.queue.send(&event("placed", number))));
    let database = case.database();
    let handler = async move |events: &[Placed], cx: &mut Context| -> HandlerResult {
        let discard = sqlx::query("DELETE FROM consumer_test.events WHERE payload::text = '4'");
        discard.execute(&mut database.connect().await?).await?;
        all_placed(events, cx).await
    };
    let _replica = Replica::start(case.builder().handle_batch(handler));
    case.wait_for(ENTRIES, "0 1 2 3 5 6 7 8 9");
    assert_eq!(number(&case, DEAD), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_of_a_batch_handler_has_its_own_transaction_and_may_choose_its_isolation() {
    let case = Case::new();
    for number in 0..24 {
        case.queue.send(&event_of(number % 2, if number % 8 < 4 { "placed" } else { "paid" }, number));
    }
    let record_placed = async |events: &[Placed], cx: &mut Context| record_call(cx, events.len()).await;
    let record_paid = async |events: &[Paid], cx: &mut Context| record_call(cx, events.len()).await;
    let one_at_a_time = case.builder().handle_batch(record_placed).handle_batch(record_paid).with_concurrency(1);
    let replica = Replica::start(one_at_a_time);

    case.wait_for("SELECT sum(entry::int) FROM ledger", "24");
    assert_eq!(number(&case, TRANSACTIONS), number(&case, "SELECT count(*) FROM ledger"));
    assert_eq!(fallbacks(&replica, "error"), 0);
}

/// Writes one row with the number of a call's events.
async fn record_call(cx: &mut Context, events: usize) -> HandlerResult {
    sqlx::query("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").execute(cx.db()).await?;
    write(cx, &events.to_string()).await
}

/// Adds up the counters of all event types.
fn fallbacks(replica: &Replica, reason: &str) -> u32 {
    let metrics = replica.health.metrics();
    let samples = metrics.lines().filter(|line| line.starts_with("outbox_consumer_handler_fallbacks_total"));
    let samples = samples.filter(|line| line.contains(reason));
    let counts = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap());
    counts.reduce(|sum, count| sum + count).unwrap()
}

#[tokio::test]
async fn batch_handler_enqueues_an_event_for_each_of_its_own() {
    let case = Case::new();
    for number in 0..5 {
        case.queue.send(&event("placed", number).with_header("baggage", "request=1"));
    }
    let bill = async |events: &[Placed], cx: &mut Context| -> HandlerResult {
        let billed: Vec<_> = events.iter().map(|placed| event("billed", placed.0)).collect();
        let ids = cx.outbox().enqueue_many(&billed).await?;
        assert_eq!(ids.len(), events.len());
        cx.outbox().enqueue_many(events.iter().map(|placed| event("noted", placed.0))).await?;
        Ok(())
    };
    Service::builder().consumer(case.builder().handle_batch(bill)).build().unwrap().run_until_idle().await.unwrap();

    let written = "SELECT string_agg(payload::text, ' ' ORDER BY event_type, id) FROM outbox.events
                    WHERE headers ->> 'baggage' = 'request=1'";
    assert_eq!(case.query(written), "0 1 2 3 4 0 1 2 3 4");
}

#[tokio::test]
async fn invalid_group_settings_are_refused() {
    let builder = outbox_consumer::Consumer::builder(
        "test",
        outbox_consumer::PgConfig::default(),
        outbox_testkit::memory::MemoryQueue::new().subscriber(),
    );
    let errors = builder.handle_batch(all_placed).handle(placed).with_group_size(0).build().unwrap_err().to_string();
    assert!(errors.contains("group_size") && errors.contains("handler[placed].batch"), "{errors}");
}

mod slow {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn order_holds_across_types_and_handlers() {
        let case = Case::new();
        let mut rng = fastrand::Rng::with_seed(1);
        let any_type =
            |number: u32| event_of(number % 5, ["placed", "placed", "paid", "shipped"][rng.usize(..4)], number);
        let all_paid =
            async |events: &[Paid], cx: &mut Context| write_all(cx, events.iter().map(|event| event.0)).await;
        let shipped = async |event: Shipped, cx: &mut Context| write(cx, &event.0.to_string()).await;
        let builder =
            case.builder().handle_batch(all_placed).handle_batch(all_paid).handle(shipped).with_group_size(50);
        let _replica = Replica::start(builder);
        let sent = case.send_backlogs(workload(150, 150, 600), any_type, |sent| number(&case, TRANSACTIONS) < sent);
        assert_eq!(number(&case, "SELECT count(*) FROM ledger"), sent);
        let misplaced = "SELECT count(*) FROM (SELECT entry::int / 5 + 1 AS version,
                     row_number() OVER (PARTITION BY entry::int % 5 ORDER BY place) AS n FROM ledger) AS l WHERE version <> n";
        assert_eq!(number(&case, misplaced), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_guilty_event_of_a_group_uses_an_attempt() {
        for fault in ["error", "panic", "ignored error", "deferred constraint"] {
            let case = Case::new();
            case.query("CREATE TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED); INSERT INTO once VALUES (1)");
            let handler = async move |event: Placed, cx: &mut Context| -> HandlerResult {
                let is_guilty = event.0 == 37;
                placed(event, cx).await?;
                match fault {
                    _ if !is_guilty => {}
                    "error" => return Err("refused".into()),
                    "panic" => panic!("a defect"),
                    "ignored error" => drop(sqlx::query("SELECT 1 / 0").execute(cx.db()).await),
                    _ => sqlx::query("INSERT INTO once VALUES (1)").execute(cx.db()).await.map(drop)?,
                }
                Ok(())
            };
            only_event_37_fails(&case, case.builder().handle(handler).with_group_size(64));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn groups_that_deadlock_use_no_attempt() {
        let case = Case::new();
        case.query("CREATE TABLE counters AS SELECT generate_series(0, 6) AS id, 0 AS total");
        let events: u32 = workload(250, 250, 1_000);
        (0..events).for_each(|number| drop(case.queue.send(&event_of(number % 100, "placed", number))));
        let count = async |event: Placed, cx: &mut Context| -> HandlerResult {
            let update = sqlx::query("UPDATE counters SET total = total + 1 WHERE id = $1");
            update.bind(i64::from(event.0 * event.0 / 3 % 7)).execute(cx.db()).await?;
            Ok(())
        };
        let _replica = Replica::start(case.builder().handle(count).with_group_size(50));
        case.wait_for(
            "SELECT sum(total), (SELECT count(*) FROM consumer_test.all_events) FROM counters",
            &format!("{events}|0"),
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn batch_is_bounded_by_bytes_and_its_concurrency_counts_calls() {
        #[derive(serde::Deserialize, outbox_consumer::Event)]
        #[event(aggregate_type = "order", event_type = "noted")]
        struct Noted(#[event(aggregate_id)] String);

        static TURN: Semaphore = Semaphore::const_new(1);
        static CONCURRENT_CALLS: AtomicUsize = AtomicUsize::new(0);
        static LARGEST_SLICE: AtomicUsize = AtomicUsize::new(0);
        // The handler observes every call, including those of groups that roll back.
        async fn observe(events: &[Noted], cx: &mut Context) -> HandlerResult {
            let turn = TURN.try_acquire();
            CONCURRENT_CALLS.fetch_add(usize::from(turn.is_err()), SeqCst);
            LARGEST_SLICE.fetch_max(events.len(), SeqCst);
            write(cx, &events.len().to_string()).await
        }
        let case = Case::new();
        let noted = |order: u32| {
            let payload = outbox_consumer::Payload::raw_json(format!("\"{}\"", "x".repeat(100_000)));
            outbox_consumer::NewEvent::new("order", order.to_string(), "noted", payload)
        };
        let _replica =
            Replica::start(case.builder().handle_batch_with(HandlerOptions::default().with_concurrency(1), observe));

        let sent = case.send_backlogs(workload(20, 20, 40), noted, |_| LARGEST_SLICE.load(SeqCst) > 1);
        assert_eq!(number(&case, "SELECT sum(entry::int) FROM ledger"), sent);
        assert!(LARGEST_SLICE.load(SeqCst) <= 10, "{LARGEST_SLICE:?}");
        assert_eq!(CONCURRENT_CALLS.load(SeqCst), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn back_to_back_transactions_keep_the_clock_in_order_and_leave_none_open() {
        let case = Case::new();
        case.query("ALTER TABLE ledger ADD at timestamptz DEFAULT now()");
        let count: u32 = workload(150, 150, 600);
        (0..count).for_each(|number| drop(case.queue.send(&event_of(number % 6, "placed", number))));
        let _replica = Replica::start(case.builder().handle(placed));
        case.wait_for(TRANSACTIONS, &count.to_string());
        let earlier =
            "SELECT count(*) FROM (SELECT at < lag(at) OVER (PARTITION BY entry::int % 6 ORDER BY place) AS is_earlier
                   FROM ledger) AS l WHERE is_earlier";
        assert_eq!(number(&case, earlier), 0);
        let open = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'";
        case.wait_for(open, "0");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn grouping_is_set_per_handler() {
        let paid = async |event: Paid, cx: &mut Context| write(cx, &event.0.to_string()).await;
        let grouping = |grouping| HandlerOptions::default().with_grouping(grouping);
        for is_default in [true, false] {
            let case = Case::new();
            let _replica = Replica::start(if is_default {
                case.builder().with_group_size(100).handle(placed).handle_with(grouping(false), paid)
            } else {
                case.builder().handle_with(grouping(true), placed).handle(paid)
            });
            let either = |number: u32| event(if number % 30 < 20 { "placed" } else { "paid" }, number);
            let sent = case.send_backlogs(30, either, |sent| number(&case, TRANSACTIONS) < sent);
            assert_eq!(case.query(ENTRIES), sequence(sent));
            let paid_in_groups = "SELECT count(*) FROM ledger AS paid JOIN ledger AS other ON other.xmin = paid.xmin
                               WHERE paid.entry::int % 30 >= 20 AND other.place <> paid.place";
            assert_eq!(number(&case, paid_in_groups), 0);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn slices_that_roll_back_or_that_a_wrapper_splits_are_counted() {
        let upsert = async |events: &[Placed], cx: &mut Context| -> HandlerResult {
            if events.len() > 1 {
                Err("cannot affect a row a second time".into())
            } else {
                all_placed(events, cx).await
            }
        };
        for is_wrapped in [false, true] {
            let case = Case::new();
            let builder = case.builder().handle_batch(upsert);
            let wrapper = async |next: Next, cx: &mut Context| next.run(cx).await;
            let replica = Replica::start(if is_wrapped { builder.wrap(wrapper) } else { builder });
            let [reason, other_reason] = if is_wrapped { ["wrapper", "error"] } else { ["error", "wrapper"] };
            let sent = case.send_backlogs(6, |number| event("placed", number), |_| fallbacks(&replica, reason) > 0);
            assert_eq!(case.query(ENTRIES), sequence(sent));
            assert_eq!(fallbacks(&replica, other_reason), 0);
        }
    }

    /// Uses the transaction equally often for every event, but sets nothing for one without a tenant.
    async fn as_tenant(next: Next, cx: &mut Context) -> HandlerResult {
        let set = sqlx::query("SELECT set_config('app.tenant', $1, true) WHERE $1 IS NOT NULL");
        set.bind(cx.event().header("tenant").map(str::to_owned)).execute(cx.db()).await?;
        Ok(next.run(cx).await?)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn event_without_a_tenant_never_gets_that_of_another() {
        let tenant = |event: &outbox_consumer::Envelope| event.header("tenant").map(str::to_owned);
        for way in ["slices", "slices in groups", "groups", "groups without a key"] {
            let case = Case::new();
            case.query("ALTER TABLE ledger ADD tenant text DEFAULT nullif(current_setting('app.tenant', true), '')");
            let builder = case.builder();
            let _replica = Replica::start(match way {
                "slices" => builder.handle_batch(all_placed).wrap_by_key(tenant, as_tenant),
                "slices in groups" => {
                    builder.handle_batch(all_placed).with_group_size(50).wrap_by_key(tenant, as_tenant)
                }
                "groups" => builder.handle(placed).with_group_size(50).wrap_by_key(tenant, as_tenant),
                _ => builder.handle(placed).with_group_size(50).wrap(as_tenant),
            });

            let in_pairs = |number: u32| match number % 4 {
                0 | 1 => event("placed", number).with_header("tenant", "red"),
                _ => event("placed", number),
            };
            let has_key = way != "groups without a key";
            let sent = case.send_backlogs(20, in_pairs, |sent| !has_key || number(&case, TRANSACTIONS) < sent);
            assert_eq!(case.query(ENTRIES), sequence(sent), "{way}");
            let misplaced = "SELECT count(*) FROM ledger WHERE (tenant IS NULL) = (entry::int % 4 < 2)";
            assert_eq!(number(&case, misplaced), 0, "{way}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn batch_handler_that_blocks_its_thread_is_not_rolled_back() {
        static EVENTS_SEEN: AtomicUsize = AtomicUsize::new(0);
        async fn blocking(events: &[Placed], cx: &mut Context) -> HandlerResult {
            EVENTS_SEEN.fetch_add(events.len(), SeqCst);
            // tidy: the thread must be blocked for longer than a group may go unchecked
            tokio::task::block_in_place(|| std::thread::sleep(std::time::Duration::from_secs(1)));
            all_placed(events, cx).await
        }
        let case = Case::new();
        (0..20).for_each(|number| drop(case.queue.send(&event("placed", number))));
        let replica = Replica::start(case.builder().handle_batch(blocking));

        case.wait_for(ENTRIES, &sequence(20));
        assert_eq!(EVENTS_SEEN.load(SeqCst), 20);
        assert_eq!(fallbacks(&replica, "contention"), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn slice_that_deadlocks_is_split_and_uses_no_attempt() {
        let case = Case::new();
        let deadlocking = async |events: &[Placed], cx: &mut Context| -> HandlerResult {
            if events.len() > 1 {
                sqlx::query("DO $$ BEGIN RAISE deadlock_detected; END $$").execute(cx.db()).await?;
            }
            all_placed(events, cx).await
        };
        let replica = Replica::start(case.builder().handle_batch(deadlocking));

        let sent = case.send_backlogs(6, |number| event("placed", number), |_| fallbacks(&replica, "contention") > 0);
        assert_eq!(case.query(ENTRIES), sequence(sent));
    }

    /// Each slice deadlocks unless it runs alone. At full concurrency, nearly all would, and so would their halves.
    #[tokio::test(flavor = "multi_thread")]
    async fn batch_handler_that_deadlocks_gets_fewer_concurrent_slices() {
        static ALONE: Semaphore = Semaphore::const_new(1);
        let case = Case::new();
        let deadlocking = async |events: &[Placed], cx: &mut Context| -> HandlerResult {
            let turn = ALONE.try_acquire();
            sqlx::query("SELECT pg_sleep(0.02)").execute(cx.db()).await?;
            if turn.is_err() && events.len() > 1 {
                sqlx::query("DO $$ BEGIN RAISE deadlock_detected; END $$").execute(cx.db()).await?;
            }
            all_placed(events, cx).await
        };
        (0..1_000).for_each(|number| drop(case.queue.send(&event_of(number, "placed", number))));

        let started = std::time::Instant::now();
        let replica = Replica::start(case.builder().handle_batch(deadlocking).with_group_size(10));
        case.wait_for("SELECT count(*) FROM ledger", "1000");

        // Each time that the limit has grown, after 20 s, up to 8 calls are in flight, and 4 + 2 more follow.
        let limit = 14 * (1 + started.elapsed().as_secs() / 20);
        let deadlocks = fallbacks(&replica, "contention");
        assert!(u64::from(deadlocks) <= limit, "{deadlocks} deadlocks");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn slow_batch_handler_keeps_its_slices() {
        let case = Case::new();
        let slow = async |events: &[Placed], cx: &mut Context| -> HandlerResult {
            sqlx::query("SELECT pg_sleep(0.5)").execute(cx.db()).await?;
            all_placed(events, cx).await
        };
        let _replica = Replica::start(case.builder().handle_batch(slow));
        let sent = case.send_backlogs(4, |number| event("placed", number), |sent| number(&case, TRANSACTIONS) < sent);
        assert_eq!(case.query(ENTRIES), sequence(sent));
    }
}
