//! Log volume: an outage or a burst of failures must not flood the log.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use outbox_core::{ErrorKind, PublishError, StoreErrorKind};
use outbox_fixtures::tier::workload;
use outbox_relay::{OnDead, Relay};
use outbox_testkit::memory::{Call, Fault, MemoryPublisher, MemoryStore, Scripted};
use tokio_util::sync::CancellationToken;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Metadata, Subscriber};

use crate::engine::fixture::{SECOND, config, dead_lettering, elapse, insert, run};

/// A subscriber that collects this thread's log messages.
#[derive(Debug, Default, Clone)]
struct LogCapture(Arc<Mutex<Vec<String>>>);

struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        } else if field.name() == "seconds" {
            self.0 += &format!(" seconds={value:?}");
        }
    }
}

static SPANS: AtomicUsize = AtomicUsize::new(1);

impl Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(SPANS.fetch_add(1, Relaxed) as u64)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut message = Message(String::new());
        event.record(&mut message);
        self.0.lock().expect("the mutex is not poisoned").push(message.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

impl LogCapture {
    fn begin() -> (Self, DefaultGuard) {
        let lines = Self::default();
        let guard = tracing::subscriber::set_default(lines.clone());
        (lines, guard)
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().expect("the mutex is not poisoned"))
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_event_is_logged_when_it_becomes_blocked_and_when_it_is_delivered() {
    let (lines, _guard) = LogCapture::begin();
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, nth| match nth {
        ..=10 => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    }));
    insert(&store, ["a"]);
    let config = config().with_on_dead(OnDead::Block).with_max_attempts(1).with_retry_max(SECOND);
    let running = run(config, &store, &publisher);

    publisher.wait_for(1).await;
    running.stop().await;
    let logged: Vec<_> = lines.take().into_iter().filter(|line| line.contains("blocked")).collect();
    assert!(logged.len() == 2 && logged[1].contains("was delivered"), "{logged:?}");
}

/// A failure to move due scheduled events to the outbox is not logged during a database outage, which the routes
/// already log.
#[tokio::test(start_paused = true)]
async fn promotion_failures_are_logged_a_few_times_per_minute() {
    let (lines, _guard) = LogCapture::begin();
    let store = MemoryStore::new();
    let mut config = config();
    config.poll_interval = SECOND;
    let relay = Relay::builder(Arc::new(store.clone())).publish(config, Arc::new(MemoryPublisher::new()));
    let (relay, shutdown) = (relay.build().expect("a valid config"), CancellationToken::new());
    let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    let logged = async |about: &str| {
        elapse(60 * SECOND).await;
        lines.take().iter().filter(|line| line.contains(about)).count()
    };
    assert_eq!(logged("scheduled").await, 0);
    store.set_down(StoreErrorKind::Unavailable);
    assert_eq!(logged("scheduled").await, 0);
    store.set_up();
    assert_eq!((logged("the database has recovered").await, logged("scheduled").await), (1, 0));
    (0..12).for_each(|_| store.script(Call::Promote, Fault::Refuse(StoreErrorKind::Unprepared)));
    assert!((2..=4).contains(&logged("the table `scheduled` is").await));
    assert_eq!(logged("the table `scheduled` has recovered").await, 1);
    shutdown.cancel();
    running.await.expect("run does not panic").expect("the run succeeds");
}

#[tokio::test(start_paused = true)]
async fn full_broker_queue_is_logged_a_few_times_per_minute() {
    let (lines, _guard) = LogCapture::begin();
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::fail(ErrorKind::Throttled)));
    let running = run(config(), &store, &publisher);
    running.status(|status| status.not_ready().is_none()).await;
    assert!(lines.take().iter().any(|line| line.contains("owns the route")), "the subscriber captures messages");
    insert(&store, 0..50);
    elapse(60 * SECOND).await;
    let logged = lines.take();
    assert!((1..=6).contains(&logged.len()), "{logged:?}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn dead_letter_log_messages_are_rate_limited() {
    let (lines, _guard) = LogCapture::begin();
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::fail(ErrorKind::Rejected)));
    let running = run(dead_lettering(), &store, &publisher);
    insert(&store, 0..5_000);
    store.wait_until(|view| view.dead_letters().len() == 5_000).await;
    elapse(30 * SECOND).await;
    let logged = lines.take();
    let of = |text: &str| logged.iter().filter(|line| line.contains(text)).count();
    assert_eq!((of("dead-lettering it"), of("suppressed log messages")), (20, 1), "{logged:?}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn paused_topic_log_messages_are_rate_limited() {
    let (lines, _guard) = LogCapture::begin();
    let store = MemoryStore::new();
    let publisher = MemoryPublisher::new().with_topic(|event| event.aggregate_id.clone()).with_script(|event, _| {
        let missing = PublishError::new(ErrorKind::Misconfigured, "no exchange");
        Scripted::Fail(missing.with_topic(event.aggregate_id.clone()))
    });
    let running = run(config(), &store, &Arc::new(publisher));
    // Each number of topics would exceed the limits asserted below if each topic were logged.
    let topics = workload(80, 100, 2_000);
    insert(&store, 0..topics);
    elapse(workload(10, 30, 60) * SECOND).await;
    let logged = lines.take();
    let paused = logged.iter().filter(|line| line.contains("topic paused")).count();
    assert!((1..=60).contains(&paused), "{paused} lines");
    assert!(logged.len() < 70, "{} lines", logged.len());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn very_slow_read_makes_the_relay_not_ready_and_its_full_duration_is_logged() {
    let (lines, _guard) = LogCapture::begin();
    let store = MemoryStore::new();
    let running = run(config(), &store, &Arc::new(MemoryPublisher::new()));
    elapse(SECOND).await;
    store.script(Call::Read, Fault::Delay(19 * SECOND));
    elapse(8 * SECOND).await;
    assert!(running.health.status().not_ready().unwrap().contains("no response"));
    elapse(12 * SECOND).await;
    assert_eq!(running.health.status().not_ready(), None);
    assert!(lines.0.lock().unwrap().iter().any(|line| line.contains("seconds=19.")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn call_that_is_cut_at_shutdown_is_logged() {
    let (lines, _guard) = LogCapture::begin();
    for (grace, cut) in [(20 * SECOND, 1), (30 * SECOND, 0)] {
        let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new().with_latency(25 * SECOND)));
        insert(&store, ["a"]);
        let running = run(config().with_shutdown_grace(grace), &store, &publisher);
        publisher.wait_for(1).await;
        running.stop().await;
        assert_eq!(lines.take().iter().filter(|line| line.contains("outlasted shutdown_grace")).count(), cut);
        assert_eq!(store.view(|view| view.pending()), cut);
    }
}
