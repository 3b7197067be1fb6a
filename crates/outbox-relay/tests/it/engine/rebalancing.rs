//! Rebalancing a route's buckets as relays join, leave, crash or lose responses.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use outbox_core::{
    CallMode, Capabilities, Envelope, ErrorKind, Ownership, PublishError, PublishReport, Publisher, RequestLimits,
    Selection, Store, StoreErrorKind,
};
use outbox_fixtures::tier::workload;
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted, StoreView};

use crate::engine::fixture::{
    MILLI, ROUTE, SECOND, assert_no_retries_or_dead_letters, config, elapse, insert, run, settled,
};

/// A destination shared by several relays. It ignores `close`, so that one relay's shutdown does not affect the others.
#[derive(Debug)]
struct Destination(MemoryPublisher);

impl std::ops::Deref for Destination {
    type Target = MemoryPublisher;

    fn deref(&self) -> &MemoryPublisher {
        &self.0
    }
}

#[async_trait]
impl Publisher for Destination {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.0.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.0.publish(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.0.check().await
    }

    async fn close(&self) {}
}

/// The number of buckets that each relay owns, or `None` unless they own all 64 between them.
fn shares(view: &StoreView<'_>, relays: &[&MemoryStore]) -> Option<Vec<usize>> {
    let shares = view.shares(ROUTE);
    let each: Vec<usize> = relays.iter().map(|relay| shares.get(&relay.owner_id()).copied().unwrap_or(0)).collect();
    (each.iter().sum::<usize>() == 64).then_some(each)
}

fn is_fair(view: &StoreView<'_>, relays: &[&MemoryStore]) -> bool {
    let share = 64 / relays.len();
    shares(view, relays).is_some_and(|shares| shares.iter().all(|own| (share..=share + 1).contains(own)))
}

/// Relays join, stop and crash under load. Buckets are shared fairly, no event is lost or reordered, and only the crash
/// causes duplicates.
#[tokio::test(start_paused = true)]
async fn relays_join_and_leave_without_duplicates() {
    let store = MemoryStore::new();
    let publisher = Arc::new(Destination(MemoryPublisher::new().with_latency(30 * MILLI)));
    let (a, b, c) = (store.clone(), store.another_relay(), store.another_relay());
    let write = |from: usize| insert(&store, (from..from + 2_000).map(|number| number % 300));
    let relay = |store: &MemoryStore| run(config(), store, &publisher);
    write(0);
    let first = relay(&a);
    first.status(|status| status.buckets == 64).await;
    let second = relay(&b);
    write(2_000);
    store.wait_until(|view| is_fair(view, &[&a, &b])).await;
    write(4_000);
    let third = relay(&c);
    store.wait_until(|view| is_fair(view, &[&a, &b, &c])).await;
    write(6_000);
    second.stop().await;
    store.wait_until(|view| is_fair(view, &[&a, &c])).await;
    write(8_000);
    settled(&store).await;
    publisher.view(|view| {
        assert_eq!(view.inversions(), []);
        assert_eq!(
            (view.delivered().len(), view.copies()),
            (10_000, 0),
            "joining and leaving gracefully causes no duplicates"
        );
    });
    write(10_000);
    publisher.wait_for(11_000).await;
    first.kill().await;
    store.wait_until(|view| is_fair(view, &[&c])).await;
    settled(&store).await;
    publisher.view(|view| {
        assert_eq!(view.inversions(), []);
        assert_eq!(view.delivered().len() - view.copies(), 12_000);
        assert!(view.copies() <= config().window, "{} duplicates", view.copies());
    });
    assert_no_retries_or_dead_letters(&store);
    third.stop().await;
    assert!(store.view(|view| view.shares(ROUTE).is_empty()), "all buckets are released");
}

/// A relay without buckets publishes nothing and is ready.
#[tokio::test(start_paused = true)]
async fn relays_beyond_the_bucket_count_stand_by() {
    let store = MemoryStore::new();
    let publisher = Arc::new(Destination(MemoryPublisher::new()));
    let stores: Vec<MemoryStore> = (0..66).map(|_| store.another_relay()).collect();
    let relays: Vec<_> =
        stores.iter().map(|store| run(config().with_poll_interval(SECOND), store, &publisher)).collect();
    let all: Vec<&MemoryStore> = stores.iter().collect();
    store.wait_until(|view| shares(view, &all).is_some_and(|shares| shares.iter().all(|own| *own <= 1))).await;
    insert(&store, 0..1_000);
    settled(&store).await;
    let idle: Vec<_> = relays.iter().filter(|relay| !relay.health.status().owner).collect();
    assert_eq!(idle.len(), 2);
    assert!(idle.iter().all(|relay| relay.health.status().not_ready().is_none()));
    assert_eq!(publisher.view(|view| (view.delivered().len(), view.copies())), (1_000, 0));
    // Each of the 66 relays renews its 15 s lease about every 5 s. Allow one renewal every 4 s.
    let renewals = || stores.iter().map(|store| store.calls(Call::Renew)).sum::<u64>();
    let before = renewals();
    let seconds: u32 = workload(20, 60, 60);
    elapse(seconds * SECOND).await;
    let asked = renewals() - before;
    assert!(asked <= 66 * u64::from(seconds) / 4, "{asked} renewals in {seconds} s");
    for relay in relays {
        relay.stop().await;
    }
}

/// An event awaiting a retry keeps its attempt count and is not overtaken when its bucket moves to another relay.
#[tokio::test(start_paused = true)]
async fn pending_retry_moves_with_its_bucket() {
    let store = MemoryStore::new();
    let fails = |event: &Envelope, nth| match nth {
        1 if event.id % 7 == 1 => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    };
    let publisher = Arc::new(Destination(MemoryPublisher::new().with_script(fails)));
    insert(&store, (0..700).map(|number| number % 70));
    let (a, b) = (store.clone(), store.another_relay());
    let first = run(config(), &a, &publisher);
    store.wait_until(|view| view.retries().len() > 5).await;
    let second = run(config(), &b, &publisher);
    store.wait_until(|view| is_fair(view, &[&a, &b])).await;
    settled(&store).await;
    publisher.view(|view| {
        assert_eq!(view.inversions(), []);
        assert_eq!((view.delivered().len(), view.copies()), (700, 0));
    });
    assert_eq!(store.view(|view| (view.retries(), view.dead_letters().len())), (Vec::new(), 0));
    first.stop().await;
    second.stop().await;
}

/// Even if rebalancing calls fail or lose their responses, every bucket ends up with one owner that knows it owns it.
#[tokio::test(start_paused = true)]
async fn every_bucket_gets_an_owner_even_if_database_responses_are_lost_during_a_rebalance() {
    for fault in [Fault::Refuse(StoreErrorKind::Unavailable), Fault::FailAfterWork(StoreErrorKind::Unavailable)] {
        let store = MemoryStore::new();
        let publisher = Arc::new(Destination(MemoryPublisher::new().with_latency(20 * MILLI)));
        let (a, b) = (store.clone(), store.another_relay());
        for relay in [&a, &b] {
            for call in [Call::GiveBack, Call::TakeMore] {
                relay.script(call, fault.clone());
                relay.script(call, Fault::Pass);
                relay.script(call, fault.clone());
            }
        }
        insert(&store, (0..3_000).map(|number| number % 300));
        let first = run(config(), &a, &publisher);
        first.status(|status| status.owner).await;
        let second = run(config(), &b, &publisher);
        let knows = |running: &crate::engine::fixture::Running| running.health.status().buckets == 32;
        store.wait_until(|view| is_fair(view, &[&a, &b]) && knows(&first) && knows(&second)).await;
        insert(&store, (0..3_000).map(|number| number % 300));
        settled(&store).await;
        publisher.view(|view| {
            assert_eq!(view.inversions(), []);
            assert_eq!((view.delivered().len(), view.copies()), (6_000, 0), "{fault:?}");
        });
        first.stop().await;
        second.stop().await;
    }
}

/// An acquisition can commit long after its relay has given up on it, and the relay's share can shrink meanwhile.
#[tokio::test(start_paused = true)]
async fn relay_with_its_full_share_learns_of_buckets_from_a_late_acquisition() {
    let store = MemoryStore::new();
    let publisher = Arc::new(Destination(MemoryPublisher::new()));
    let (a, b, c) = (store.clone(), store.another_relay(), store.another_relay());
    let first = run(config(), &a, &publisher);
    first.status(|status| status.buckets == 64).await;
    let second = run(config(), &b, &publisher);
    second.status(|status| status.buckets == 32).await;

    // The first relay notices nothing while the second one's buckets are acquired in its name, and a third joins.
    let renewing = Hold::new();
    a.script(Call::Renew, Fault::HoldBefore(renewing.clone()));
    renewing.reached().await;
    second.stop().await;
    let known = Ownership {
        selection: Selection::everything(ROUTE),
        owner: a.owner_id(),
        lease: config().lease,
        tokens: (0..32).map(|bucket| (bucket, 1)).collect(),
        deaths: BTreeMap::new(),
        is_paused: false,
    };
    let _never_received = a.take_more(&known).await.unwrap();
    let third = run(config(), &c, &publisher);
    third.status(|status| status.not_ready().is_none()).await;
    store.age_relays(ROUTE);
    assert_eq!(store.view(|view| shares(view, &[&a, &c])), Some(vec![64, 0]));
    renewing.release();

    insert(&store, 0..500);
    settled(&store).await;
    store.wait_until(|view| is_fair(view, &[&a, &c])).await;
    assert_eq!(first.health.counters().lease_losses, 0);
    first.stop().await;
    third.stop().await;
}

/// If buckets move to another relay and back during a read, the rows that it returns for them are stale.
#[tokio::test(start_paused = true)]
async fn read_results_are_ignored_for_buckets_that_changed_owner_during_the_read() {
    let store = MemoryStore::new();
    let publisher = Arc::new(Destination(MemoryPublisher::new()));
    let (a, b) = (store.clone(), store.another_relay());
    let first = run(config(), &a, &publisher);
    first.status(|status| status.buckets == 64 && status.not_ready().is_none()).await;
    // The read takes its snapshot now, but returns only after the buckets have moved back.
    let reading = Hold::new();
    a.script(Call::Read, Fault::HoldAfter(reading.clone()));
    insert(&store, (0..500).map(|number| number % 100));
    reading.reached().await;
    let second = run(config(), &b, &publisher);
    store.wait_until(|view| is_fair(view, &[&a, &b])).await;
    let theirs = |view: &StoreView<'_>| view.settled() > 100;
    store.wait_until(theirs).await;
    second.stop().await;
    first.status(|status| status.buckets == 64).await;
    insert(&store, (0..500).map(|number| number % 100));
    reading.release();
    settled(&store).await;
    publisher.view(|view| {
        assert_eq!(view.inversions(), []);
        assert_eq!((view.delivered().len(), view.copies()), (1_000, 0));
    });
    assert_eq!(first.health.counters().late_full_sweep, 0);
    first.stop().await;
}

/// A destination that takes one event per request, and counts them. It never answers for the aggregates in `hanging`.
#[derive(Debug)]
struct Endpoint {
    received: Arc<Destination>,
    requests: AtomicUsize,
    hanging: Vec<String>,
}

#[async_trait]
impl Publisher for Endpoint {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_calls(CallMode::Requests(RequestLimits::new(8)))
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("endpoint")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if self.hanging.contains(&events[0].aggregate_id) {
            std::future::pending::<()>().await;
        }
        self.requests.fetch_add(1, Relaxed);
        self.received.publish(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

#[tokio::test(start_paused = true)]
async fn joining_relay_gets_its_part_of_a_few_busy_aggregates() {
    for first_aggregate in [0, 100, 200, 300].into_iter().take(workload(1, 4, 4)) {
        let (store, received) =
            (MemoryStore::new(), Arc::new(Destination(MemoryPublisher::new().with_latency(300 * MILLI))));
        let joining = store.another_relay();
        let endpoints = [(); 2].map(|()| {
            Arc::new(Endpoint { received: Arc::clone(&received), requests: AtomicUsize::new(0), hanging: Vec::new() })
        });
        insert(&store, (0..4_000).map(|number| first_aggregate + number % 16));

        let first = run(config(), &store, &endpoints[0]);
        first.status(|status| status.buckets == 64).await;
        let _second = run(config(), &joining, &endpoints[1]);
        store.wait_until(|view| is_fair(view, &[&store, &joining])).await;

        let before = endpoints[0].requests.load(Relaxed);
        settled(&store).await;
        let (kept, moved) = (endpoints[0].requests.load(Relaxed) - before, endpoints[1].requests.load(Relaxed));
        assert!((35..=65).contains(&(100 * moved / (kept + moved))), "{first_aggregate}: {kept} and {moved}");
        received.view(|view| assert_eq!((view.inversions().len(), view.copies()), (0, 0)));
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_publishes_do_not_delay_a_joining_relay() {
    let (store, received) =
        (MemoryStore::new(), Arc::new(Destination(MemoryPublisher::new().with_latency(300 * MILLI))));
    let joining = store.another_relay();
    let hanging = (0..5).map(|aggregate| aggregate.to_string()).collect();
    let endpoint = Arc::new(Endpoint { received, requests: AtomicUsize::new(0), hanging });
    insert(&store, (0..4_000).map(|number| number % 16));

    let mut patient = config();
    patient.publish_timeout = 600 * SECOND;
    let first = run(patient.clone(), &store, &endpoint);
    first.status(|status| status.buckets == 64).await;
    elapse(10 * SECOND).await;
    let _second = run(patient, &joining, &endpoint);

    elapse(60 * SECOND).await;
    assert!(store.view(|view| is_fair(view, &[&store, &joining])));
}
