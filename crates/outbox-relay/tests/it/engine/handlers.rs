//! A handler that is down or slow holds only its own event type.

use std::borrow::Cow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    CallMode, Capabilities, Envelope, ErrorKind, NewEvent, Payload, PublishError, PublishReport, Publisher,
    RequestLimits,
};
use outbox_relay::DestinationState;
use outbox_testkit::memory::{Call, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, Running, SECOND, assert_no_retries_or_dead_letters, assert_once_in_order, config, dead_lettering, elapse,
    run, settled,
};

/// A consumer's handlers. The event types `mail` and `quick` take 5 ms, and all others 2 s.
#[derive(Debug)]
struct Handlers {
    mail: MemoryPublisher,
    quick: MemoryPublisher,
    slow: MemoryPublisher,
}

impl Handlers {
    fn new() -> Arc<Self> {
        let taking = |latency| MemoryPublisher::new().with_latency(latency);
        Arc::new(Self { mail: taking(5 * MILLI), quick: taking(5 * MILLI), slow: taking(2 * SECOND) })
    }

    /// Returns the longest that any of 20 quick events waits for its handler.
    async fn longest_quick_wait(&self, store: &MemoryStore) -> Duration {
        let mut longest = Duration::ZERO;
        for n in 0..20 {
            let started = Instant::now();
            insert(store, "quick", [n]);
            self.quick.wait_for(n + 1).await;
            longest = longest.max(started.elapsed());
            elapse(330 * MILLI).await;
        }
        longest
    }
}

#[async_trait]
impl Publisher for Handlers {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_calls(CallMode::Handlers(RequestLimits::new(8).with_per_topic(6)))
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(&event.event_type)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        match events[0].event_type.as_str() {
            "mail" => self.mail.publish(events).await,
            "quick" => self.quick.publish(events).await,
            _ => self.slow.publish(events).await,
        }
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.mail.check().await
    }

    async fn close(&self) {}
}

/// Inserts events whose aggregate type is their event type.
fn insert(store: &MemoryStore, event_type: &str, aggregates: impl IntoIterator<Item = usize>) {
    for aggregate in aggregates {
        store.insert(&NewEvent::new(event_type, aggregate.to_string(), event_type, Payload::raw_json("{}")));
    }
}

fn mail_outage(event: &Envelope) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("cannot send mail {}", event.id)).with_topic("mail")
}

#[tokio::test(start_paused = true)]
async fn backlogs_of_a_dead_and_a_slow_handler_delay_no_other_even_if_they_exceed_memory() {
    let few_events = config().with_window(20).with_batch_size(50).with_queue_events(100);
    let few_bytes = config().with_max_batch_bytes(16_000).with_queue_bytes(32_000);
    for config in [config(), few_events, few_bytes] {
        let (store, handlers) = (MemoryStore::new(), Handlers::new());
        handlers.mail.set_script(|event, _| Scripted::Fail(mail_outage(event)));
        insert(&store, "mail", 0..1_000);
        insert(&store, "slow", 0..1_000);
        let running = run(config, &store, &handlers);
        elapse(3 * SECOND).await;
        let mail_calls = || u32::try_from(handlers.mail.view(|view| view.publishes())).unwrap();
        let (calls_before, started) = (mail_calls(), Instant::now());
        let longest = handlers.longest_quick_wait(&store).await;
        assert!(longest < 100 * MILLI, "{longest:?}");
        let probes = mail_calls() - calls_before;
        assert!(probes > 0 && (probes - 1) * SECOND <= started.elapsed(), "{probes}");
        assert!(handlers.slow.delivered().len() >= 24, "the slow handler stays busy");
        let status = running.health.status();
        assert_eq!(status.not_ready(), None);
        let DestinationState::TopicsPaused(1, cause) = &status.destination else { panic!("{status:?}") };
        assert!(cause.starts_with("event type `mail`: "), "{cause}");
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn spilled_backlog_of_a_slow_handler_is_handled_in_order_at_full_speed() {
    let (store, handlers) = (MemoryStore::new(), Handlers::new());
    insert(&store, "slow", (0..144).map(|n| n % 72));
    let started = Instant::now();
    let running = run(config().with_batch_size(10).with_queue_events(20), &store, &handlers);
    settled(&store).await;
    assert!(started.elapsed() < 56 * SECOND, "24 rounds of 2 s took {:?}", started.elapsed());
    assert_once_in_order(&store, &handlers.slow, 144);
    let spilled = running.health.counters().spilled;
    assert!((1..4 * 144).contains(&spilled), "{spilled}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn several_slow_handlers_leave_room_for_a_quick_one() {
    let (store, handlers) = (MemoryStore::new(), Handlers::new());
    for event_type in ["export", "render", "report"] {
        insert(&store, event_type, 0..80);
    }
    let running = run(config(), &store, &handlers);
    // The first handler takes the whole share, and gives up slots only as its calls end.
    elapse(7 * SECOND).await;
    let longest = handlers.longest_quick_wait(&store).await;
    assert!(longest < 100 * MILLI, "{longest:?}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn aggregates_take_turns_within_a_handlers_own_concurrency() {
    for concurrency in [1, 7] {
        let (store, handlers) = (MemoryStore::new(), Handlers::new());
        insert(&store, "quick", (0..100).map(|n| n % 10));
        let running = run(config().with_topic_concurrency("quick", concurrency), &store, &handlers);
        settled(&store).await;
        assert_eq!(handlers.quick.view(|view| view.most_in_flight()), concurrency);
        assert!(handlers.quick.delivered()[..20].iter().any(|event| event.aggregate_id == "9"));
        running.stop().await;
    }
}

struct Replica {
    handlers: Arc<Handlers>,
    store: MemoryStore,
    running: Running,
}

impl Replica {
    /// Returns once each has its share of the buckets.
    async fn start<const N: usize>(store: &MemoryStore) -> [Self; N] {
        let replicas = [(); N].map(|()| {
            let (store, handlers) = (store.another_relay(), Handlers::new());
            Self { running: run(config().with_poll_interval(200 * MILLI), &store, &handlers), handlers, store }
        });
        elapse(15 * SECOND).await;
        replicas
    }

    fn break_mail(&self) {
        self.handlers.mail.set_script(|event, _| Scripted::Fail(mail_outage(event)));
    }

    fn repair_mail(&self) {
        self.handlers.mail.set_script(|_, _| Scripted::Confirm);
    }

    fn is_ready(&self) -> bool {
        self.running.health.status().not_ready().is_none()
    }

    /// Counts the calls that change which buckets it owns.
    fn moves(&self) -> u64 {
        [Call::Release, Call::GiveBack, Call::TakeMore].map(|call| self.store.calls(call)).iter().sum()
    }
}

/// Writes ten events of each type every second.
async fn write_for(store: &MemoryStore, event_types: &[&str], seconds: usize) {
    for second in 0..seconds {
        for event_type in event_types {
            insert(store, event_type, 10 * second..10 * (second + 1));
        }
        elapse(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_whose_handler_is_down_yield_although_their_other_handlers_work() {
    let store = MemoryStore::new();
    let replicas = Replica::start::<3>(&store).await;
    replicas[1..].iter().for_each(Replica::break_mail);
    write_for(&store, &["mail", "quick"], 10).await;
    write_for(&store, &["quick"], 25).await;
    assert_eq!(replicas[0].handlers.mail.delivered().len(), 100);
    assert_eq!(replicas.each_ref().map(Replica::is_ready), [true, false, false]);

    replicas.iter().for_each(Replica::repair_mail);
    write_for(&store, &["mail"], 30).await;
    assert!(replicas.iter().all(Replica::is_ready));
    assert_no_retries_or_dead_letters(&store);
}

#[tokio::test(start_paused = true)]
async fn outage_of_a_handler_on_all_replicas_moves_nothing_until_one_recovers() {
    let store = MemoryStore::new();
    let replicas = Replica::start::<2>(&store).await;
    let moves = replicas.each_ref().map(Replica::moves);
    replicas.iter().for_each(Replica::break_mail);
    insert(&store, "mail", 0..40);
    write_for(&store, &["quick"], 30).await;
    assert_eq!(replicas.each_ref().map(Replica::moves), moves);
    assert!(replicas.iter().all(Replica::is_ready));

    replicas[0].repair_mail();
    write_for(&store, &["quick"], 40).await;
    assert_eq!(replicas[0].handlers.mail.delivered().len(), 40);
}

#[tokio::test(start_paused = true)]
async fn lone_event_of_a_dead_handler_stops_moving_and_holds_its_aggregate() {
    let store = MemoryStore::new();
    let replicas = Replica::start::<3>(&store).await;
    replicas.iter().for_each(Replica::break_mail);
    insert(&store, "mail", [1]);
    store.insert(&NewEvent::new("mail", "1", "slow", Payload::raw_json("{}")));
    write_for(&store, &["quick"], 120).await;
    let moves = replicas.each_ref().map(Replica::moves);
    write_for(&store, &["quick"], 60).await;
    assert_eq!(replicas.each_ref().map(Replica::moves), moves);
    assert!(replicas.iter().all(|replica| replica.is_ready() && replica.handlers.slow.delivered().is_empty()));

    replicas.iter().for_each(Replica::repair_mail);
    settled(&store).await;
    assert_no_retries_or_dead_letters(&store);
}

#[tokio::test(start_paused = true)]
async fn outage_that_names_no_handler_pauses_all() {
    let (store, handlers) = (MemoryStore::new(), Handlers::new());
    let running = run(config(), &store, &handlers);
    running.status(|status| status.destination == DestinationState::Up).await;
    handlers.mail.set_down();
    insert(&store, "mail", [1]);
    running.status(|status| matches!(status.destination, DestinationState::Paused(_))).await;
    insert(&store, "quick", [1]);
    elapse(5 * SECOND).await;
    assert!(running.health.status().not_ready().is_some());
    assert!(handlers.quick.delivered().is_empty());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn handler_reads_its_attempt_and_chooses_its_delays_and_attempts() {
    let (store, handlers) = (MemoryStore::new(), Handlers::new());
    let calls = Arc::new(Mutex::new(Vec::new()));
    let (seen, started) = (Arc::clone(&calls), Instant::now());
    handlers.mail.set_script(move |event, nth| {
        seen.lock().unwrap().push((event.attempt, started.elapsed().as_secs()));
        let error = if nth == 2 { mail_outage(event) } else { PublishError::new(ErrorKind::Failed, "bounced") };
        Scripted::Fail(error.with_retry_delay(7 * SECOND).with_max_attempts(3))
    });
    insert(&store, "mail", [1]);
    let running = run(dead_lettering().with_max_attempts(1), &store, &handlers);
    store.wait_until(|view| view.dead_letters().len() == 1).await;
    assert_eq!(*calls.lock().unwrap(), [(1, 0), (2, 7), (2, 14), (3, 21)]);
    running.stop().await;
}
