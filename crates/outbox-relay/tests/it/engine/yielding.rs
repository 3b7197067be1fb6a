//! A relay that cannot deliver leaves its buckets to one that can.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Capabilities, Envelope, ErrorKind, Filter, NewEvent, Payload, PublishError, PublishReport, Publisher,
};
use outbox_fixtures::tier::workload;
use outbox_testkit::memory::{Call, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, Running, SECOND, assert_no_retries_or_dead_letters, config, elapse, event, run, settled,
};

/// The time within which a broken relay's events are delivered by another.
const BOUND: Duration = Duration::from_secs(15);

/// What a relay's own path to the destination does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Up,
    /// Works, but each check takes 3 s.
    Slow,
    Refusing,
    /// Events arrive, but no response returns.
    Silent,
    /// Like a webhook that answers 401: checks pass, and the topic is refused.
    Unauthorized,
    /// Like a webhook that answers 404, which a single event could cause too.
    NotFound,
    /// Like a handler that answers 503 because its own database is down.
    Unavailable,
    /// The same with `Retry-After`, which checks report too.
    Throttled,
}

const FAULTS: [State; 5] = [State::Refusing, State::Silent, State::Unauthorized, State::NotFound, State::Unavailable];

#[derive(Debug)]
struct Link {
    destination: Arc<MemoryPublisher>,
    state: Mutex<State>,
}

impl Link {
    fn state(&self) -> State {
        *self.state.lock().unwrap()
    }

    fn set(&self, state: State) {
        *self.state.lock().unwrap() = state;
    }
}

#[async_trait]
impl Publisher for Link {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.destination.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let error = match self.state() {
            State::Up | State::Slow => return self.destination.publish(events).await,
            State::Silent => {
                let _ = self.destination.publish(events).await;
                std::future::pending().await
            }
            State::Refusing | State::Throttled => self.check().await.unwrap_err(),
            State::Unauthorized => PublishError::new(ErrorKind::Misconfigured, "401").with_topic("order"),
            State::Unavailable => PublishError::new(ErrorKind::Throttled, "503"),
            State::NotFound => PublishError::new(ErrorKind::Misconfigured, "404").ambiguous(),
        };
        PublishReport::all_failed(events.len(), &error)
    }

    async fn check(&self) -> Result<(), PublishError> {
        match self.state() {
            State::Refusing => Err(PublishError::new(ErrorKind::Unavailable, "connection refused")),
            State::Throttled => Err(PublishError::new(ErrorKind::Throttled, "retry later")),
            State::Silent => std::future::pending().await,
            State::Slow => {
                elapse(3 * SECOND).await;
                Ok(())
            }
            State::Up | State::Unauthorized | State::NotFound | State::Unavailable => Ok(()),
        }
    }

    async fn close(&self) {}
}

struct Replica {
    link: Arc<Link>,
    store: MemoryStore,
    running: Running,
}

impl Replica {
    fn buckets(&self) -> usize {
        self.running.health.status().buckets
    }

    fn is_ready(&self) -> bool {
        self.running.health.status().not_ready().is_none()
    }

    /// Counts the calls that change which buckets it owns.
    fn moves(&self) -> u64 {
        [Call::Release, Call::GiveBack, Call::TakeMore].map(|call| self.store.calls(call)).iter().sum()
    }
}

/// Relays of earlier cases would otherwise keep running for the rest of a test.
impl Drop for Replica {
    fn drop(&mut self) {
        self.running.request_shutdown();
    }
}

struct World {
    store: MemoryStore,
    destination: Arc<MemoryPublisher>,
    written: HashMap<i64, Instant>,
}

impl World {
    /// Starts healthy relays, and returns once they have their shares and have delivered.
    async fn start<const N: usize>() -> (Self, [Replica; N]) {
        let mut world =
            Self { store: MemoryStore::new(), destination: Arc::new(MemoryPublisher::new()), written: HashMap::new() };
        let replicas = [(); N].map(|()| world.add(State::Up, Filter::default()));
        world.write_for(15).await;
        assert!(replicas.iter().all(|replica| replica.buckets() >= 64 / N));
        (world, replicas)
    }

    fn add(&self, state: State, filter: Filter) -> Replica {
        let link = Arc::new(Link { destination: Arc::clone(&self.destination), state: Mutex::new(state) });
        let store = self.store.another_relay();
        let mut config = config();
        config.filter = filter;
        Replica { running: run(config.with_poll_interval(200 * MILLI), &store, &link), link, store }
    }

    /// Writes five events a second, and returns the longest time for which one was pending.
    async fn write_for(&mut self, seconds: u64) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..seconds * 5 {
            let inserted = self.store.insert(&event(self.written.len() % 40));
            self.written.insert(inserted.id, Instant::now());
            elapse(200 * MILLI).await;
            let pending = self.store.view(|view| view.ids());
            longest =
                pending.iter().filter_map(|id| self.written.get(id)).map(Instant::elapsed).fold(longest, Duration::max);
        }
        longest
    }

    async fn assert_all_in_order(&self) {
        settled(&self.store).await;
        let delivered = self.destination.delivered_ids();
        assert!(self.written.keys().all(|id| delivered.contains(id)));
        assert_eq!(self.destination.view(|view| view.inversions()), []);
        assert_no_retries_or_dead_letters(&self.store);
    }
}

#[tokio::test(start_paused = true)]
async fn broken_relay_yields_stays_unready_and_returns_after_it_recovers() {
    for fault in FAULTS.into_iter().take(workload(1, FAULTS.len(), FAULTS.len())) {
        let (mut world, [healthy, broken]) = World::start().await;
        broken.link.set(fault);
        assert!(world.write_for(15).await < BOUND, "{fault:?}");
        for second in 0..workload(20, 30, 60) {
            assert!(world.write_for(1).await < BOUND, "{fault:?}");
            assert!(healthy.is_ready() && !broken.is_ready(), "{fault:?} at {second}");
        }
        assert!(broken.store.calls(Call::Release) <= 5, "{fault:?}: returns are not backed off");
        broken.link.set(State::Up);
        world.write_for(60).await;
        assert_eq!((healthy.buckets(), broken.buckets(), broken.is_ready()), (32, 32, true), "{fault:?}");
        world.assert_all_in_order().await;
    }
}

#[tokio::test(start_paused = true)]
async fn waits_stay_bounded_while_one_relay_is_cut_off_and_another_flaps() {
    for seed in 0..workload(1, 2, 20) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut world, [_healthy, cut_off, flapping]) = World::start().await;
        cut_off.link.set(FAULTS[rng.usize(..2)]);
        let end = Instant::now() + 60 * SECOND;
        while Instant::now() < end {
            for state in [State::Refusing, State::Up] {
                flapping.link.set(state);
                let waited = world.write_for(rng.u64(1..10)).await;
                // A bucket can pass through both broken relays.
                assert!(waited < 2 * BOUND, "seed {seed}: {waited:?}");
            }
        }
        world.assert_all_in_order().await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_relay_that_cannot_connect_takes_buckets_only_when_it_is_alone() {
    for fault in [State::Refusing, State::Silent] {
        let (mut world, [healthy]) = World::start().await;
        let new = world.add(fault, Filter::default());
        assert!(world.write_for(30).await < SECOND);
        assert_eq!((healthy.moves(), new.is_ready()), (0, false));
        drop(healthy);
        new.running.status(|status| status.buckets == 64 && status.yielded.is_none()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_relay_with_a_wrong_path_yields_a_single_event() {
    let (world, [_healthy]) = World::start().await;
    let new = world.add(State::NotFound, Filter::default());
    new.running.status(|status| status.buckets == 32).await;
    world.store.insert(&event("poison"));
    elapse(BOUND).await;
    assert_eq!((world.store.view(|view| view.pending()), new.is_ready()), (0, false));
}

#[tokio::test(start_paused = true)]
async fn outage_of_all_relays_moves_nothing() {
    let with_traffic = FAULTS.map(|fault| (fault, true));
    for (fault, has_traffic) in with_traffic.into_iter().chain([(State::Refusing, false), (State::Silent, false)]) {
        let (mut world, replicas) = World::start::<2>().await;
        let moves = replicas.each_ref().map(Replica::moves);
        replicas.iter().for_each(|replica| replica.link.set(fault));
        if has_traffic {
            world.write_for(20).await;
        } else {
            // Only the owner of this event notices the outage by itself.
            world.store.insert(&event("alone"));
            elapse(20 * SECOND).await;
        }
        assert_eq!(replicas.each_ref().map(Replica::moves), moves, "{fault:?} {has_traffic}");
        replicas.iter().for_each(|replica| replica.link.set(State::Up));
        world.assert_all_in_order().await;
    }
}

#[tokio::test(start_paused = true)]
async fn backpressure_a_missing_topic_and_a_failing_event_move_nothing() {
    let (mut world, replicas) = World::start::<2>().await;
    let moves = replicas.each_ref().map(Replica::moves);
    replicas[0].link.set(State::Throttled);
    world.write_for(30).await;
    replicas[0].link.set(State::Up);
    settled(&world.store).await;
    world.destination.set_script(|event, _| match &*event.aggregate_type {
        "invoice" => Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "missing").with_topic("invoice")),
        _ => Scripted::Fail(PublishError::new(ErrorKind::Failed, "400").ambiguous()),
    });
    for failing in [event("poison"), NewEvent::new("invoice", "1", "sent", Payload::raw_json("{}"))] {
        let id = world.store.insert(&failing).id;
        elapse(60 * SECOND).await;
        assert_eq!(replicas.each_ref().map(Replica::moves), moves);
        world.store.delete_event(id);
        elapse(10 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failure_that_follows_its_event_stops_moving() {
    // One aggregate is in the half of the buckets that a rebalance moves, and one in the other.
    for aggregate in ["alone", "poison"] {
        let (world, replicas) = World::start::<2>().await;
        replicas.iter().for_each(|replica| replica.link.set(State::Unauthorized));
        world.store.insert(&event(aggregate));
        elapse(40 * SECOND).await;
        let moves = replicas.each_ref().map(Replica::moves);
        elapse(workload(30, 90, 90) * SECOND).await;
        assert_eq!(replicas.each_ref().map(Replica::moves), moves, "{aggregate}");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_with_slow_checks_returns() {
    let (mut world, [_healthy, slow]) = World::start().await;
    slow.link.set(State::Refusing);
    world.write_for(15).await;
    assert_eq!(slow.buckets(), 0);
    slow.link.set(State::Slow);
    world.write_for(20).await;
    assert_eq!((slow.buckets(), slow.is_ready()), (32, true));
}

#[tokio::test(start_paused = true)]
async fn relay_on_trial_replaces_one_that_is_cut_off() {
    let (mut world, [cut_off, on_trial]) = World::start().await;
    on_trial.link.set(State::Unauthorized);
    while on_trial.buckets() > 0 {
        assert!(world.write_for(1).await < BOUND);
    }
    on_trial.link.set(State::Up);
    on_trial.running.status(|status| status.buckets == 32 && status.yielded.is_some()).await;
    cut_off.link.set(State::Refusing);
    elapse(BOUND).await;
    assert_eq!(on_trial.buckets(), 64);
}

#[tokio::test(start_paused = true)]
async fn standby_is_ready_only_while_it_reaches_its_destination() {
    let (world, [_active]) = World::start().await;
    let standby = world.add(State::Silent, Filter::default().aggregate_types(["order"]).unwrap());
    standby.running.status(|status| status.standby.is_some()).await;
    assert!(!standby.is_ready());
    for state in [State::Silent, State::Up, State::Refusing, State::Up] {
        standby.link.set(state);
        elapse(20 * SECOND).await;
        assert_eq!(standby.is_ready(), state == State::Up, "{state:?}");
    }
}
