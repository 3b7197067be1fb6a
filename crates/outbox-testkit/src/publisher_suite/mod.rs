//! The conformance suite for [`Publisher`] implementations, run against their real brokers.
//!
//! Implement [`PublisherHarness`] and call [`publisher_suite!`](crate::publisher_suite!) to generate one test per
//! check. A check panics if the publisher violates the contract. For an undeclared capability, it verifies the
//! documented refusal. A check that the harness cannot support prints *not claimed* instead of passing silently.
//! Results are recorded by package and calling module, for `tests/conformance.md`.

pub mod delivery;
pub mod duplicates;
pub mod faults;
pub mod lifecycle;
mod record;
pub mod refusals;
pub mod whole;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use outbox_core::wire::{original_name, rename};
use outbox_core::{
    BatchOrder, Capabilities, Envelope, ErrorKind, EventId, Headers, NewEvent, Outcome, Payload, PublishError,
    Publisher, Receipt,
};
use outbox_services::process::HANG_GUARD;
use uuid::Uuid;

use crate::proxy::{FaultProxy, Mode};

#[doc(hidden)]
pub use record::recorded;
use record::{not_claimed, partly_not_claimed};

/// The aggregate type of all events of the suite.
pub const AGGREGATE_TYPE: &str = "suite";
/// The event type of most events of the suite.
pub const EVENT_TYPE: &str = "changed";

/// The event type whose topic is full in [`PublisherHarness::with_full_topic`].
pub const FULL_EVENT_TYPE: &str = "full";

/// The timeout for any single step. It only guards against hangs: a publisher with bounded waits returns much sooner.
pub const PATIENCE: Duration = HANG_GUARD;

/// The time within which a call to a publisher from [`PublisherHarness::impatient`] should return, including connecting,
/// even if the broker does not respond. A slow machine can delay a call, so a check fails only if none does.
pub const IMPATIENCE: Duration = Duration::from_secs(10);

/// Simulates the one-way latency to a broker on another continent. Opening a connection takes about a dozen one-way
/// trips, or 1.2 s.
const HIGH_LATENCY: Duration = Duration::from_millis(100);

/// The pause before a check repeats a call.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Provides a fresh destination for one check. A panic in these methods is a harness failure, not a publisher failure.
#[async_trait]
pub trait PublisherHarness: Send + Sync {
    /// The capabilities that the adapter documents.
    fn claims(&self) -> Capabilities;

    /// The non-payload bytes that count towards the size limit in [`claims`](Self::claims). Default zero.
    fn overhead(&self, event: &Envelope) -> usize {
        let _ = event;
        0
    }

    /// Creates a publisher for the destination, which must accept all events of [`AGGREGATE_TYPE`], of any type.
    async fn publisher(&self) -> Arc<dyn Publisher>;

    /// Like [`publisher`](Self::publisher), with timeouts well within [`IMPATIENCE`].
    async fn impatient(&self) -> Arc<dyn Publisher>;

    /// Creates a publisher for a nonexistent destination. With `None`, the checks that need one are skipped and
    /// reported as *not claimed*.
    async fn lost(&self) -> Option<Arc<dyn Publisher>>;

    /// A publisher whose broker applies backpressure to events of [`FULL_EVENT_TYPE`]. If the publisher has several
    /// topics, [`EVENT_TYPE`] goes to a healthy one. The default, `None`, skips the check.
    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        None
    }

    /// A publisher whose destination is reachable but answers every event with an error that names no cause, such as
    /// HTTP 500 or an unknown error code.
    ///
    /// The default, `None`, skips the part of the check `outage_is_not_reported_as_event_failure` that needs it.
    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        None
    }

    /// Whether the receipt of a deduplicated event is [`Receipt::duplicate`]. Return `false` if the broker is silent.
    fn reports_duplicates(&self) -> bool {
        true
    }

    /// Return `false` if the publisher has the default `Publisher::check`, which notices no outage.
    fn implements_check(&self) -> bool {
        true
    }

    /// Return `false` if the publisher has the default `Publisher::close`, which does nothing.
    fn implements_close(&self) -> bool {
        true
    }

    /// Whether `Publisher::check` waits for a response. Return `false` if the protocol has no harmless request, so that
    /// `check` only connects and cannot notice a destination that hangs.
    fn check_awaits_response(&self) -> bool {
        true
    }

    /// Returns all deliveries in order, once there are at least `count` or [`PATIENCE`] has elapsed.
    async fn arrived(&self, count: usize) -> Vec<Arrived>;

    /// Injects a fault between all publishers and the broker. [`Fault::None`] clears it and closes affected
    /// connections. Returns `false` if unsupported.
    async fn set_fault(&self, fault: Fault) -> bool;

    /// Strings that must never appear in output, such as the password in the URL.
    fn secrets(&self) -> Vec<String>;
}

/// A network fault between the publisher and its broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No fault.
    None,
    /// Live connections are cut and new ones refused.
    Refuse,
    /// Connections stay open and nothing passes in either direction.
    Blackhole,
    /// Requests arrive, but responses are dropped.
    CutReplies,
    /// Traffic is delayed by this much in each direction.
    Latency(Duration),
}

impl Fault {
    /// Makes a proxy inject this fault. `refusal` is the mode for [`Fault::Refuse`]: [`Mode::Closed`] if the client writes
    /// an event as soon as it has connected, as over HTTP, and otherwise [`Mode::Refuse`].
    pub async fn inject(self, proxy: &FaultProxy, refusal: Mode) {
        let mode = match self {
            Self::None => {
                // Connections that lost a response are unusable.
                proxy.cut();
                Mode::Pass
            }
            Self::Refuse => refusal,
            Self::Blackhole => Mode::Blackhole,
            Self::CutReplies => Mode::CutReplies,
            Self::Latency(delay) => Mode::Latency(delay),
        };
        proxy.apply(mode).await;
    }
}

/// A message consumed from the broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrived {
    /// The event ID, as a consumer reads it from the message.
    pub event_id: String,
    /// All headers, both those set by the producer and those added by the message format. Values are decoded,
    /// and [renamed](rename) headers have the names that they were sent with.
    pub headers: BTreeMap<String, String>,
    /// The message body.
    pub body: Bytes,
}

impl Arrived {
    /// Describes a message that has the event's `own` headers apart from its fields, such as a JSON object. `fields` has
    /// the names of the plain format's headers, and `content-type`.
    ///
    /// # Panics
    /// If `fields` lacks `event-id`.
    pub fn from_fields<N: Into<String>>(
        fields: impl IntoIterator<Item = (N, String)>,
        own: Headers,
        body: Bytes,
    ) -> Self {
        let fields: Headers = fields.into_iter().map(|(name, value)| (name.into(), value)).collect();
        let event_id = fields["event-id"].clone();

        let mut headers = fields.clone();
        for (name, value) in own {
            let is_reserved = fields.contains_key(&name.to_ascii_lowercase()) || original_name(&name).is_some();
            headers.insert(if is_reserved { rename(&name) } else { name }, value);
        }
        Self { event_id, headers, body }
    }
}

/// Generates one `#[tokio::test]` for each check of the publisher suite.
///
/// Each test has the name of its check function.
///
/// The argument is the path of an `async fn() -> Option<H>`, or of a function that returns such a future, with
/// `H: PublisherHarness`, called once for each check. `None` means that the broker is unavailable, which the function
/// must report. The calling crate needs `tokio` with `macros` and `rt-multi-thread`.
///
/// ```ignore
/// mod contract {
///     outbox_testkit::publisher_suite!(super::setup);
/// }
/// ```
#[macro_export]
macro_rules! publisher_suite {
    ($setup:path) => {
        $crate::publisher_suite! { @tests $setup;
            delivery {
                delivers_id_payload_and_headers_unchanged,
                outcomes_match_batch_order,
                empty_batch_performs_no_io,
                batch_exceeding_broker_limits_is_split,
                sequential_publishes_preserve_order,
                batch_order_matches_declared_capability,
                ordered_batch_stores_prefix_of_each_aggregate,
                deduplication_matches_declared_capability,
                concurrent_publishes_deliver_every_event,
            }
            duplicates {
                retry_with_other_headers_is_the_same_send,
                replayed_event_is_delivered_again,
                events_that_share_an_id_are_all_delivered,
                each_outbox_and_destination_delivers_its_copy,
            }
            refusals {
                oversized_event_is_rejected_without_failing_batch,
                missing_destination_returns_misconfigured,
                full_topic_does_not_affect_other_topics,
                event_headers_cannot_override_system_headers,
            }
            whole {
                event_arrives_whole_or_is_rejected_with_the_cause,
            }
            faults {
                unreachable_broker_returns_unavailable,
                lost_connection_is_never_reported_as_success,
                lost_acknowledgement_returns_unconfirmed,
                unresponsive_broker_times_out_as_unconfirmed,
                publish_succeeds_with_high_latency,
                publisher_reconnects_after_network_faults,
                outage_is_not_reported_as_event_failure,
            }
            lifecycle {
                declared_capabilities_match_documentation,
                cancelled_publish_does_not_affect_later_calls,
                closed_publisher_returns_unavailable,
                close_flushes_in_flight_events,
                errors_and_debug_output_redact_secrets,
            }
        }
    };
    (@tests $setup:path; $($module:ident { $($check:ident,)+ })+) => {
        $($(
            #[::tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $check() {
                if let Some(harness) = $setup().await {
                    let check = $crate::publisher_suite::$module::$check(&harness);
                    let (package, module) = (env!("CARGO_PKG_NAME"), module_path!());
                    $crate::publisher_suite::recorded(package, module, stringify!($check), check).await;
                }
            }
        )+)+
    };
}

/// Copies events into an [ordered batch](BatchOrder::PerAggregate), to test a publisher that accepts those.
#[must_use]
pub fn ordered(events: &[Envelope]) -> Vec<Envelope> {
    let mut batch = events.to_vec();
    for event in &mut batch {
        event.batch_order = BatchOrder::PerAggregate;
    }
    batch
}

/// Creates an event with `number` as its row ID and in its payload.
fn event(aggregate_id: &str, number: i64) -> Envelope {
    Envelope::new(
        number,
        EventId::from_uuid(Uuid::now_v7()),
        NewEvent::new(AGGREGATE_TYPE, aggregate_id, EVENT_TYPE, Payload::raw_json(format!("{{\"number\":{number}}}"))),
    )
    .with_created_at(SystemTime::UNIX_EPOCH + Duration::from_micros(1_709_251_199_999_999))
}

/// Creates `count` events, each for a different aggregate.
fn events(count: i64) -> Vec<Envelope> {
    (1..=count).map(|number| event(&format!("aggregate-{number}"), number)).collect()
}

/// Replaces the payload so that the event's size, including the broker's overhead, is exactly `bytes`.
fn fill(harness: &dyn PublisherHarness, event: &mut Envelope, bytes: usize) {
    event.payload = Payload::bytes("x", "text/plain");
    let overhead = harness.overhead(event);
    let payload = bytes.checked_sub(overhead).expect("the size limit must exceed the overhead");
    event.payload = Payload::bytes(vec![b'x'; payload], "text/plain");
}

fn ids<'a>(events: impl IntoIterator<Item = &'a Envelope>) -> Vec<String> {
    events.into_iter().map(|event| event.event_id.to_string()).collect()
}

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort_unstable();
    ids
}

fn arrived_ids(arrived: &[Arrived]) -> Vec<String> {
    arrived.iter().map(|message| message.event_id.clone()).collect()
}

/// Publishes a batch, and panics if the call takes longer than [`PATIENCE`].
async fn publish(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    let report = tokio::time::timeout(PATIENCE, publisher.publish(events)).await;
    let report = report.unwrap_or_else(|_| panic!("publish took longer than {PATIENCE:?}: a timeout is missing"));
    assert_eq!(report.len(), events.len(), "the report must have one outcome per event");
    report.into_outcomes(events.len())
}

/// Publishes a batch and asserts that every event is acknowledged.
async fn publish_all(publisher: &dyn Publisher, events: &[Envelope]) {
    for (index, outcome) in publish(publisher, events).await.into_iter().enumerate() {
        assert_eq!(outcome.expect("publishing to a healthy broker failed"), Receipt::confirmed(), "event {index}");
    }
}

/// Like [`publish_all`], for a large load. A call has a deadline, so a publisher may report the unsent events as
/// throttled. They are retried, as a relay does.
async fn publish_all_despite_throttling(publisher: &dyn Publisher, events: &[Envelope]) {
    let retries = async {
        let mut unsent = events.to_vec();
        loop {
            let outcomes = publish(publisher, &unsent).await;
            let mut throttled = Vec::new();
            for (event, outcome) in unsent.into_iter().zip(outcomes) {
                match outcome {
                    Ok(receipt) => assert_eq!(receipt, Receipt::confirmed()),
                    Err(error) => {
                        let requests = publisher.capabilities().calls.requests();
                        let may_defer = requests.is_some_and(|limits| limits.events_per_request.is_some());
                        let is_deferred = may_defer && error.is_deferred();
                        assert!(is_deferred || error.kind() == ErrorKind::Throttled, "{}", error.report());
                        throttled.push(event);
                    }
                }
            }
            if throttled.is_empty() {
                return;
            }

            unsent = throttled;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    tokio::time::timeout(PATIENCE, retries).await.expect("the publisher keeps throttling");
}

/// Waits until these acknowledged events have arrived, among any number of other messages.
async fn assert_delivered(harness: &dyn PublisherHarness, acknowledged: &[Envelope]) {
    let mut expected = acknowledged.len();
    loop {
        let arrived = arrived_ids(&harness.arrived(expected).await);
        let mut missing = ids(acknowledged);
        missing.retain(|id| !arrived.contains(id));
        if missing.is_empty() {
            return;
        }

        assert!(arrived.len() >= expected, "acknowledged but not delivered: {missing:?}");
        expected = arrived.len() + missing.len();
    }
}

fn kinds(outcomes: &[Outcome]) -> Vec<Result<(), ErrorKind>> {
    outcomes.iter().map(|outcome| outcome.as_ref().map(drop).map_err(PublishError::kind)).collect()
}

#[track_caller]
fn assert_all(outcomes: &[Outcome], kind: ErrorKind) {
    for (index, outcome) in outcomes.iter().enumerate() {
        let found = outcome.as_ref().map_err(PublishError::kind);
        assert_eq!(found, Err(kind), "event {index}: {outcome:?}");
    }
}

/// Retries an event until it is acknowledged, as a relay does. Panics after [`PATIENCE`].
async fn publish_until_confirmed(publisher: &dyn Publisher, event: &Envelope) {
    let batch = std::slice::from_ref(event);
    let retries = async {
        loop {
            let outcome = publish(publisher, batch).await.remove(0);
            match outcome {
                Ok(_) => return,
                Err(error) => assert!(is_transient(&error), "expected a transient error: {}", error.report()),
            }
            // A relay runs a health check before it retries.
            let _ = publisher.check().await;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    let in_time = tokio::time::timeout(PATIENCE, retries).await;
    assert!(in_time.is_ok(), "not confirmed within {PATIENCE:?} after the fault was cleared");
}

fn is_transient(error: &PublishError) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Throttled | ErrorKind::Unconfirmed)
}
