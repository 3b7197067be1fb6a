//! A batch handler gets full slices from a backlog, however long its calls take.

use std::borrow::Cow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    CallMode, Capabilities, Envelope, ErrorKind, NewEvent, Payload, PublishError, PublishReport, Publisher, Receipt,
    RequestLimits,
};
use outbox_relay::{GroupRules, RouteConfig};
use outbox_testkit::memory::MemoryStore;

use crate::engine::fixture::{MILLI, SECOND, assert_no_retries_or_dead_letters, config, elapse, run};

const SIZE: usize = 250;

/// Events share a slice if they have the same type and tenant.
#[derive(Debug)]
struct ByTenant;

impl GroupRules for ByTenant {
    fn may_share(&self, first: &Envelope, other: &Envelope) -> bool {
        first.event_type == other.event_type && first.header("tenant") == other.header("tenant")
    }

    fn starts_slice(&self, _: &Envelope) -> bool {
        true
    }
}

/// A batch handler for each event type. That of `mail` is down, and that of `quick` takes no time.
#[derive(Debug)]
struct BatchHandlers {
    call_duration: Duration,
    calls_per_type: usize,
    slices: Mutex<Vec<Vec<Envelope>>>,
}

impl BatchHandlers {
    fn new(call_duration: Duration, calls_per_type: usize) -> Arc<Self> {
        Arc::new(Self { call_duration, calls_per_type, slices: Mutex::default() })
    }

    fn sizes(&self, event_type: &str) -> Vec<usize> {
        let slices = self.slices.lock().unwrap();
        slices.iter().filter(|slice| slice[0].event_type == event_type).map(Vec::len).collect()
    }

    /// Handles `events` of the type `placed`, checks their order and their slices' rules, and returns the slices'
    /// sizes.
    async fn drain(self: Arc<Self>, config: RouteConfig, store: &MemoryStore, events: usize) -> Vec<usize> {
        let running = run(config.with_groups(SIZE, Arc::new(ByTenant)), store, &self);
        for _ in 0..600 {
            if self.sizes("placed").iter().sum::<usize>() < events {
                elapse(SECOND).await;
            }
        }
        running.stop().await;
        assert_no_retries_or_dead_letters(store);

        let slices = self.slices.lock().unwrap().clone();
        assert!(slices.iter().all(|slice| slice.iter().all(|event| ByTenant.may_share(&slice[0], event))));
        let mut handled = slices.concat();
        handled.sort_by(|one, other| one.aggregate_id.cmp(&other.aggregate_id));
        assert!(handled.is_sorted_by(|one, next| one.aggregate_id != next.aggregate_id || one.id < next.id));

        let sizes = self.sizes("placed");
        assert_eq!(sizes.iter().sum::<usize>(), events, "{sizes:?}");
        sizes
    }
}

#[async_trait]
impl Publisher for BatchHandlers {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_calls(CallMode::Handlers(RequestLimits::new(8).with_per_topic(self.calls_per_type)))
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(&event.event_type)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        match events[0].event_type.as_str() {
            "mail" => {
                let outage = PublishError::new(ErrorKind::Unavailable, "cannot send mail").with_topic("mail");
                return events.iter().map(|_| Err(outage.clone())).collect();
            }
            "quick" => {}
            _ => elapse(self.call_duration).await,
        }

        self.slices.lock().unwrap().push(events.to_vec());
        events.iter().map(|_| Ok(Receipt::confirmed())).collect()
    }

    fn accepts_ordered_batches(&self, _: &Envelope) -> bool {
        true
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

fn event(event_type: &str, aggregate: usize) -> NewEvent {
    NewEvent::new("order", format!("{event_type} {aggregate}"), event_type, Payload::raw_json("{}"))
}

fn backlog(events: impl Iterator<Item = NewEvent>) -> MemoryStore {
    let store = MemoryStore::new();
    for event in events {
        store.insert(&event);
    }
    store
}

#[tokio::test(start_paused = true)]
async fn slices_are_full_however_long_a_call_takes() {
    for call_duration in [10 * MILLI, SECOND, 5 * SECOND] {
        for (aggregates, calls_per_type) in [(3_000, 6), (3_000, 8), (3_000, 1), (1, 6)] {
            let store = backlog((0..3_000).map(|number| event("placed", number % aggregates)));
            let sizes = BatchHandlers::new(call_duration, calls_per_type).drain(config(), &store, 3_000).await;
            assert_eq!(sizes, [SIZE; 12], "{call_duration:?}, {aggregates} aggregates, {calls_per_type} calls");
        }
    }
}

/// An aggregate is in one slice at a time, so the last events of a few aggregates may not fill one.
#[tokio::test(start_paused = true)]
async fn slices_of_aggregates_with_many_events_are_nearly_all_full() {
    for call_duration in [10 * MILLI, 5 * SECOND] {
        for aggregates in [4, 20, 300] {
            let store = backlog((0..6_000).map(|number| event("placed", number % aggregates)));
            let sizes = BatchHandlers::new(call_duration, 6).drain(config(), &store, 6_000).await;
            assert!(sizes.len() <= 6_000 / SIZE + 4, "{call_duration:?}, {aggregates} aggregates: {sizes:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slices_are_full_if_the_backlog_exceeds_memory_also_beside_a_dead_handler() {
    for mails in [0, 3_000] {
        let placed = (0..9_000).map(|number| event("placed", number));
        let store = backlog((0..mails).map(|number| event("mail", number)).chain(placed));
        let sizes = BatchHandlers::new(5 * SECOND, 6).drain(config().with_queue_events(2_500), &store, 9_000).await;
        assert_eq!(sizes, [SIZE; 36], "{mails} mails");
    }
}

#[tokio::test(start_paused = true)]
async fn slice_passes_over_events_that_may_not_share_it() {
    let of_tenant = |number: usize| event("placed", number).with_header("tenant", (number % 4).to_string());
    for call_duration in [10 * MILLI, 5 * SECOND] {
        let store = backlog((0..3_000).map(of_tenant));
        let sizes = BatchHandlers::new(call_duration, 6).drain(config(), &store, 3_000).await;
        assert_eq!(sizes, [SIZE; 12], "{call_duration:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_slices_delay_no_other_handler() {
    for aggregates in [6, 9_000] {
        let store = backlog((0..9_000).map(|number| event("placed", number % aggregates)));
        let handlers = BatchHandlers::new(5 * SECOND, 6);
        let running = run(config().with_groups(SIZE, Arc::new(ByTenant)), &store, &handlers);
        elapse(2 * SECOND).await;

        for number in 0..20 {
            store.insert(&event("quick", number));
            elapse(330 * MILLI).await;
            assert_eq!(handlers.sizes("quick").len(), number + 1, "{aggregates} aggregates");
        }
        running.stop().await;
    }
}
