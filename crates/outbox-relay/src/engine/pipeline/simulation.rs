//! Runs real pipelines over the in-memory store under seeded fault schedules.
//!
//! The seed decides the configuration, the order in which commands execute and responses arrive, and every fault. Replay
//! one with `OUTBOX_SEED=N cargo xtask test --unit simulation`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use fastrand::Rng;
use futures_util::FutureExt as _;
use outbox_core::{
    Acquisition, Capabilities, ErrorKind, NewEvent, Payload, PublishError, Selection, Store, StoreErrorKind,
};
use outbox_testkit::memory::{Call, Fault, MemoryPublisher, MemoryStore, MemoryTransaction, Scripted};

use super::*;
use crate::engine::command::{History, KIND_CRASH};
use crate::engine::dispatch::Destination;
use crate::engine::executor::Executor;
use crate::telemetry::Reporter;
use crate::{Ordering, RouteConfig};

const FAULTY_STEPS: usize = 150;
const MAX_STEPS: usize = 5_000;

/// Written only inside long transactions. Like a real aggregate, it has one writer at a time.
const LATE_AGGREGATE: usize = 99;

struct World {
    rng: RefCell<Rng>,
    config: RouteConfig,
    store: MemoryStore,
    publisher: Arc<MemoryPublisher>,
    is_faulty: Cell<bool>,
    /// Prints every command and response.
    is_replay: bool,
    /// The earliest instant at which a relay has work, and the permits that all relays hold. Reset at each step.
    next_work: Cell<Instant>,
    permits: Cell<usize>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let config = RouteConfig {
            ordering: if rng.u8(..5) == 0 { Ordering::None } else { Ordering::Aggregate },
            window: rng.usize(1..20),
            batch_size: rng.usize(1..12),
            queue_events: rng.usize(1..30),
            max_batch_bytes: 1 << rng.u8(10..16),
            max_attempts: 1_000,
            retry_initial: Duration::from_millis(20),
            retry_max: Duration::from_millis(400),
            poll_interval: Duration::from_secs(1),
            lease: RouteConfig::MIN_LEASE,
            full_sweep_interval: Duration::from_secs(5),
            ..RouteConfig::new("orders")
        };
        let mut capabilities = Capabilities::CAUTIOUS;
        capabilities.keeps_order_in_batch = rng.bool();
        capabilities.pipelines_batches = seed.is_multiple_of(2);
        let publisher = MemoryPublisher::new().with_capabilities(capabilities).with_script(move |event, attempt| {
            let on_topic = |kind| Scripted::Fail(PublishError::new(kind, "injected").with_topic(&event.aggregate_type));
            // An event that has failed tends to fail again, which reaches the isolation paths.
            let odds = if attempt == 1 { 50 } else { 15 };
            match Rng::with_seed(seed << 32 | event.id.cast_unsigned() << 16 | attempt as u64).u8(..odds) {
                _ if event.event_type == "poison" => Scripted::fail(ErrorKind::Rejected),
                0 => Scripted::fail(ErrorKind::Failed),
                1 => Scripted::fail(ErrorKind::Unavailable),
                2 => Scripted::fail(ErrorKind::Throttled),
                3 | 4 => Scripted::Forget,
                5 => Scripted::DeliverAndForget,
                6 => on_topic(ErrorKind::Misconfigured),
                7 => on_topic(ErrorKind::Unconfirmed),
                8 if attempt < 4 => std::panic::resume_unwind(Box::new("injected")),
                _ => Scripted::Confirm,
            }
        });
        Self {
            rng: rng.into(),
            config,
            store: MemoryStore::new(),
            publisher: Arc::new(publisher),
            is_faulty: true.into(),
            is_replay: std::env::var_os("OUTBOX_SEED").is_some(),
            next_work: Instant::now().into(),
            permits: 0.into(),
        }
    }

    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().usize(..bound)
    }

    fn fault(&self, one_in: usize) -> bool {
        self.is_faulty.get() && self.below(one_in) == 0
    }

    fn pick<T>(&self, items: &mut Vec<T>) -> Option<T> {
        let is_delayed = items.is_empty() || self.fault(4);
        (!is_delayed).then(|| items.swap_remove(self.below(items.len())))
    }

    /// Makes a store call fail, either before or after it has committed.
    fn inject(&self, store: &MemoryStore, command: &Command) {
        let call = match command {
            Command::Renew(..) => Call::Renew,
            Command::TakeMore(_) => Call::TakeMore,
            Command::GiveBack(_) => Call::GiveBack,
            Command::ResetCrashes(..) => Call::ForgetDeaths,
            Command::Read(..) => Call::Read,
            Command::Sweep(..) => Call::Sweep,
            Command::Refresh(_) => Call::RetryStates,
            Command::Settle(_, History::Keep) => Call::Settle,
            Command::Settle(_, History::Skip) => Call::SettleWithoutHistory,
            Command::WriteBack(..) => Call::WriteBack,
            Command::Publish(..) | Command::Probe | Command::Lock => return,
        };
        let refusals = [StoreErrorKind::Unavailable, StoreErrorKind::Failed, StoreErrorKind::HistoryRefused];
        let refusal = refusals.get(self.below(5)).copied();
        store.script(call, refusal.map_or(Fault::FailAfterWork(StoreErrorKind::Unavailable), Fault::Refuse));
    }
}

/// One relay process. Each poll is one step, so not polling it is a freeze and dropping it is a crash.
async fn relay(world: Rc<World>) {
    let (config, store) = (&world.config, world.store.another_relay());
    let mut reporter = Reporter::new(&config.name);
    let mut destination = Destination::new(config, &reporter.counters, Instant::now());
    let executor = Arc::new(Executor {
        config: config.clone(),
        store: Arc::new(store.clone()),
        publisher: Arc::clone(&world.publisher) as _,
        counters: Arc::clone(&reporter.counters),
        isolation_lock: Arc::default(),
    });
    loop {
        let acquired = store.acquire(&Selection::everything(&config.name), config.lease).await;
        let Ok(Acquisition::Owned(ownership)) = acquired else { panic!("{acquired:?}") };
        let lane = store.open_lane(&ownership).await.unwrap();
        let mut cx = Context::new(config, &mut reporter, Instant::now(), world.below(1 << 30) as u64);
        let lease = Lease::new(&mut cx, ownership.clone(), Instant::now(), false);
        let dispatch = Dispatch::new(&cx, world.publisher.as_ref(), &mut destination);
        let mut pipeline = Pipeline::new(cx, lease, lane, dispatch);
        let (mut commands, mut responses, mut next_poll) = (Vec::new(), Vec::new(), Instant::now());
        let mut is_paused = false;
        let step = |_: &mut std::task::Context<'_>| {
            let now = Instant::now();
            if let Some(command) = world.pick(&mut commands) {
                if world.fault(15) {
                    world.inject(&store, &command);
                }
                responses.push(Arc::clone(&executor).execute(command).now_or_never().expect("no call blocks"));
            }
            if let Some(mut response) = world.pick(&mut responses) {
                if let Response::Renewed { paused, result: Ok(_), .. } = &mut response {
                    is_paused = world.fault(20);
                    *paused = is_paused;
                }
                if world.is_replay {
                    println!("{response:?}");
                }
                pipeline.handle(response, now);
            }
            if world.fault(300) {
                pipeline.shut_down(now);
            }
            if now >= next_poll {
                next_poll = now + Duration::from_millis(if world.is_faulty.get() { 100 } else { 1_000 });
                pipeline.wake(now);
            }
            let issued = commands.len();
            if let Some(stop) = pipeline.poll(now, &mut commands) {
                return Poll::Ready(stop);
            }
            if world.is_replay {
                commands[issued..].iter().for_each(|command| println!("{command:?}"));
            }
            let publishes = commands[issued..].iter().any(|command| matches!(command, Command::Publish(..)));
            assert!(!(is_paused && publishes), "published on a paused route");
            assert_eq!(executor.counters.late_full_sweep.load(Relaxed), 0, "a read skipped an event");
            let is_waiting = commands.is_empty() && responses.is_empty();
            let next_work = pipeline.next_deadline().filter(|_| is_waiting).unwrap_or(now).min(next_poll);
            world.next_work.update(|next| next.min(next_work));
            world.permits.update(|permits| permits + pipeline.cx.window.events());
            Poll::Pending
        };
        if std::future::poll_fn(step).await != Stop::LeaseLost {
            store.release(&ownership).await.unwrap();
        }
    }
}

/// Producers and other sessions of the database.
#[derive(Default)]
struct Workload {
    /// Whether each event, by ID, is expected to become a dead letter.
    events: BTreeMap<i64, bool>,
    late: Option<MemoryTransaction>,
    row_lock: Option<MemoryTransaction>,
}

impl Workload {
    fn step(&mut self, world: &World) {
        let event = |aggregate: usize, kind| {
            NewEvent::new(["order", "invoice"][aggregate % 2], aggregate.to_string(), kind, Payload::raw_json("{}"))
        };
        let (store, aggregate) = (&world.store, world.below(5));
        let (inserted, is_poison) = match world.below(150) {
            0..22 => (store.insert(&event(aggregate, "placed")), false),
            22 => (store.insert(&event(aggregate, "poison")), true),
            23 => (store.insert_defective(&event(aggregate, "placed"), "injected"), true),
            24..28 => (self.late.get_or_insert_with(|| store.begin()).insert(&event(LATE_AGGREGATE, "placed")), false),
            28..32 => return self.commit(),
            32 | 33 if self.row_lock.is_none() => {
                if let Some(id) = world.pick(&mut store.view(|view| view.ids())) {
                    self.row_lock.insert(store.begin()).lock(id);
                }
                return;
            }
            _ => return,
        };
        self.events.insert(inserted.id, is_poison);
    }

    fn commit(&mut self) {
        self.late.take().into_iter().chain(self.row_lock.take()).for_each(MemoryTransaction::commit);
    }

    fn check(&self, world: &World) {
        let (delivered, dead) =
            (world.publisher.delivered_ids(), world.store.view(|view| view.dead_letters().to_vec()));
        for (id, is_poison) in &self.events {
            match dead.iter().find(|dead| dead.envelope.id == *id) {
                Some(dead) => assert!(*is_poison || dead.kind == KIND_CRASH, "healthy event {id} was dead-lettered"),
                None => assert!(delivered.contains(id), "event {id} was lost"),
            }
        }
        if world.config.ordering == Ordering::Aggregate {
            assert_eq!(world.publisher.view(|view| view.inversions()), [], "events were reordered");
        }
    }
}

/// Injects faults, then lets the relays drain. Returns the deliveries and the simulated time.
async fn simulate(seed: u64) -> (Vec<i64>, Duration) {
    let (world, mut workload, started) = (Rc::new(World::new(seed)), Workload::default(), Instant::now());
    let start = || (Box::pin(relay(Rc::clone(&world))) as Pin<Box<dyn Future<Output = ()>>>, started);
    let mut relays: Vec<_> = (0..=world.below(5) / 2).map(|_| start()).collect();
    for step in 0..MAX_STEPS {
        let now = Instant::now();
        world.is_faulty.set(step < FAULTY_STEPS);
        if world.is_faulty.get() {
            workload.step(&world)
        } else {
            workload.commit()
        }
        if world.fault(500) {
            world.store.restart();
        }
        if world.fault(200) {
            world.publisher.set_down();
        } else if world.below(8) == 0 {
            world.publisher.set_up();
        }
        world.next_work.set(now + Duration::from_secs(1));
        world.permits.set(0);
        for relay in &mut relays {
            if world.fault(150) {
                *relay = start();
            } else if world.fault(300) {
                relay.1 = now + 2 * world.config.lease;
            }
            if relay.1 <= now || !world.is_faulty.get() {
                relay.0.as_mut().now_or_never();
            }
        }
        if !world.is_faulty.get() && world.permits.get() == 0 && world.store.view(|view| view.pending()) == 0 {
            workload.check(&world);
            return (world.publisher.delivered_ids(), now - started);
        }
        let stall = Duration::from_millis(if world.fault(12) { world.below(600) as u64 } else { 0 });
        let elapsed = stall.max(world.next_work.get() - now);
        if !elapsed.is_zero() {
            tokio::time::advance(elapsed).await;
        }
    }
    panic!("did not drain: {} permits held, {}", world.permits.get(), world.store.view(|view| format!("{view:?}")));
}

async fn run(seed: u64) -> (Vec<i64>, Duration) {
    let simulation = std::panic::AssertUnwindSafe(tokio::task::unconstrained(simulate(seed)));
    simulation.catch_unwind().await.unwrap_or_else(|_| panic!("replay with OUTBOX_SEED={seed}"))
}

/// Runs a third of the seeds, so that the thirds run in parallel. The first also replays `OUTBOX_SEED`.
async fn run_third(first: u64) {
    let last = if std::env::var_os("OUTBOX_TEST_FULL").is_some() { 10_000 } else { 2_000 };
    let seeds: Vec<u64> = match std::env::var("OUTBOX_SEED") {
        Ok(seed) => (first == 1).then(|| seed.parse().expect("OUTBOX_SEED is a number")).into_iter().collect(),
        Err(_) => (first..=last).step_by(3).collect(),
    };
    for seed in seeds {
        run(seed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn fault_schedules_keep_order_lose_nothing_and_leak_no_permit() {
    run_third(1).await;
}

#[tokio::test(start_paused = true)]
async fn fault_schedules_second_third() {
    run_third(2).await;
}

#[tokio::test(start_paused = true)]
async fn fault_schedules_last_third() {
    run_third(3).await;
}

#[tokio::test(start_paused = true)]
async fn a_seed_replays_exactly() {
    for seed in 1..=50 {
        assert_eq!(run(seed).await, run(seed).await, "seed {seed}");
    }
    assert_ne!(run(1).await, run(2).await);
}
