//! Runs real pipelines over the in-memory store under seeded fault schedules.
//!
//! It asserts that nothing is lost or reordered, that duplicates stay within the documented bound, that outages use no
//! attempts and that no permit leaks. Events that fail or are rejected until a repair must not hold up other aggregates,
//! and must drain without an operator afterwards. Only an event that crashes the relay may not be sent again.
//!
//! The seed decides the configuration, the order in which commands execute and responses arrive, and every fault.
//! Replay one with `OUTBOX_SEED=N cargo xtask test --unit simulation`.

mod waiting;

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use fastrand::Rng;
use futures_util::FutureExt as _;
use outbox_core::{
    Acquisition, CallMode, Capabilities, Envelope, ErrorKind, NewEvent, Outcome, Payload, PublishError, PublishReport,
    Publisher, Renewal, RequestLimits, RetryWait, Selection, Store, StoreErrorKind,
};
use outbox_fixtures::tier::workload;
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, MemoryTransaction, RetryRow, Scripted};

use super::*;
use crate::engine::command::Published;
use crate::engine::dispatch::Destination;
use crate::engine::executor::Executor;
use crate::telemetry::Reporter;
use crate::{OnDead, Ordering, RouteConfig};

const FAULTY_STEPS: usize = 150;
const MAX_STEPS: usize = 5_000;

/// The aggregate whose events commit late, in long transactions. Like a real aggregate, it has one writer at a time.
const LATE_AGGREGATE: usize = 99;

/// Decides what the destination does with each event, and records which failures may use an attempt.
#[derive(Default)]
struct Broker {
    seed: u64,
    /// Incremented whenever an outage starts or ends, so it is odd during one. The destination then passes its health
    /// checks but fails every event.
    period: u32,
    /// For each event ID, how many of its failures may use an attempt, and the value of `period` when it was last sent.
    events: BTreeMap<i64, (u32, u32)>,
    /// How often each event has been sent.
    sends: BTreeMap<i64, usize>,
    /// Until this is set, events of the type `bug` fail, and those of the type `poison` are rejected.
    is_repaired: bool,
}

impl Broker {
    fn respond(&mut self, event: &Envelope, nth: usize) -> Scripted {
        let error = |kind| PublishError::new(kind, "injected");
        self.sends.insert(event.id, nth);
        let (faults, period) = self.events.entry(event.id).or_default();
        let is_new_period = std::mem::replace(period, self.period) != self.period;
        if self.period % 2 == 1 {
            // An event that also failed before the outage looks like a poison event, so it may use one attempt.
            *faults += u32::from(is_new_period && nth > 1);
            return match self.period % 4 {
                1 => Scripted::Fail(error(ErrorKind::Failed).ambiguous()),
                _ => Scripted::Forget,
            };
        }
        // Make an event that has failed more likely to fail again, so that the simulation exercises isolation.
        let odds = if nth == 1 { 60 } else { 18 };
        let own = match Rng::with_seed(self.seed << 32 | event.id.cast_unsigned() << 16 | nth as u64).u8(..odds) {
            _ if event.event_type == "poison" && !self.is_repaired => return Scripted::fail(ErrorKind::Rejected),
            0 => return Scripted::fail(ErrorKind::Unavailable),
            _ if event.event_type == "bug" && !self.is_repaired => match event.id % 3 {
                0 => Scripted::Fail(error(ErrorKind::Failed).ambiguous()),
                _ => Scripted::fail(ErrorKind::Failed),
            },
            1 => return Scripted::fail(ErrorKind::Throttled),
            2 => return Scripted::Fail(error(ErrorKind::Misconfigured).with_topic(&event.aggregate_type)),
            3 => return Scripted::Fail(error(ErrorKind::Unconfirmed).with_topic(&event.aggregate_type)),
            4 => Scripted::fail(ErrorKind::Failed),
            5 => Scripted::Forget,
            6 => Scripted::DeliverAndForget,
            7 => Scripted::hold(&Hold::new(), Scripted::Forget),
            8 => Scripted::Fail(error(ErrorKind::Failed).ambiguous()),
            9 => Scripted::DeliverAndFail(error(ErrorKind::Unconfirmed).ambiguous()),
            10 if nth < 4 => Scripted::Panic,
            _ => return Scripted::Confirm,
        };
        *faults += 1;
        own
    }
}

/// One relay's network path to the destination.
#[derive(Debug)]
struct Link {
    destination: Arc<MemoryPublisher>,
    state: Mutex<LinkState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkState {
    Up,
    Refusing,
    /// Events arrive, but no response returns.
    Silent,
}

#[async_trait::async_trait]
impl Publisher for Link {
    fn capabilities(&self) -> Capabilities {
        self.destination.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.destination.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let sent = self.pass(self.destination.publish(events)).await;
        sent.unwrap_or_else(|error| PublishReport::all_failed(events.len(), &error))
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.pass(self.destination.check()).await?
    }

    async fn close(&self) {}
}

impl Link {
    fn new(destination: &Arc<MemoryPublisher>) -> Arc<Self> {
        Arc::new(Self { destination: Arc::clone(destination), state: Mutex::new(LinkState::Up) })
    }

    fn set(&self, state: LinkState) {
        *self.state.lock().unwrap() = state;
    }

    async fn pass<T>(&self, call: impl Future<Output = T>) -> Result<T, PublishError> {
        let state = *self.state.lock().unwrap();
        match state {
            LinkState::Up => Ok(call.await),
            LinkState::Refusing => Err(PublishError::new(ErrorKind::Unavailable, "injected")),
            LinkState::Silent => {
                call.await;
                std::future::pending().await
            }
        }
    }
}

/// Whether the seed's requests, if it has any, carry several aggregates as those to SQS do. Handlers never do.
fn has_small_batches(seed: u64) -> bool {
    !seed.is_multiple_of(2) && !seed.is_multiple_of(3)
}

fn small_batch_limit(capabilities: Capabilities) -> Option<usize> {
    let aggregates = capabilities.calls.requests()?.aggregates_per_request;
    (aggregates > 1).then_some(aggregates)
}

struct World {
    rng: RefCell<Rng>,
    config: RouteConfig,
    store: MemoryStore,
    publisher: Arc<MemoryPublisher>,
    broker: Arc<Mutex<Broker>>,
    /// How many duplicates the faults so far may cause, according to the table in `docs/concepts/guarantees.md`.
    allowed_duplicates: Cell<usize>,
    is_faulty: Cell<bool>,
    /// Whether `broker` decides the outcomes, and so knows which failures may use an attempt.
    checks_attempts: bool,
    /// Whether a single seed is being replayed, in which case every command and response is printed.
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
            max_attempts: [1, 2, 3, 1_000][rng.usize(..4)],
            on_dead: if rng.bool() { OnDead::Block } else { OnDead::Continue },
            publish_timeout: Duration::from_millis(1_500),
            retry_initial: Duration::from_millis(20),
            retry_max: Duration::from_millis(400),
            poll_interval: Duration::from_secs(1),
            lease: RouteConfig::MIN_LEASE,
            full_sweep_interval: Duration::from_secs(5),
            reads_after_failure: seed.is_multiple_of(5),
            has_long_calls: seed.is_multiple_of(7),
            ..RouteConfig::new("orders")
        };
        let mut capabilities = Capabilities::CAUTIOUS;
        capabilities.keeps_order_in_batch = rng.bool();
        if !capabilities.keeps_order_in_batch && rng.bool() {
            let mut limits = RequestLimits::new(rng.usize(1..5));
            limits.per_topic = rng.bool().then(|| rng.usize(1..3));
            if has_small_batches(seed) {
                // There are few aggregates, so only a low limit is reached.
                limits.aggregates_per_request = Rng::with_seed(!seed).usize(2..5);
                limits.per_topic = None;
            }
            capabilities.calls =
                if seed.is_multiple_of(3) { CallMode::Handlers(limits) } else { CallMode::Requests(limits) };
        } else if seed.is_multiple_of(2) {
            capabilities.calls = CallMode::PipelinedBatches;
        }
        let broker = Arc::new(Mutex::new(Broker { seed, ..Broker::default() }));
        let script = Arc::clone(&broker);
        let publisher = match rng.usize(..6) {
            max_run @ 1..4 if small_batch_limit(capabilities).is_none() => {
                MemoryPublisher::new().with_ordered_batches(max_run * max_run)
            }
            _ => MemoryPublisher::new(),
        };
        let publisher = publisher.with_capabilities(capabilities).with_script(move |event, nth| {
            let scripted = script.lock().unwrap().respond(event, nth);
            // Unlike `panic!`, this prints nothing.
            if matches!(scripted, Scripted::Panic) { std::panic::resume_unwind(Box::new("injected")) } else { scripted }
        });
        Self {
            rng: rng.into(),
            config,
            store: MemoryStore::new(),
            publisher: Arc::new(publisher),
            broker,
            allowed_duplicates: 0.into(),
            is_faulty: true.into(),
            checks_attempts: true,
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

    fn allow_duplicates(&self, count: usize) {
        self.allowed_duplicates.update(|allowed| allowed + count);
    }

    fn check_attempts(&self, command: &Command) {
        let Command::WriteBack { writes, .. } = command else { return };
        // The attempts of a blocked event count even during an outage, because they cost it nothing.
        for write in writes.iter().filter(|write| !write.in_flight.event.is_blocked) {
            let row = &write.write_back;
            let faults = self.broker.lock().unwrap().events.get(&row.id).map_or(0, |(faults, _)| *faults);
            assert!(row.attempts <= faults, "an outage used an attempt: {row:?}");
        }
    }

    /// Checks that no request exceeds the publisher's limit, or has two events that must stay in order.
    fn check_request(&self, command: &Command) {
        let Command::Publish { batch, .. } = command else { return };
        let Some(limits) = self.publisher.capabilities().calls.requests() else { return };
        assert!(batch.len() <= limits.aggregates_per_request, "a request has too many events: {batch:?}");

        if self.config.ordering == Ordering::Aggregate {
            let aggregates: BTreeSet<_> = batch.iter().map(|in_flight| in_flight.event.aggregate).collect();
            assert_eq!(aggregates.len(), batch.len(), "a request has two events of one aggregate: {batch:?}");
        }
    }

    /// Makes a store call fail, either before or after it has committed.
    fn inject(&self, store: &MemoryStore, command: &Command) {
        let call = match command {
            Command::RenewLease { .. } => Call::Renew,
            Command::AcquireBuckets { .. } => Call::TakeMore,
            Command::ReleaseBuckets { .. } => Call::GiveBack,
            Command::ResetCrashes { .. } => Call::ForgetDeaths,
            Command::Read { .. } => Call::Read,
            Command::Sweep { .. } => Call::Sweep,
            Command::ReadRetryStates { .. } | Command::ReadOperatorMark => Call::RetryStates,
            Command::Settle { .. } => Call::Settle,
            Command::WriteBack { .. } => Call::WriteBack,
            Command::Publish { .. } | Command::CheckHealth | Command::LockCrashIsolation => return,
        };
        let refusals = [StoreErrorKind::Unavailable, StoreErrorKind::Failed];
        let refusal = refusals.get(self.below(4)).copied();
        store.script(call, refusal.map_or(Fault::FailAfterWork(StoreErrorKind::Unavailable), Fault::Refuse));
    }
}

/// Counts the events of a publish call that may have been delivered without an acknowledgement.
fn unconfirmed(response: &Response) -> usize {
    let is_unconfirmed =
        |outcome: &&Outcome| outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unconfirmed);
    match response {
        Response::Published { result: Published::Outcomes(outcomes), .. } => {
            outcomes.iter().filter(is_unconfirmed).count()
        }
        Response::Published { batch, result: Published::Panicked(_), .. } => batch.len(),
        _ => 0,
    }
}

/// Checks that only drained buckets are released, and that a shutdown keeps none of them from the other relays.
fn check_releases(pipeline: &Pipeline<'_>, issued: &[Command]) {
    let is_drained = |bucket| pipeline.cx.window.events_in_bucket(bucket) == 0;

    for command in issued {
        if let Command::ReleaseBuckets { released } = command {
            assert!(released.buckets().iter().all(is_drained), "released a bucket with an event in flight");
        }
    }

    let is_shutting_down = pipeline.stopping.is_some_and(|stopping| stopping.reason() == Stop::Shutdown);
    let delays_peers = is_shutting_down && pipeline.dispatch.calls_in_flight() > 0 && pipeline.lease.relays() > 1;
    if delays_peers && pipeline.is_store_ready() && !pipeline.lease.has_rebalance_call_in_flight() {
        assert!(!pipeline.lease.ownership().buckets().iter().any(is_drained), "a shutdown keeps a drained bucket");
        assert!(pipeline.route_report().has_yielded, "a shutdown keeps its share");
    }
}

/// Simulates one relay process. Each poll of the future runs one step, so not polling it simulates a frozen process and
/// dropping it simulates a crash.
async fn relay(world: Rc<World>, link: Arc<Link>) {
    let (config, store) = (&world.config, world.store.another_relay());
    let mut reporter = Reporter::new(&config.name);
    let mut destination = Destination::new(config, &reporter.counters, Instant::now());
    let mut yielding = Yielding::new();
    let executor = Arc::new(Executor {
        tenant: None,
        config: config.clone(),
        store: Arc::new(store.clone()),
        publisher: link,
        counters: Arc::clone(&reporter.counters),
        crash_isolation_lock: Arc::default(),
        split_log: Default::default(),
    });
    loop {
        let mut report = RouteReport::default();
        yielding.fill_in_report(&destination.health(Instant::now()), &mut report);
        let acquired = store.acquire(&Selection::everything(&config.name), config.lease, &report).await;
        let Ok(Acquisition::Owned(ownership)) = acquired else { panic!("{acquired:?}") };
        reporter.clear_all_store_errors();
        let lane = store.open_lane(&ownership).await.unwrap();
        let mut cx = Context::new(config, &mut reporter, Instant::now(), world.below(1 << 30) as u64);
        let lease = Lease::new(&mut cx, ownership.clone(), Instant::now());
        let dispatch = Dispatch::new(&mut cx, world.publisher.as_ref(), &mut destination);
        let mut pipeline = Pipeline::new(cx, lease, lane, dispatch, &mut yielding);
        let (mut commands, mut responses, mut next_poll) = (Vec::new(), Vec::new(), Instant::now());
        let (mut calls, mut is_paused) = (Vec::new(), false);
        let step = |_: &mut std::task::Context<'_>| {
            let now = Instant::now();
            if let Some(command) = world.pick(&mut commands) {
                if world.fault(15) {
                    world.inject(&store, &command);
                }
                if world.checks_attempts {
                    world.check_attempts(&command);
                }
                calls.push(Box::pin(Arc::clone(&executor).execute(command)));
            }
            calls.retain_mut(|call| {
                let Some(response) = call.as_mut().now_or_never() else { return true };
                world.allow_duplicates(unconfirmed(&response));
                responses.push(response);
                false
            });
            if let Some(mut response) = world.pick(&mut responses) {
                if let Response::LeaseRenewed { result: Ok(renewal), .. } = &mut response {
                    is_paused = world.fault(20);
                    if let Renewal::Held { is_paused: reported, .. } = renewal {
                        *reported = is_paused;
                    }
                }
                if world.is_replay {
                    println!("{response:?}");
                }
                pipeline.handle(response, now);
            }
            // A shutdown matters most while calls are in flight.
            if world.fault(if pipeline.dispatch.calls_in_flight() > 0 { 100 } else { 300 }) {
                pipeline.shut_down(now);
            }
            if now >= next_poll {
                next_poll = now + Duration::from_millis(if world.is_faulty.get() { 100 } else { 1_000 });
                pipeline.wake(now);
            }
            let (issued, locked) = (commands.len(), pipeline.cx.window.stuck_events());
            let stop = pipeline.poll(now, &mut commands);
            // A release gives up deleting acknowledged events whose rows are locked, so each may be published again.
            world.allow_duplicates(locked - pipeline.cx.window.stuck_events());
            check_releases(&pipeline, &commands[issued..]);
            commands[issued..].iter().for_each(|command| world.check_request(command));
            if let Some(stop) = stop {
                world.allow_duplicates(if stop == Stop::LeaseLost {
                    config.window
                } else {
                    pipeline.cx.window.events()
                });
                return Poll::Ready(stop);
            }
            if world.is_replay {
                commands[issued..].iter().for_each(|command| println!("{command:?}"));
            }
            let publishes = commands[issued..].iter().any(|command| matches!(command, Command::Publish { .. }));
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
    /// The aggregate of each event, by ID, and whether the event is expected to be rejected.
    events: BTreeMap<i64, (usize, bool)>,
    /// The events that cannot be delivered before the repair, if at all.
    failing: BTreeSet<i64>,
    late: Option<MemoryTransaction>,
    row_lock: Option<MemoryTransaction>,
    /// The events that wait for the operator, with the time at which the operator found each, and its sends until then.
    found: BTreeMap<i64, (Instant, usize)>,
}

impl Workload {
    fn step(&mut self, world: &World) {
        let event = |aggregate: usize, kind| {
            NewEvent::new(["order", "invoice"][aggregate % 2], aggregate.to_string(), kind, Payload::raw_json("{}"))
        };
        let (store, mut aggregate) = (&world.store, world.below(5));
        let choice = world.below(150);
        let (inserted, is_poison) = match choice {
            0..22 => (store.insert(&event(aggregate, "placed")), false),
            22 => (store.insert(&event(aggregate, "poison")), true),
            23 => (store.insert_defective(&event(aggregate, "placed"), "injected"), true),
            24..28 => {
                aggregate = LATE_AGGREGATE;
                (self.late.get_or_insert_with(|| store.begin()).insert(&event(aggregate, "placed")), false)
            }
            28..32 => return self.commit(),
            32 | 33 if self.row_lock.is_none() => {
                if let Some(id) = world.pick(&mut store.view(|view| view.ids())) {
                    self.row_lock.insert(store.begin()).lock(id);
                }
                return;
            }
            34..37 => (store.insert(&event(aggregate, "bug")), false),
            _ => return,
        };
        self.events.insert(inserted.id, (aggregate, is_poison));
        if is_poison || (34..37).contains(&choice) {
            self.failing.insert(inserted.id);
        }
    }

    /// Whether only failing events are left, and those that wait behind them.
    fn are_healthy_events_done(&self, world: &World) -> bool {
        let mut waiting_aggregates = BTreeSet::new();
        world.store.view(|view| view.ids()).iter().all(|id| {
            let aggregate = self.events[id].0;
            if self.failing.contains(id) {
                waiting_aggregates.insert(aggregate);
                return true;
            }
            world.config.ordering == Ordering::Aggregate && waiting_aggregates.contains(&aggregate)
        })
    }

    /// Deletes an event that can never be sent, as an operator would, after checking that no later event of its
    /// aggregate was delivered. All other blocked events must drain by themselves.
    fn skip_blocked(&mut self, world: &World) {
        let mut rows = world.store.view(|view| view.retries()).into_iter();
        let awaits_operator = |row: &RetryRow| row.blocked && ["undecodable", RetryWait::CRASH].contains(&&*row.kind);
        let Some(RetryRow { id, .. }) = rows.find(|row| awaits_operator(row) && self.events.contains_key(&row.id))
        else {
            return;
        };

        // Without faults, no stale owner can send the event. Leave it for some time, to see that the relay does too.
        if !world.is_faulty.get() {
            let sends = world.broker.lock().unwrap().sends.get(&id).copied().unwrap_or_default();
            let (found_at, sends_until_found) = *self.found.entry(id).or_insert((Instant::now(), sends));
            assert_eq!(sends, sends_until_found, "event {id} was sent again without an operator");
            if found_at.elapsed() < 5 * world.config.retry_max {
                return;
            }
        }

        let (aggregate, _) = self.events.remove(&id).unwrap();
        let delivered = world.publisher.delivered_ids();
        // Skip the check if the event was delivered before it became blocked, since its successors may then have
        // followed.
        if world.config.ordering == Ordering::Aggregate && !delivered.contains(&id) {
            let mut later = self.events.range(id..).filter(|(_, event)| event.0 == aggregate);
            assert!(!later.any(|(id, _)| delivered.contains(id)), "an event passed blocked event {id}");
        }
        world.store.delete_event(id);
    }

    fn commit(&mut self) {
        self.late.take().into_iter().chain(self.row_lock.take()).for_each(MemoryTransaction::commit);
    }

    fn check(&self, world: &World) {
        let (delivered, dead) =
            (world.publisher.delivered_ids(), world.store.view(|view| view.dead_letters().to_vec()));
        assert!(world.config.on_dead == OnDead::Continue || dead.is_empty(), "a dead letter left a gap: {dead:?}");
        for (id, (_, is_poison)) in &self.events {
            match dead.iter().find(|dead| dead.envelope.id == *id) {
                Some(dead) => {
                    let is_exhausted = dead.attempts >= world.config.max_attempts;
                    assert!(
                        *is_poison || is_exhausted || dead.kind == RetryWait::CRASH,
                        "healthy event {id} was dead-lettered"
                    );
                }
                None => assert!(delivered.contains(id), "event {id} was lost"),
            }
        }
        if world.config.ordering == Ordering::Aggregate {
            assert_eq!(world.publisher.view(|view| view.inversions()), [], "events were reordered");
        }
        let (duplicates, allowed) = (world.publisher.view(|view| view.copies()), world.allowed_duplicates.get());
        assert!(duplicates <= allowed, "{duplicates} duplicates, but the faults explain only {allowed}");
    }
}

/// Injects faults, then lets the relays drain. Returns the deliveries and the simulated time.
async fn simulate(seed: u64) -> (Vec<i64>, Duration) {
    let (world, mut workload, started) = (Rc::new(World::new(seed)), Workload::default(), Instant::now());
    let start = |link: &Arc<Link>| {
        (Box::pin(relay(Rc::clone(&world), Arc::clone(link))) as Pin<Box<dyn Future<Output = ()>>>, started)
    };
    let links: Vec<_> = (0..=world.below(5) / 2).map(|_| Link::new(&world.publisher)).collect();
    let mut relays: Vec<_> = links.iter().map(start).collect();
    let repair_step = FAULTY_STEPS + world.below(300);
    for step in 0..MAX_STEPS {
        let now = Instant::now();
        // The repair waits for the healthy aggregates, so nothing drains unless they progress without it.
        if step >= repair_step && workload.are_healthy_events_done(&world) {
            world.broker.lock().unwrap().is_repaired = true;
        }
        world.is_faulty.set(step < FAULTY_STEPS);
        if world.is_faulty.get() {
            workload.step(&world)
        } else {
            workload.commit()
        }
        if world.config.on_dead == OnDead::Block && world.below(10) == 0 {
            workload.skip_blocked(&world);
        }
        let is_failing = world.broker.lock().unwrap().period % 2 == 1;
        let changes = if is_failing { world.below(30) == 0 } else { world.fault(150) };
        if changes {
            world.broker.lock().unwrap().period += 1;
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
        // The second relay may be cut off for good, so the outbox drains only if it yields. The third one flaps.
        if let Some(link) = links.get(1).filter(|_| world.fault(100)) {
            link.set([LinkState::Refusing, LinkState::Silent][world.below(2)]);
        }
        if let Some(link) = links.get(2).filter(|_| world.below(25) == 0) {
            link.set([LinkState::Up, LinkState::Refusing][world.below(2)]);
        }
        for (relay, link) in relays.iter_mut().zip(&links) {
            if world.fault(150) {
                *relay = start(link);
                world.allow_duplicates(world.config.window);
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

/// The first `count` seeds, or only the one that is being replayed.
fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    let only = std::env::var("OUTBOX_SEED").map(|seed| seed.parse().expect("OUTBOX_SEED is a number"));
    only.map_or(1..=count, |seed| seed..=seed)
}

async fn run(seed: u64) -> (Vec<i64>, Duration) {
    let simulation = std::panic::AssertUnwindSafe(tokio::task::unconstrained(simulate(seed)));
    simulation.catch_unwind().await.unwrap_or_else(|_| panic!("replay with OUTBOX_SEED={seed}"))
}

#[tokio::test(start_paused = true)]
async fn fault_schedules_keep_order_lose_no_events_and_leak_no_permits() {
    for seed in seeds(workload(15, 200, 200)) {
        run(seed).await;
    }
}

mod slow {
    #[tokio::test(start_paused = true)]
    #[ignore = "runs with --full"]
    async fn fault_schedules_hold_invariants_for_more_seeds() {
        for seed in 201..=10_000 {
            super::run(seed).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn same_seed_replays_identically() {
    for seed in 1..=workload(3, 15, 50) {
        assert_eq!(run(seed).await, run(seed).await, "seed {seed}");
    }
    assert_ne!(run(1).await, run(2).await);
}
