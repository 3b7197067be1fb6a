//! Route metrics: their values are accurate, and their cardinality does not depend on event data.

use std::collections::BTreeSet;
use std::sync::Arc;

use outbox_core::{ErrorKind, NewEvent, Payload, PublishError};
use outbox_relay::metrics::{FAMILIES, MAX_EVENT_TYPES, OTHER, Outside, render};
use outbox_relay::{DestinationState, Relay, RelayHealth, RouteConfig, RunError};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::engine::fixture::{ROUTE, SECOND, config, dead_lettering, elapse, event, insert, settled, wait_for};

struct Running {
    health: RelayHealth,
    shutdown: CancellationToken,
    task: JoinHandle<Result<(), RunError>>,
}

impl Running {
    fn start(config: RouteConfig, store: &MemoryStore, publisher: &Arc<MemoryPublisher>) -> Self {
        let publisher = Arc::clone(publisher);
        let relay = Relay::builder(Arc::new(store.clone())).publish(config, publisher).build().expect("a valid config");
        let (health, shutdown) = (relay.health(), CancellationToken::new());
        let task = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
        Self { health, shutdown, task }
    }

    fn scrape(&self) -> String {
        render(&self.health, &Outside::default())
    }

    /// The value of a sample, identified by its name and labels in exposition format.
    fn value(&self, sample: &str) -> Option<f64> {
        let scrape = self.scrape();
        let line = scrape.lines().find(|line| line.rsplit_once(' ').is_some_and(|(name, _)| name == sample));
        line.map(|line| line.rsplit_once(' ').expect("a sample").1.parse().expect("a number"))
    }

    /// The value of a metric whose only label is the route.
    fn of_route(&self, name: &str) -> Option<f64> {
        self.value(&format!("{name}{{route=\"{ROUTE}\"}}"))
    }

    async fn wait(&self, wanted: impl FnMut(&outbox_relay::RouteStatus) -> bool) {
        let waiting = wait_for(&self.health.routes()[0], wanted);
        let seen = tokio::time::timeout(outbox_testkit::memory::PATIENCE, waiting).await;
        assert!(seen.is_ok(), "timed out waiting for the expected status");
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.expect("run does not panic").expect("the run succeeds");
    }
}

#[tokio::test(start_paused = true)]
async fn metrics_match_the_event_outcomes() {
    let store = MemoryStore::new();
    let publisher = MemoryPublisher::new().with_script(|event, nth| match event.aggregate_id.as_str() {
        "rejected" => Scripted::fail(ErrorKind::Rejected),
        "failing" => Scripted::fail(ErrorKind::Failed),
        "late" if nth == 1 => Scripted::fail(ErrorKind::Failed),
        "known" => Scripted::ConfirmDuplicate,
        _ => Scripted::Confirm,
    });
    insert(&store, (0..100).map(|n| n.to_string()));
    insert(&store, ["rejected", "failing", "late", "known"]);
    store.insert_defective(&event("odd"), "headers are not an object");
    let mut config = dead_lettering();
    config.max_attempts = 3;
    let running = Running::start(config, &store, &Arc::new(publisher));
    settled(&store).await;
    elapse(SECOND).await; // let the route update its gauges

    let failed = |kind: &str| {
        let labels = format!("route=\"{ROUTE}\",event_type=\"order.placed\",kind=\"{kind}\"");
        running.value(&format!("outbox_events_failed_total{{{labels}}}"))
    };
    assert_eq!(running.of_route("outbox_events_published_total"), Some(102.0));
    assert_eq!(running.of_route("outbox_duplicates_reported_total"), Some(1.0));
    assert_eq!((failed("failed"), failed("rejected"), failed("unavailable")), (Some(4.0), Some(1.0), None));
    let dead = |kind: &str| running.value(&format!("outbox_dead_letters_total{{route=\"{ROUTE}\",kind=\"{kind}\"}}"));
    let kinds =
        ["rejected", "failed", "undecodable", "unconfirmed"].map(|kind| dead(kind).expect("exported from startup"));
    assert_eq!(kinds, [1.0, 1.0, 1.0, 0.0]);
    for (gauge, expected) in [
        ("outbox_events_in_flight", 0.0),
        ("outbox_spilled_aggregates", 0.0),
        ("outbox_breaker_state", 0.0),
        ("outbox_paused_topics", 0.0),
        ("outbox_route_paused", 0.0),
        ("outbox_buckets_owned", 64.0),
        ("outbox_config_standby", 0.0),
    ] {
        assert_eq!(running.of_route(gauge), Some(expected), "{gauge}");
    }
    assert_eq!(running.of_route("outbox_delivery_latency_seconds_count"), Some(102.0));
    // Only one batch is timed, and its duration excludes the retries, which take seconds.
    assert_eq!(running.of_route("outbox_batch_duration_seconds_count"), Some(1.0));
    assert!(running.of_route("outbox_batch_duration_seconds_sum").is_some_and(|sum| sum < 0.5));
    assert!(running.of_route("outbox_publish_duration_seconds_count") >= Some(3.0));
    assert!(running.of_route("outbox_read_duration_seconds_count") >= Some(2.0));
    assert!(running.value(&format!("outbox_wakeups_total{{route=\"{ROUTE}\",cause=\"poll\"}}")) > Some(0.0));
    for found_by in ["look_back", "full_sweep"] {
        let sample = format!("outbox_late_events_total{{route=\"{ROUTE}\",found_by=\"{found_by}\"}}");
        assert_eq!(running.value(&sample), Some(0.0));
    }
    // These gauges are omitted because the test has no database sampler or doorbell.
    for left_out in ["outbox_events_pending", "outbox_dead_letters", "outbox_listener_up"] {
        assert!(running.scrape().lines().all(|line| !line.starts_with(&format!("{left_out}{{"))), "{left_out}");
    }
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn metrics_report_an_outage_and_a_paused_topic() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_topic(|event| event.aggregate_id.clone()));
    let running = Running::start(config(), &store, &publisher);
    running.wait(|status| status.destination == DestinationState::Up).await;
    publisher.set_script(|event, _| match event.aggregate_id.as_str() {
        "missing" => Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no queue").with_topic("missing")),
        _ => Scripted::Confirm,
    });
    insert(&store, ["missing", "there"]);
    running.wait(|status| matches!(status.destination, DestinationState::TopicsPaused(..))).await;
    assert_eq!(
        (running.of_route("outbox_paused_topics"), running.of_route("outbox_breaker_state")),
        (Some(1.0), Some(0.0))
    );

    publisher.set_down();
    insert(&store, ["there"]);
    running.wait(|status| matches!(status.destination, DestinationState::Paused(_))).await;
    assert_eq!(running.of_route("outbox_paused_topics"), Some(1.0), "the topic is still paused");
    assert!(running.of_route("outbox_breaker_state") >= Some(1.0));

    publisher.set_script(|_, _| Scripted::Confirm);
    publisher.set_up();
    settled(&store).await;
    running.wait(|status| status.destination == DestinationState::Up).await;
    assert_eq!(
        (running.of_route("outbox_paused_topics"), running.of_route("outbox_breaker_state")),
        (Some(0.0), Some(0.0))
    );

    let health = running.health.clone();
    running.stop().await;
    let scrape = render(&health, &Outside::default());
    assert!(!scrape.contains("outbox_breaker_state{"), "an unowned route has no breaker state");
    assert!(scrape.contains(&format!("outbox_events_in_flight{{route=\"{ROUTE}\"}} 0\n")));
}

#[tokio::test(start_paused = true)]
async fn breaker_gauge_is_steady_while_a_slow_destination_passes_checks_and_refuses_events() {
    for latency in [SECOND * 3 / 10, SECOND * 3] {
        let store = MemoryStore::new();
        let publisher = Arc::new(MemoryPublisher::new().with_latency(latency));
        publisher.set_script(|_, _| Scripted::Fail(PublishError::new(ErrorKind::Throttled, "503")));
        let running = Running::start(config().with_publish_timeout(SECOND * 10), &store, &publisher);
        insert(&store, ["a"]);
        running.wait(|status| matches!(status.destination, DestinationState::Paused(_))).await;
        for _ in 0..120 {
            assert!(running.of_route("outbox_breaker_state") >= Some(1.0), "{latency:?}");
            elapse(SECOND / 4).await;
        }
        publisher.set_script(|_, _| Scripted::Confirm);
        running.wait(|status| status.destination == DestinationState::Up).await;
        assert_eq!(running.of_route("outbox_breaker_state"), Some(0.0));
        running.stop().await;
    }
}

/// Uses 100,000 aggregates with distinct IDs and payloads, and 10,000 event types that fail with distinct messages.
#[tokio::test(start_paused = true)]
async fn series_count_is_bounded() {
    const AGGREGATES: usize = 10_000;
    const EVENT_TYPES: usize = 1_000;
    let store = MemoryStore::new();
    let publisher = MemoryPublisher::new().with_script(|event, nth| match nth {
        1 if event.id % 10 == 0 => {
            let planted = format!("planted-{}", event.aggregate_id);
            Scripted::Fail(PublishError::new(ErrorKind::Failed, planted))
        }
        _ => Scripted::Confirm,
    });
    let mut config = config();
    config.queue_events = AGGREGATES;
    let running = Running::start(config, &store, &Arc::new(publisher));
    running.wait(|status| status.destination == DestinationState::Up).await;
    let before = running.scrape().lines().count();
    for n in 0..AGGREGATES {
        let payload = Payload::raw_json(format!("\"planted-{n}\""));
        store.insert(&NewEvent::new(
            "order",
            format!("planted-{n}"),
            format!("type.{}", n / 10 % EVENT_TYPES),
            payload,
        ));
    }
    settled(&store).await;
    let scrape = running.scrape();
    let lines = scrape.lines().count();
    println!("{lines} lines, {} bytes; {before} before the first event", scrape.len());
    assert!(lines <= before + MAX_EVENT_TYPES + 1, "{lines}");
    assert!(!scrape.contains("planted"), "{scrape}");
    let others = format!("outbox_events_failed_total{{route=\"{ROUTE}\",event_type=\"{OTHER}\",kind=\"failed\"}} 900");
    assert!(scrape.lines().any(|line| line == others), "{scrape}");
    let known: BTreeSet<&str> = FAMILIES.iter().map(|family| family.name).collect();
    let shown = scrape.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    assert!(shown.clone().count() > 10 && shown.into_iter().all(|name| known.contains(name)));
    running.stop().await;
}
