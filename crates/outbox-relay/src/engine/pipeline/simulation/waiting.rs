//! Checks on the paused clock how long healthy events take beside failing ones, and how soon a fix takes effect.
//!
//! The retry settings are the defaults, and nothing else fails. The seed decides how many aggregates fail and how, the
//! kind of destination, and the order of commands and responses.

use std::sync::atomic::AtomicBool;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// The duration of every request.
const LATENCY: Duration = Duration::from_millis(10);

/// A failing event's error. Only a request with one event can be refused for one aggregate.
fn error(rng: &mut Rng, is_sent_alone: bool) -> PublishError {
    let of = |kind| PublishError::new(kind, "injected");
    match rng.u8(..if is_sent_alone { 6 } else { 3 }) {
        0 => of(ErrorKind::Rejected),
        1 => of(ErrorKind::Failed),
        2 => of(ErrorKind::Failed).ambiguous(),
        3 => of(ErrorKind::Unconfirmed).ambiguous(),
        4 => of(ErrorKind::Throttled),
        _ => of(ErrorKind::Misconfigured).with_topic("order"),
    }
}

/// One relay, whose destination fails the aggregates `fixable-*` until the fix, and `broken-*` for ever.
struct Run {
    world: Rc<World>,
    relay: Pin<Box<dyn Future<Output = ()>>>,
    is_fixed: Arc<AtomicBool>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let has_requests = rng.u8(..4) > 0;
        let aggregates = if has_small_batches(seed) { 10 } else { 1 };
        let limits = RequestLimits::new(rng.usize(1..33)).with_aggregates_per_request(aggregates);
        let requests = Capabilities::CAUTIOUS.with_calls(CallMode::Requests(limits));

        let is_sent_alone = has_requests && aggregates == 1;
        let (fixable, broken) = (error(&mut rng, is_sent_alone), error(&mut rng, is_sent_alone));

        let is_fixed = Arc::new(AtomicBool::new(false));
        let fixed = Arc::clone(&is_fixed);
        let publisher = MemoryPublisher::new()
            .with_capabilities(if has_requests { requests } else { Capabilities::CAUTIOUS })
            .with_latency(LATENCY)
            .with_script(move |event, _| match event.aggregate_id.split('-').next() {
                Some("broken") => Scripted::Fail(broken.clone()),
                Some("fixable") if !fixed.load(Relaxed) => Scripted::Fail(fixable.clone()),
                _ => Scripted::Confirm,
            });

        let config = RouteConfig::new("orders").with_poll_interval(SECOND).with_queue_events(rng.usize(10..100));
        let world = Rc::new(World {
            config,
            publisher: Arc::new(publisher),
            is_faulty: false.into(),
            checks_attempts: false,
            ..World::new(seed)
        });
        let relay = Box::pin(relay(Rc::clone(&world), Link::new(&world.publisher)));
        Self { world, relay, is_fixed }
    }

    fn insert(&self, aggregate: &str) -> i64 {
        self.world.store.insert(&NewEvent::new("order", aggregate, "placed", Payload::raw_json("{}"))).id
    }

    /// Runs the relay until the condition holds or the time is up, and returns whether it holds.
    async fn until(&mut self, limit: Duration, condition: impl Fn(&World) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline && !condition(&self.world) {
            let now = Instant::now();
            self.world.next_work.set(deadline);
            self.relay.as_mut().now_or_never();

            let is_sending = self.world.publisher.view(|view| view.in_flight()) > 0;
            let idle = self.world.next_work.get() - now;
            let step = if is_sending { idle.min(LATENCY / 2) } else { idle };
            if !step.is_zero() {
                tokio::time::advance(step).await;
            }
        }
        condition(&self.world)
    }

    async fn delivers_healthy_event_within(&mut self, limit: Duration) -> bool {
        let id = self.insert("healthy");
        self.until(limit, |world| world.publisher.delivered_ids().contains(&id)).await
    }
}

async fn simulate(seed: u64) {
    let mut run = Run::new(seed);
    let (broken, fixable) = (run.world.below(20), 20 + run.world.below(40));
    for _ in 0..2 {
        (0..broken).for_each(|n| _ = run.insert(&format!("broken-{n}")));
        (0..fixable).for_each(|n| _ = run.insert(&format!("fixable-{n}")));
    }

    // At first, the failures may look like an outage.
    for _ in 0..5 {
        assert!(run.delivers_healthy_event_within(10 * SECOND).await, "seed {seed}: a healthy event is held up");
        run.until(3 * SECOND, |_| false).await;
    }

    // The simulated relay reads once a second.
    let (sent_before, started) = (run.world.publisher.view(|view| view.publishes()), Instant::now());
    for _ in 0..5 {
        assert!(run.delivers_healthy_event_within(SECOND + 5 * LATENCY).await, "seed {seed}: a healthy event is late");
        run.until(5 * SECOND, |_| false).await;
    }
    let sent = run.world.publisher.view(|view| view.publishes()) - sent_before;
    assert!(sent <= 110 + 10 * started.elapsed().as_secs(), "seed {seed}: {sent} requests");

    run.is_fixed.store(true, Relaxed);
    let has_drained = run.until(20 * SECOND, |world| world.store.view(|view| view.pending()) == 2 * broken).await;
    assert!(has_drained, "seed {seed}: the fixed events still wait");
    run.world.publisher.view(|view| assert_eq!((view.inversions(), view.copies()), (vec![], 0), "seed {seed}"));
}

#[tokio::test(start_paused = true)]
async fn failing_aggregates_delay_no_others_and_drain_after_a_fix() {
    for seed in seeds(workload(4, 30, 300)) {
        tokio::task::unconstrained(simulate(seed)).await;
    }
}
