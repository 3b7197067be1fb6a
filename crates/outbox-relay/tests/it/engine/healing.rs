//! A failed event is retried until it succeeds, even if it is blocked, and stops nothing else meanwhile.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use outbox_core::{CallMode, Capabilities, Envelope, ErrorKind, PublishError, Publisher, RequestLimits};
use outbox_fixtures::tier::workload;
use outbox_relay::{DestinationState, FanOut, OnDead, Ordering, RouteConfig, RouteStatus};
use outbox_testkit::memory::{Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::crashing_events::crash_twice;
use crate::engine::fixture::{
    MILLI, ROUTE, Running, SECOND, assert_no_attempts_used, assert_no_retries_or_dead_letters, assert_once_in_order,
    config, elapse, insert, run, settled, wait_for,
};

const RETRY_MAX: Duration = Duration::from_secs(20);

/// The first failed attempt blocks an event.
fn blocking() -> RouteConfig {
    config().with_on_dead(OnDead::Block).with_max_attempts(1).with_retry_max(RETRY_MAX).with_poll_interval(SECOND)
}

/// Like [`blocking`], but an event is sent only when its next attempt is due.
fn unprobed() -> RouteConfig {
    blocking().with_retry_initial(RETRY_MAX)
}

/// A webhook-like publisher.
fn endpoint() -> MemoryPublisher {
    let capabilities = Capabilities::CAUTIOUS.with_calls(CallMode::Requests(RequestLimits::new(32).with_per_topic(24)));
    MemoryPublisher::new().with_capabilities(capabilities).with_latency(10 * MILLI)
}

/// Gives this response to the events of aggregates whose ID starts with `bad`, and confirms all others.
fn bad_get(response: Scripted) -> impl Fn(&Envelope, usize) -> Scripted + Send + Sync + 'static {
    move |event, _| if event.aggregate_id.starts_with("bad") { response.clone() } else { Scripted::Confirm }
}

fn failed() -> Scripted {
    Scripted::fail(ErrorKind::Failed)
}

fn ambiguous(kind: ErrorKind) -> Scripted {
    Scripted::Fail(PublishError::new(kind, "500").ambiguous())
}

fn blocked_rows(store: &MemoryStore) -> usize {
    store.view(|view| view.retries().iter().filter(|row| row.blocked).count())
}

fn attempts(store: &MemoryStore, id: i64) -> u32 {
    store.view(|view| view.retry(id).expect("the event has failed").attempts)
}

/// Starts a route, and waits until this many events are blocked and the gauge shows them.
async fn block(config: RouteConfig, store: &MemoryStore, publisher: &Arc<impl Publisher>, events: usize) -> Running {
    let running = run(config, store, publisher);
    while blocked_rows(store) < events {
        elapse(SECOND).await;
    }
    elapse(2 * SECOND).await;
    assert_eq!(running.health.gauges().blocked, events as u64);
    running
}

/// Lets time pass, and asserts that the route is ready throughout.
async fn stays_ready(running: &Running, time: Duration) {
    let is_unready = |status: &RouteStatus| status.not_ready().is_some();
    let became_unready = tokio::time::timeout(time, wait_for(&running.health, is_unready)).await.is_ok();
    assert!(!became_unready, "{:?}", running.health.status());
}

/// A consumer's HTTP handler answers 500 while its database is down. With `responses = "handler"`, that status is not
/// ambiguous, so the outage uses up the attempts of each order's first event.
#[tokio::test(start_paused = true)]
async fn handler_that_answers_500_for_nine_minutes_gets_all_events_in_order_by_default() {
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(|_, _| failed()));
    insert(&store, (0..80).map(|n| n % 40));
    // Fewer idle polls make the test faster. All other settings are the defaults.
    let running = run(RouteConfig::new(ROUTE).with_poll_interval(5 * SECOND), &store, &publisher);

    // The backoff is random. The nine waits between ten attempts take at most 1 + 2 + … + 256 = 511 s.
    elapse(9 * 60 * SECOND).await;
    assert_eq!(blocked_rows(&store), 40);

    publisher.set_script(|_, _| Scripted::Confirm);
    elapse(5 * SECOND).await;
    assert_once_in_order(&store, &publisher, 80);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failing_retries_keep_the_event_blocked_and_the_quiet_route_ready() {
    let responses = [
        failed(),
        ambiguous(ErrorKind::Failed),
        ambiguous(ErrorKind::Misconfigured),
        ambiguous(ErrorKind::Unconfirmed),
        Scripted::Forget,
    ];
    for response in responses {
        let store = MemoryStore::new();
        let publisher = Arc::new(endpoint().with_script(bad_get(failed())));
        insert(&store, ["bad", "bad"]);
        let running = block(unprobed(), &store, &publisher, 1).await;

        // Each retry takes long enough for the gauge to be updated meanwhile.
        for attempt in 2..6 {
            let hold = Hold::new();
            publisher.set_script(bad_get(Scripted::hold(&hold, response.clone())));
            for second in 0..RETRY_MAX.as_secs() + 3 {
                stays_ready(&running, SECOND).await;
                assert_eq!((blocked_rows(&store), running.health.gauges().blocked), (1, 1));
                assert!(second > 10 || publisher.view(|view| view.in_flight()) == 0, "{response:?}: sent too early");
            }
            hold.release();
            stays_ready(&running, 3 * SECOND).await;
            assert_eq!(attempts(&store, 1), attempt, "{response:?}");
        }
        assert_eq!(running.health.counters().blocked, 1);

        publisher.set_script(|_, _| Scripted::Confirm);
        stays_ready(&running, RETRY_MAX + 2 * SECOND).await;
        assert_once_in_order(&store, &publisher, 2);
        assert_eq!(running.health.gauges().blocked, 0);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_that_a_retry_meets_is_reported_until_it_ends() {
    for afterwards in [ambiguous(ErrorKind::Failed), Scripted::fail(ErrorKind::Rejected)] {
        let store = MemoryStore::new();
        let publisher = Arc::new(endpoint().with_script(bad_get(failed())));
        insert(&store, ["bad"]);
        let running = block(blocking(), &store, &publisher, 1).await;

        publisher.set_down();
        elapse(3 * RETRY_MAX).await;
        assert!(matches!(running.health.status().destination, DestinationState::Paused(_)));
        assert_eq!((attempts(&store, 1), blocked_rows(&store)), (1, 1));

        publisher.set_script(bad_get(afterwards));
        publisher.set_up();
        elapse(5 * SECOND).await;
        stays_ready(&running, 2 * RETRY_MAX).await;
        assert_eq!(blocked_rows(&store), 1);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_events_drain_within_seconds_of_a_fix_even_after_a_restart() {
    for restarts in [false, true] {
        let store = MemoryStore::new();
        let mut publisher = Arc::new(endpoint().with_script(bad_get(Scripted::fail(ErrorKind::Rejected))));
        insert(&store, (0..600).map(|n| format!("bad{}", n % 300)));
        let defaults = || config().with_poll_interval(SECOND);
        let mut running = block(defaults(), &store, &publisher, 300).await;
        elapse(60 * SECOND).await;

        if restarts {
            running.stop().await;
            publisher = Arc::new(endpoint());
            running = run(defaults(), &store, &publisher);
        }
        publisher.set_script(|_, _| Scripted::Confirm);
        elapse(4 * SECOND).await;
        assert_once_in_order(&store, &publisher, 600);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn requested_delay_holds_while_others_are_woken_and_after_a_restart() {
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(|event, _| {
        let error = PublishError::new(ErrorKind::Failed, "no");
        Scripted::Fail(if event.id == 1 { error.with_retry_delay(60 * SECOND) } else { error })
    }));
    insert(&store, 0..5);
    let running = run(config(), &store, &publisher);
    elapse(10 * SECOND).await;

    publisher.set_script(|_, _| Scripted::Confirm);
    elapse(10 * SECOND).await;
    running.stop().await;
    let publisher = Arc::new(endpoint());
    let running = run(config(), &store, &publisher);
    elapse(39 * SECOND).await;
    assert_eq!(store.view(|view| view.ids()), [1]);

    elapse(2 * SECOND).await;
    assert_once_in_order(&store, &publisher, 1);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn route_is_ready_again_once_an_ambiguous_failure_has_become_a_rejection() {
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(bad_get(ambiguous(ErrorKind::Failed))));
    insert(&store, ["bad"]);
    let running = run(blocking(), &store, &publisher);
    running.status(|status| status.not_ready().is_some() && store.view(|view| view.retry(1).is_some())).await;

    publisher.set_script(bad_get(Scripted::fail(ErrorKind::Rejected)));
    elapse(6 * SECOND).await;
    stays_ready(&running, RETRY_MAX).await;
    running.stop().await;
}

/// A new owner does not know the topics of stored failures, so at first these events have one cause.
#[tokio::test(start_paused = true)]
async fn retry_that_waits_for_a_paused_topic_holds_up_no_other() {
    let store = MemoryStore::new();
    let by_aggregate = || MemoryPublisher::new().with_topic(|event| event.aggregate_id[..1].to_owned());
    insert(&store, (0..20).flat_map(|n| [format!("a{n}"), format!("b{n}")]));
    block(blocking(), &store, &Arc::new(by_aggregate().with_script(|_, _| failed())), 40).await.stop().await;

    let missing = PublishError::new(ErrorKind::Misconfigured, "no queue").with_topic("a");
    let publisher = Arc::new(by_aggregate().with_script(move |event, _| match &event.aggregate_id[..1] {
        "a" => Scripted::Fail(missing.clone()),
        _ => Scripted::Confirm,
    }));
    insert(&store, (20..60).map(|n| format!("a{n}")));
    let running = run(blocking(), &store, &publisher);
    elapse(RETRY_MAX + 5 * SECOND).await;
    assert_eq!(publisher.delivered_ids().len(), 20);
    running.stop().await;
}

/// The events that can never succeed are older, and fail in the same way as the others.
#[tokio::test(start_paused = true)]
async fn hopeless_events_get_few_requests_and_do_not_keep_others_from_healing() {
    let hopeless = workload(500, 1_500, 10_000);
    let rejected = || Scripted::fail(ErrorKind::Rejected);
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(move |_, _| rejected()));
    insert(&store, (0..hopeless).map(|n| format!("bad{n}")));
    let running = block(blocking().with_retry_max(SECOND), &store, &publisher, hopeless).await;

    // All are due again every second. Each has had a retry by the end.
    let seconds = hopeless as u64 / 10 + 10;
    let before = publisher.view(|view| view.publishes());
    elapse(Duration::from_secs(seconds)).await;
    let requests = publisher.view(|view| view.publishes()) - before;
    assert!(requests <= 10 * seconds + 100, "{requests} requests in {seconds} s");

    insert(&store, 0..20);
    elapse(SECOND + 100 * MILLI).await;
    assert_eq!(blocked_rows(&store), hopeless + 20);
    publisher.set_script(bad_get(rejected()));
    elapse(10 * SECOND).await;
    assert_eq!(publisher.delivered_ids().len(), 20);
    running.stop().await;
}

/// One event in five is of a tenant that is down. The first delay concerns the whole URL, for all that the relay knows.
#[tokio::test(start_paused = true)]
async fn delay_that_one_tenant_keeps_getting_soon_holds_only_its_own_events() {
    let store = MemoryStore::new();
    let refusal = PublishError::new(ErrorKind::Throttled, "503").with_retry_delay(5 * SECOND);
    let publisher = Arc::new(endpoint().with_script(bad_get(Scripted::Fail(refusal))));
    let running = run(config(), &store, &publisher);

    for round in 0..60 {
        insert(&store, [format!("bad{round}")]);
        insert(&store, 4 * round..4 * (round + 1));
        elapse(500 * MILLI).await;
        assert!(round < 30 || publisher.delivered_ids().len() == 4 * (round + 1), "round {round}");
    }
    running.stop().await;
}

/// As when one tenant is down.
#[tokio::test(start_paused = true)]
async fn aggregates_that_are_refused_do_not_stop_the_others() {
    let throttled = || PublishError::new(ErrorKind::Throttled, "503");
    for (error, refused) in [(throttled(), 200), (throttled().with_retry_delay(2 * SECOND), 3)] {
        let store = MemoryStore::new();
        let publisher = Arc::new(endpoint().with_script(bad_get(Scripted::Fail(error))));
        insert(&store, (0..refused).map(|n| format!("bad{n}")));
        let running = run(config(), &store, &publisher);

        for healthy in 1..=100 {
            insert(&store, [healthy]);
            elapse(300 * MILLI).await;
            let delivered = publisher.delivered_ids().len();
            assert!(delivered == healthy || (healthy < 60 && delivered + 15 > healthy), "{delivered} of {healthy}");
        }
        assert_no_attempts_used(&store);

        publisher.set_script(|_, _| Scripted::Confirm);
        elapse(5 * SECOND).await;
        assert_once_in_order(&store, &publisher, refused + 100);
        running.stop().await;
    }
}

/// At one request at a time, the refusals would take 30 s.
#[tokio::test(start_paused = true)]
async fn burst_of_refused_aggregates_delays_the_others_only_as_a_backlog_does() {
    let store = MemoryStore::new();
    let refusal = Scripted::Fail(PublishError::new(ErrorKind::Throttled, "503"));
    let publisher = Arc::new(endpoint().with_script(bad_get(refusal)));
    insert(&store, (0..3_000).map(|n| format!("bad{n}")));
    let running = run(config(), &store, &publisher);

    for healthy in 1..=80 {
        insert(&store, [healthy]);
        elapse(100 * MILLI).await;
        let delivered = publisher.delivered_ids().len();
        assert!(delivered == healthy || healthy < 60, "{delivered} of {healthy}");
    }
    assert_no_attempts_used(&store);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn next_owner_keeps_the_schedule_even_if_it_allows_more_attempts() {
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(bad_get(failed())));
    insert(&store, ["bad", "bad"]);
    block(blocking(), &store, &publisher, 1).await.kill().await;
    store.end_leases(ROUTE);

    let running = run(blocking().with_max_attempts(100), &store.another_relay(), &publisher);
    elapse(RETRY_MAX / 2).await;
    assert_eq!(attempts(&store, 1), 1);
    elapse(RETRY_MAX).await;
    assert_eq!((attempts(&store, 1), blocked_rows(&store)), (2, 1));

    publisher.set_script(|_, _| Scripted::Confirm);
    elapse(RETRY_MAX).await;
    assert_once_in_order(&store, &publisher, 2);
    running.stop().await;
}

/// After two crashes, each event is sent alone under a crash marker, which overwrites its retry row.
#[tokio::test(start_paused = true)]
async fn crash_during_a_retry_leaves_the_event_blocked_and_due_again() {
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(bad_get(failed())));
    insert(&store, ["bad", "bad"]);
    block(blocking(), &store, &publisher, 1).await.stop().await;
    crash_twice(&blocking(), &store).await;
    elapse(RETRY_MAX).await;

    let publisher = Arc::new(endpoint().with_script(bad_get(Scripted::hold(&Hold::new(), failed()))));
    let running = run(blocking(), &store, &publisher);
    store.wait_until(|view| view.retry(1).is_some_and(|row| row.crashes == 1)).await;
    running.kill().await;
    store.end_leases(ROUTE);
    assert_eq!(blocked_rows(&store), 1);

    publisher.set_script(|_, _| Scripted::Confirm);
    let running = run(blocking(), &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 2);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn evicted_events_stay_visible_and_drain_in_order() {
    for ordering in [Ordering::Aggregate, Ordering::None] {
        let store = MemoryStore::new();
        let publisher = Arc::new(MemoryPublisher::new().with_ordered_batches(10).with_script(bad_get(failed())));
        insert(&store, (0..300).map(|n| format!("bad{}", n % 100)));
        let events = if ordering == Ordering::Aggregate { 100 } else { 300 };
        let running = block(blocking().with_ordering(ordering).with_queue_events(20), &store, &publisher, events).await;

        for _ in 0..4 * RETRY_MAX.as_secs() {
            elapse(SECOND).await;
            assert_eq!(running.health.gauges().blocked, events as u64);
        }
        assert!(store.view(|view| view.retries().iter().all(|row| (2..=5).contains(&row.attempts))), "{ordering:?}");

        publisher.set_script(|_, _| Scripted::Confirm);
        elapse(5 * SECOND).await;
        publisher.view(|view| {
            assert_eq!((view.delivered().len(), view.copies()), (300, 0));
            assert!(ordering == Ordering::None || view.inversions().is_empty());
        });
        assert_no_retries_or_dead_letters(&store);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_blocked_events_do_not_delay_healthy_ones() {
    let events = workload(1_100, 1_200, 5_000);
    for hangs in [false, true] {
        let hold = Hold::new();
        let response = if hangs { Scripted::hold(&hold, failed()) } else { ambiguous(ErrorKind::Failed) };
        let store = MemoryStore::new();
        let publisher = Arc::new(endpoint().with_script(bad_get(failed())));
        insert(&store, (0..events).map(|n| format!("bad{n}")));
        let config = blocking().with_poll_interval(50 * MILLI).with_publish_timeout(120 * SECOND);
        let running = block(config, &store, &publisher, events).await;

        // The first healthy event comes only once all blocked ones are due.
        publisher.set_script(bad_get(response));
        stays_ready(&running, RETRY_MAX + 5 * SECOND).await;
        for healthy in 1..=10 {
            insert(&store, [healthy]);
            stays_ready(&running, 200 * MILLI).await;
            assert_eq!(publisher.delivered_ids().len(), healthy);
            stays_ready(&running, SECOND).await;
        }

        publisher.set_script(|_, _| Scripted::Confirm);
        hold.release();
        let repaired = Instant::now();
        while store.view(|view| view.pending()) > 0 {
            elapse(SECOND).await;
            assert!(repaired.elapsed() < 15 * SECOND, "{} are left", blocked_rows(&store));
        }
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn event_that_is_discarded_behind_a_blocked_one_is_not_sent() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_ordered_batches(10).with_script(bad_get(failed())));
    insert(&store, ["bad"; 3]);
    let running = block(blocking(), &store, &publisher, 1).await;

    assert!(store.delete_event(2));
    publisher.set_script(|_, _| Scripted::Confirm);
    settled(&store).await;
    assert_eq!(publisher.delivered_ids(), [1, 3]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retries_go_only_to_the_destination_of_a_fan_out_that_lacks_the_event() {
    let store = MemoryStore::new();
    let healthy = Arc::new(MemoryPublisher::new());
    let broken = Arc::new(MemoryPublisher::new().with_script(bad_get(failed())));
    let destinations: [(&str, Arc<dyn Publisher>); 2] =
        [("healthy", Arc::clone(&healthy) as _), ("broken", Arc::clone(&broken) as _)];
    let fan_out = Arc::new(FanOut::new(destinations).expect("the names are valid"));
    insert(&store, ["bad", "bad"]);
    let running = block(blocking(), &store, &fan_out, 1).await;

    broken.set_script(bad_get(ambiguous(ErrorKind::Failed)));
    stays_ready(&running, 3 * RETRY_MAX).await;
    assert_eq!(attempts(&store, 1), 4);

    broken.set_script(|_, _| Scripted::Confirm);
    settled(&store).await;
    assert_once_in_order(&store, &healthy, 2);
    assert_once_in_order(&store, &broken, 2);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn limit_of_an_error_blocks_the_event_and_its_delay_still_holds() {
    for delay in [RETRY_MAX / 2, 2 * RETRY_MAX] {
        let store = MemoryStore::new();
        let sent_at = Arc::new(Mutex::new(Vec::new()));
        let record = Arc::clone(&sent_at);
        let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| {
            record.lock().expect("the mutex is not poisoned").push(Instant::now());
            Scripted::Fail(PublishError::new(ErrorKind::Failed, "no").with_max_attempts(1).with_retry_delay(delay))
        }));
        insert(&store, ["a"]);
        let running = block(blocking().with_max_attempts(10), &store, &publisher, 1).await;

        elapse(3 * delay).await;
        running.stop().await;
        let sent_at = sent_at.lock().expect("the mutex is not poisoned");
        let gaps: Vec<_> = sent_at.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
        assert_eq!(gaps, [delay.as_secs(); 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_switch_to_continue_the_next_attempt_delivers_or_dead_letters_the_event() {
    let store = MemoryStore::new();
    let publisher = Arc::new(endpoint().with_script(|_, _| failed()));
    insert(&store, ["bad", "repaired"]);
    block(blocking(), &store, &publisher, 2).await.stop().await;

    let publisher = Arc::new(endpoint().with_script(bad_get(failed())));
    let running = run(blocking().with_on_dead(OnDead::Continue), &store, &publisher);
    settled(&store).await;
    let dead = store.view(|view| view.dead_letters().iter().map(|dead| dead.envelope.id).collect::<Vec<_>>());
    assert_eq!((dead, publisher.delivered_ids()), (vec![1], vec![2]));
    running.stop().await;
}
