//! Detection of stuck routes, containment of publisher panics, and lease release on shutdown.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, StoreErrorKind};
use outbox_relay::Relay;
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::engine::fixture::{SECOND, config, dead_lettering, elapse, insert, run, settled, wait_for};

#[tokio::test(start_paused = true)]
async fn route_is_not_reported_as_stuck_while_idle_awaiting_the_database_or_in_an_outage() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, _| match event.aggregate_id.as_str() {
        "waits" => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    }));
    let mut config = config();
    (config.retry_initial, config.retry_max) = (3600 * SECOND, 3600 * SECOND);
    config.poll_interval = 3600 * SECOND;
    insert(&store, ["waits"]);
    let running = run(config, &store, &publisher);
    let never_stuck = async |what: &str| {
        let turns = running.health.turns();
        for _ in 0..60 {
            elapse(SECOND).await;
            assert!(!running.health.is_stuck(5 * SECOND), "{what}");
        }
        let turns = running.health.turns() - turns;
        assert!((20..1_000).contains(&turns), "{what}: {turns} loop iterations in a minute");
    };
    running.status(|status| status.not_ready().is_none()).await;
    never_stuck("idle").await;
    let hangs = Hold::new();
    for call in [Call::Renew, Call::RetryStates] {
        store.script(call, Fault::HoldBefore(hangs.clone()));
    }
    never_stuck("hanging store calls").await;
    hangs.release();
    publisher.set_down();
    store.set_down(StoreErrorKind::Unavailable);
    never_stuck("two outages").await;
    store.set_up();
    publisher.set_up();
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stalled_loop_is_reported_as_stuck_until_it_resumes() {
    let store = MemoryStore::new();
    let hangs = Hold::new();
    store.script(Call::Acquire, Fault::HoldBefore(hangs.clone()));
    let running = run(config(), &store, &Arc::new(MemoryPublisher::new()));
    hangs.reached().await;
    elapse(29 * SECOND).await;
    assert!(!running.health.is_stuck(30 * SECOND));
    elapse(2 * SECOND).await;
    assert!(running.health.is_stuck(30 * SECOND));
    hangs.release();
    running.status(|status| status.owner).await;
    assert!(!running.health.is_stuck(30 * SECOND));
    let health = running.health.clone();
    running.stop().await;
    elapse(60 * SECOND).await;
    assert!(!health.is_stuck(30 * SECOND), "a stopped route is not stuck");
}

/// Panics when asked for the topic of one aggregate.
#[derive(Debug)]
struct NoTopic(MemoryPublisher);

#[async_trait]
impl Publisher for NoTopic {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        assert_ne!(event.aggregate_id, "bad", "no topic for this one");
        self.0.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.0.publish(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.0.check().await
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn panic_in_topic_lookup_counts_as_a_failed_attempt_of_the_event() {
    let store = MemoryStore::new();
    let publisher = MemoryPublisher::new().with_script(|event, nth| match (event.aggregate_id.as_str(), nth) {
        // Keep another topic paused throughout, so that the engine has to look up each event's topic.
        ("bad", _) | ("other", ..100) => {
            Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("order"))
        }
        _ => Scripted::Confirm,
    });
    let publisher = Arc::new(NoTopic(publisher.with_topic(|event| match event.aggregate_id.as_str() {
        "other" => "order".to_owned(),
        other => other.to_owned(),
    })));
    insert(&store, ["other", "bad", "good", "good"]);
    let mut config = dead_lettering();
    (config.max_attempts, config.retry_max) = (3, 2 * SECOND);
    let running = run(config, &store, &publisher);
    store.wait_until(|view| view.dead_letters().len() == 1).await;
    store.view(|view| {
        let letter = &view.dead_letters()[0];
        assert_eq!(
            (letter.envelope.aggregate_id.as_str(), letter.kind.as_str(), letter.attempts),
            ("bad", "failed", 3)
        );
        assert!(letter.reason.contains("no topic for this one"), "{}", letter.reason);
    });
    settled(&store).await;
    assert_eq!(publisher.0.delivered_ids(), [3, 4, 1]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_while_recovering_from_a_database_error_releases_the_route() {
    // Stop the route while opening a lane fails, and while it is recovering from a database restart.
    for restarted in [false, true] {
        let store = MemoryStore::new();
        let publisher = Arc::new(MemoryPublisher::new());
        let refuse = || Fault::Refuse(StoreErrorKind::Unavailable);
        if !restarted {
            (0..1_000).for_each(|_| store.script(Call::OpenLane, refuse()));
        }
        let running = run(config(), &store, &publisher);
        if restarted {
            running.status(|status| status.not_ready().is_none()).await;
            store.script(Call::Release, refuse());
            store.restart();
            store.wait_until(|view| view.calls(Call::Release) == 1).await;
        } else {
            store.wait_until(|view| view.calls(Call::OpenLane) > 2).await;
        }
        running.stop().await;
        assert_eq!(store.calls(Call::Release), 1 + u64::from(restarted), "restarted: {restarted}");
        let next = run(config(), &store.another_relay(), &Arc::new(MemoryPublisher::new()));
        let asked = Instant::now();
        next.status(|status| status.owner).await;
        assert!(asked.elapsed() < SECOND, "restarted: {restarted}: {:?}", asked.elapsed());
        next.stop().await;
    }
}

// An operator's change is noticed within a minute, even if the event is spilled and its retry is a day away.
#[tokio::test(start_paused = true)]
async fn spilled_event_whose_retry_is_a_day_away_is_checked_every_minute_for_operator_changes() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, nth| match nth {
        1 => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    }));
    let events = insert(&store, 0..20);
    let mut config = config();
    (config.retry_initial, config.retry_max) = (24 * 3600 * SECOND, 24 * 3600 * SECOND);
    config.queue_events = 4;
    let running = run(config, &store, &publisher);
    store.wait_until(|view| view.retries().len() == 20).await;
    elapse(SECOND).await;
    let reads = store.calls(Call::Read);
    for event in &events {
        assert!(store.make_due(event.id));
    }
    elapse(70 * SECOND).await;
    assert_eq!(store.view(|view| view.pending()), 0);
    let polls = 70 * 20;
    assert!(store.calls(Call::Read) - reads < polls + 50, "spilled events must not be reread repeatedly");
    running.stop().await;
}

/// The publisher method that panics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Capabilities,
    Check,
    Close,
}

#[derive(Debug)]
struct PanicsAt(Method, MemoryPublisher, AtomicU64);

impl PanicsAt {
    fn pass(&self, method: Method) {
        assert_ne!(self.0, method, "scripted panic");
    }
}

#[async_trait]
impl Publisher for PanicsAt {
    fn capabilities(&self) -> Capabilities {
        self.pass(Method::Capabilities);
        self.1.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.1.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.1.publish(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        // Only the first 10 checks panic.
        if self.2.fetch_add(1, Relaxed) < 10 {
            self.pass(Method::Check);
        }
        self.1.check().await
    }

    async fn close(&self) {
        self.pass(Method::Close);
        self.1.close().await;
    }
}

/// A panic must surface as an error or an outage, never as a live relay that does nothing.
#[tokio::test(start_paused = true)]
async fn panic_in_the_capabilities_check_or_close_method_of_a_publisher_does_not_hang_the_relay() {
    for method in [Method::Capabilities, Method::Check, Method::Close] {
        let store = MemoryStore::new();
        let publisher = Arc::new(PanicsAt(method, MemoryPublisher::new(), AtomicU64::new(0)));
        insert(&store, (0..20).map(|n| n % 5));
        let relay = Relay::builder(Arc::new(store.clone()))
            .publish(config(), Arc::clone(&publisher) as Arc<dyn Publisher>)
            .build()
            .expect("a valid config");
        let (health, shutdown) = (relay.health(), CancellationToken::new());
        let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
        if method == Method::Check {
            let is_reported = |reason: Option<String>| reason.is_some_and(|reason| reason.contains("check panicked"));
            wait_for(&health.routes()[0], |status| is_reported(status.not_ready())).await;
        }
        if method != Method::Capabilities {
            settled(&store).await;
            shutdown.cancel();
        }
        let ended =
            tokio::time::timeout(60 * SECOND, running).await.expect("the relay stops").expect("the panic is caught");
        assert_eq!(ended.is_err(), method != Method::Check, "{method:?}: {ended:?}");
        if let Err(error) = ended {
            assert!(error.to_string().contains("scripted panic"), "{error}");
        }
        store.view(|view| {
            assert_eq!((view.retries(), view.dead_letters().len()), (vec![], 0), "{method:?}");
            // A panic in `close` does no harm, because the events are already settled and the lease is released.
            if method == Method::Close {
                assert_eq!((view.pending(), view.owner(crate::engine::fixture::ROUTE)), (0, None));
            }
        });
    }
}
