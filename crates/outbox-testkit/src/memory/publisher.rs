//! The in-memory `Publisher`, which records deliveries and returns scripted outcomes.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    BatchOrder, Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt,
};
use tokio::sync::watch;

use super::arrivals::{Delivered, PublisherView, State};
use super::hold::PATIENCE;
use super::lock;
use super::script::Scripted;

type Script = Arc<dyn Fn(&Envelope, usize) -> Scripted + Send + Sync>;
type Topic = Box<dyn Fn(&Envelope) -> String + Send + Sync>;

/// An in-memory destination.
///
/// By default, it confirms every event immediately and declares [`Capabilities::CAUTIOUS`]. It honours declared
/// capabilities: `keeps_order_in_batch` stops an aggregate at its first failure in a call, `deduplicates` drops
/// repeated send keys, and a body above `max_event_bytes` is rejected.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// use outbox_core::ErrorKind;
/// use outbox_testkit::memory::{MemoryPublisher, Scripted};
///
/// // The first attempt to publish each event of aggregate 7 fails.
/// let publisher = MemoryPublisher::new().with_script(|event, nth_time| match nth_time {
///     1 if event.aggregate_id == "7" => Scripted::fail(ErrorKind::Failed),
///     _ => Scripted::Confirm,
/// });
/// # let _ = publisher;
/// # });
/// ```
pub struct MemoryPublisher {
    capabilities: Capabilities,
    reports_duplicates: bool,
    topic: Option<Topic>,
    latency: Duration,
    answer_timeout: Option<Duration>,
    /// The maximum number of events per aggregate in an ordered batch. `None` disables ordered batches.
    max_run: Option<usize>,
    script: Mutex<Script>,
    state: Mutex<State>,
    changed: watch::Sender<()>,
}

impl MemoryPublisher {
    /// Creates a destination that accepts every event.
    #[must_use]
    pub fn new() -> Self {
        Self {
            capabilities: Capabilities::CAUTIOUS,
            reports_duplicates: true,
            topic: None,
            latency: Duration::ZERO,
            answer_timeout: None,
            max_run: None,
            script: Mutex::new(Arc::new(|_, _| Scripted::Confirm)),
            state: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// Sets the capabilities to declare and honour.
    #[must_use]
    pub fn with_capabilities(mut self, capabilities: Capabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    /// Sets whether the receipt of a deduplicated event says so. Default `true`.
    #[must_use]
    pub const fn with_duplicate_reports(mut self, reports: bool) -> Self {
        self.reports_duplicates = reports;
        self
    }

    /// Sets the function that maps an event to its topic. The default topic is the aggregate type.
    #[must_use]
    pub fn with_topic(mut self, topic: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        self.topic = Some(Box::new(topic));
        self
    }

    /// Sets the delay between delivery and acknowledgement, on Tokio's clock. Default zero.
    #[must_use]
    pub const fn with_latency(mut self, latency: Duration) -> Self {
        self.latency = latency;
        self
    }

    /// Sets how long a call waits, on Tokio's clock, before outstanding events are `Unconfirmed`. Unlimited by default,
    /// so the caller's own timeout can be tested.
    #[must_use]
    pub const fn with_answer_timeout(mut self, timeout: Duration) -> Self {
        self.answer_timeout = Some(timeout);
        self
    }

    /// Accepts [ordered batches](BatchOrder::PerAggregate). A batch delivers each aggregate's events up to the first
    /// failure, at most `max_run` of them, and reports the rest as deferred.
    #[must_use]
    pub const fn with_ordered_batches(mut self, max_run: usize) -> Self {
        self.max_run = Some(max_run);
        self
    }

    /// The builder form of [`set_script`](Self::set_script).
    #[must_use]
    pub fn with_script(self, script: impl Fn(&Envelope, usize) -> Scripted + Send + Sync + 'static) -> Self {
        self.set_script(script);
        self
    }

    /// Scripts the outcome of each event. The second argument counts publishes of that event, starting at 1.
    pub fn set_script(&self, script: impl Fn(&Envelope, usize) -> Scripted + Send + Sync + 'static) {
        *lock(&self.script) = Arc::new(script);
    }

    /// Starts an outage: every publish and health check fails with `Unavailable`, and nothing is delivered.
    pub fn set_down(&self) {
        self.refuse(PublishError::new(ErrorKind::Unavailable, "the destination is down"));
    }

    /// Starts an outage in which every publish and health check fails with this error.
    pub fn refuse(&self, error: PublishError) {
        lock(&self.state).down = Some(error);
        self.changed.send_replace(());
    }

    /// Ends an outage.
    pub fn set_up(&self) {
        lock(&self.state).down = None;
        self.changed.send_replace(());
    }

    /// All deliveries, in order.
    #[must_use]
    pub fn delivered(&self) -> Vec<Delivered> {
        lock(&self.state).delivered.clone()
    }

    /// The row IDs of all deliveries, in order.
    #[must_use]
    pub fn delivered_ids(&self) -> Vec<i64> {
        lock(&self.state).delivered.iter().map(|event| event.id).collect()
    }

    /// The number of `check` calls.
    #[must_use]
    pub fn checks(&self) -> u64 {
        lock(&self.state).checks
    }

    /// Inspects the state. The closure runs under a lock: it must not call the publisher.
    pub fn view<T>(&self, inspect: impl FnOnce(&PublisherView<'_>) -> T) -> T {
        inspect(&PublisherView { state: &lock(&self.state) })
    }

    /// Waits until this many events have arrived, including duplicates.
    ///
    /// # Panics
    /// After [`PATIENCE`].
    pub async fn wait_for(&self, arrivals: usize) {
        self.wait_until(|view| view.delivered().len() >= arrivals).await;
    }

    /// Waits until the predicate holds, rechecking after each change.
    ///
    /// # Panics
    /// After [`PATIENCE`]. The message shows the current state.
    pub async fn wait_until(&self, predicate: impl Fn(&PublisherView<'_>) -> bool) {
        let mut changed = self.changed.subscribe();
        let satisfied = async {
            while !self.view(&predicate) {
                // This cannot fail, because `self` keeps the sender alive.
                let _ = changed.changed().await;
            }
        };
        let in_time = tokio::time::timeout(PATIENCE, satisfied).await.is_ok();
        assert!(in_time, "timed out waiting for the publisher; its state is {self:?}");
    }

    fn deliver(&self, event: &Envelope) {
        let topic = self.topic(event).into_owned();
        let mut state = lock(&self.state);
        state.seen.insert(event.event_id);
        state.send_keys.insert(event.send_key(&topic));
        state.delivered.push(Delivered {
            id: event.id,
            event_id: event.event_id,
            aggregate_type: event.aggregate_type.clone(),
            aggregate_id: event.aggregate_id.clone(),
            event_type: event.event_type.clone(),
            topic,
            body: event.payload.data().clone(),
            headers: event.headers.clone(),
        });
        drop(state);
        self.changed.send_replace(());
    }

    /// Applies the script to one event. `None` leaves its outcome unset in the report.
    async fn send(&self, event: &Envelope) -> Option<Outcome> {
        let send_key = self.capabilities.deduplicates.then(|| event.send_key(&self.topic(event)));
        let (refusal, nth_time, is_duplicate) = {
            let mut state = lock(&self.state);
            let times = state.times.entry(event.event_id).or_default();
            *times += 1;
            let nth_time = *times;
            (state.refusal(), nth_time, send_key.is_some_and(|key| state.send_keys.contains(&key)))
        };
        if let Some(error) = refusal {
            return Some(Err(error));
        }
        let bytes = event.payload.data().len();
        if let Some(max) = self.capabilities.max_event_bytes.filter(|max| bytes > *max) {
            let detail = format!("the body has {bytes} bytes, the destination takes {max}");
            return Some(Err(PublishError::new(ErrorKind::Rejected, detail)));
        }
        let script = Arc::clone(&lock(&self.script));
        let mut scripted = script(event, nth_time);
        while let Scripted::Hold(hold, then) = scripted {
            hold.pass().await;
            scripted = *then;
        }
        let deliver = || {
            if !is_duplicate {
                self.deliver(event);
            }
        };
        match scripted {
            Scripted::Confirm => {
                deliver();
                let is_reported = is_duplicate && self.reports_duplicates;
                Some(Ok(if is_reported { Receipt::duplicate() } else { Receipt::confirmed() }))
            }
            Scripted::ConfirmDuplicate => Some(Ok(Receipt::duplicate())),
            Scripted::Fail(error) => Some(Err(error)),
            Scripted::DeliverAndFail(error) => {
                deliver();
                Some(Err(error))
            }
            Scripted::DeliverAndForget => {
                deliver();
                None
            }
            Scripted::Panic => panic!("as the test says"),
            // `Hold` is unreachable here, because the loop above unwraps it.
            Scripted::Forget | Scripted::Hold(..) => None,
        }
    }

    async fn call(&self, events: &[Envelope], max_run: Option<usize>) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        if events.is_empty() {
            return report;
        }
        let _in_flight = InFlight::new(self, events);
        let sent = self.send_all(events, max_run, &mut report);
        match self.answer_timeout {
            None => sent.await,
            Some(timeout) => {
                if tokio::time::timeout(timeout, sent).await.is_err() {
                    for index in 0..events.len() {
                        let error = PublishError::new(ErrorKind::Unconfirmed, format!("no answer after {timeout:?}"));
                        report.set(index, Err(error));
                    }
                }
            }
        }
        report
    }

    /// Sends the events in order and records their outcomes. `max_run` is set only for an ordered batch.
    async fn send_all(&self, events: &[Envelope], max_run: Option<usize>, report: &mut PublishReport) {
        let mut outcomes = Vec::with_capacity(events.len());
        let (mut stopped, mut runs) = (HashSet::new(), HashMap::<_, usize>::new());
        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            if let Some(max_run) = max_run {
                let run = runs.entry(aggregate).or_default();
                *run += 1;
                if *run > max_run || stopped.contains(&aggregate) {
                    outcomes.push((index, Err(PublishError::deferred())));
                    continue;
                }
            }
            if stopped.contains(&aggregate) {
                let detail = "not sent: an earlier event of its aggregate failed";
                outcomes.push((index, Err(PublishError::new(ErrorKind::Unavailable, detail))));
                continue;
            }
            let outcome = self.send(event).await;
            if (self.capabilities.keeps_order_in_batch || max_run.is_some()) && !matches!(outcome, Some(Ok(_))) {
                stopped.insert(aggregate);
            }
            outcomes.extend(outcome.map(|outcome| (index, outcome)));
        }
        if !self.latency.is_zero() {
            tokio::time::sleep(self.latency).await;
        }
        for (index, outcome) in outcomes {
            report.set(index, outcome);
        }
    }
}

impl Default for MemoryPublisher {
    fn default() -> Self {
        Self::new()
    }
}

/// Prints only counters, so that payloads do not leak into test output.
impl fmt::Debug for MemoryPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = lock(&self.state);
        f.debug_struct("MemoryPublisher")
            .field("delivered", &state.delivered.len())
            .field("in_flight", &state.events_in_flight)
            .field("publishes", &state.publishes)
            .field("checks", &state.checks)
            .field("down", &state.down)
            .field("closed", &state.closed)
            .finish_non_exhaustive()
    }
}

/// Counts the events of one call as in flight until the call returns, panics or is dropped.
struct InFlight<'a> {
    publisher: &'a MemoryPublisher,
    events: &'a [Envelope],
}

impl<'a> InFlight<'a> {
    fn new(publisher: &'a MemoryPublisher, events: &'a [Envelope]) -> Self {
        let mut state = lock(&publisher.state);
        state.publishes += 1;
        state.events_in_flight += events.len();
        state.most_in_flight = state.most_in_flight.max(state.events_in_flight);
        for event in events {
            let count = state.in_flight.entry(aggregate_of(event)).or_default();
            *count += 1;
            if *count > 1 {
                state.overlaps += 1;
            }
        }
        drop(state);
        publisher.changed.send_replace(());
        Self { publisher, events }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.publisher.state);
        state.events_in_flight -= self.events.len();
        for event in self.events {
            let aggregate = aggregate_of(event);
            match state.in_flight.get_mut(&aggregate) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(state.in_flight.remove(&aggregate)),
            }
        }
        drop(state);
        self.publisher.changed.send_replace(());
    }
}

fn aggregate_of(event: &Envelope) -> (String, String) {
    (event.aggregate_type.clone(), event.aggregate_id.clone())
}

#[async_trait]
impl Publisher for MemoryPublisher {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match &self.topic {
            Some(topic) => Cow::Owned(topic(event)),
            None => Cow::Borrowed(&event.aggregate_type),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let needs_ordering =
            BatchOrder::of(events) == BatchOrder::PerAggregate && !self.capabilities.keeps_order_in_batch;
        self.call(events, needs_ordering.then_some(self.max_run.unwrap_or(1))).await
    }

    fn accepts_ordered_batches(&self, _event: &Envelope) -> bool {
        self.max_run.is_some()
    }

    async fn check(&self) -> Result<(), PublishError> {
        let refusal = {
            let mut state = lock(&self.state);
            state.checks += 1;
            state.refusal()
        };
        self.changed.send_replace(());
        refusal.map_or(Ok(()), Err)
    }

    async fn close(&self) {
        lock(&self.state).closed = true;
        self.changed.send_replace(());
    }
}
