//! The contract between a relay and an adapter for one broker.

use std::any::Any;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::units::format_duration;
use crate::{BrokerObject, ConfigError, Envelope, ErrorKind, Provision, ProvisionError, PublishError};

/// Publishes events to one destination. Only [`publish`](Self::publish) is required.
///
/// # Contract
/// - `publish` returns one outcome per event, in order. Success means the broker confirmed that the event was routed
///   and durably stored, unless the user chose to have it [dropped](Receipt::dropped). A missing acknowledgement is
///   [`ErrorKind::Unconfirmed`], never success or `Unavailable`.
/// - The publisher splits batches to fit the broker's count and byte limits, and validates names, headers and sizes
///   before sending. [`TopicTemplate`](crate::TopicTemplate) escapes event data in topics.
/// - It sends all of an event's headers, or rejects the event. `Message::rename_reserved` in [`wire`](crate::wire)
///   renames those that the broker reserves.
/// - If the broker deduplicates, it does so by the [send key](Envelope::send_key), never by the event ID. The event ID
///   travels in every message.
/// - It bounds every wait, and declares the sum as its [`PublishDuration`].
/// - It reconnects automatically and supports 16 concurrent calls.
/// - An empty batch does no I/O.
/// - Errors, logs and `Debug` output never contain secrets or payloads.
///
/// # Blame
/// A failure should hold up as little as possible. If the event is at fault, it is retried while only its aggregate
/// waits. If its topic or the destination is at fault, that is paused, and no attempt is used. For example, an
/// oversized event is blocked, a missing topic pauses that topic, and a refused connection pauses the destination.
///
/// The publisher reports what a single response proves to be at fault: the event (`Rejected`, `Failed`), a
/// [topic](PublishError::with_topic) or the destination. If either a bad event or an outage could produce the response,
/// as with HTTP 500, the publisher marks the error as [ambiguous](PublishError::ambiguous). It must not infer an outage
/// from earlier responses. Likewise, [`check`](Self::check) tests the destination anew on each call.
///
/// After an ambiguous failure, the event waits with its error to be retried. It uses an attempt only if its topic has
/// accepted another event since this one last failed, or if it has been failing for the route's `blame_after` (24 hours
/// by default). Repeated `Unconfirmed` failures that name no topic follow the same rule, with the destination in place
/// of the topic. An event that is already blocked needs no such evidence, and pauses nothing when it fails again.
///
/// If the destination asks for a delay, the publisher only [reports it](PublishError::with_retry_delay).
///
/// # Order within a batch
/// By default, the events of a batch may be stored in any order. A publisher can promise more in two ways, and then
/// gets several events of an aggregate per call:
/// - If `publish` always keeps them in order, declare [`Capabilities::keeps_order_in_batch`].
/// - If that has a cost, or is possible only for some events, implement
///   [`accepts_ordered_batches`](Self::accepts_ordered_batches).
///
/// # Wrappers
/// A publisher that wraps another implements `publish` and [`inner`](Self::inner). The other methods then forward to
/// the inner publisher, but promise no order within a batch, because the wrapper may withhold an event. A wrapper that
/// [defers](PublishError::deferred) the events behind a withheld one can forward `capabilities` and
/// `accepts_ordered_batches` too. One that changes an event's topic must implement [`topic`](Self::topic).
///
/// - Return one outcome for each event that the wrapper was given, or none of them is confirmed. If it passes on only
///   some of them, put their outcomes in place with [`PublishReport::merge`].
/// - Change clones of the events. [`Envelope::new`] keeps neither the [batch's order](Envelope::batch_order) nor the
///   [send key](Envelope::send_key).
/// - To send one event as several messages, call [`Envelope::add_send_scope`] on each with a name of its own. A broker
///   that deduplicates could otherwise keep only the first.
///
/// # Panics
/// The relay survives a panic in `publish`, and retries each event in a batch of its own. An event that panics alone
/// uses an attempt, as does one whose `topic` panics after it failed as `Misconfigured`. A panic in `check` counts as
/// `Unavailable`. One in `capabilities` or `close` ends the relay with an error, as a panic in the store does.
///
/// # Cancel safety
/// A dropped `publish` future leaves the publisher usable; what it had sent may still arrive.
#[async_trait]
pub trait Publisher: Any + fmt::Debug + Send + Sync + 'static {
    /// Sends a batch and waits for the broker's acknowledgements.
    async fn publish(&self, events: &[Envelope]) -> PublishReport;

    /// For a [wrapper](Self#wrappers), returns the publisher that it wraps. Default `None`.
    fn inner(&self) -> Option<&dyn Publisher> {
        None
    }

    /// Returns the broker's capabilities, which must not change during the publisher's lifetime. Default
    /// [`Capabilities::CAUTIOUS`].
    fn capabilities(&self) -> Capabilities {
        match self.inner() {
            Some(inner) => Capabilities { keeps_order_in_batch: false, ..inner.capabilities() },
            None => Capabilities::CAUTIOUS,
        }
    }

    /// Names the destination for operators, such as ``Kafka topic `orders` ``. The text is stored in the database, so
    /// it must contain no secret. Defaults to the name of the type.
    fn describe(&self) -> String {
        if let Some(inner) = self.inner() {
            return inner.describe();
        }

        let type_name = std::any::type_name::<Self>();
        let without_generics = type_name.split('<').next().unwrap_or_default();
        let without_modules = without_generics.rsplit("::").next().unwrap_or_default();
        without_modules.to_owned()
    }

    /// Identifies where the events go, such as `kafka a:9092,b:9092 orders`. A relay stands by while other relays send
    /// its route to another address, because each address would get only some of the events.
    ///
    /// The text is stored and shown, so it must contain no secret. It must not depend on credentials or tuning options.
    /// Default `None`: the relay shares its route with any other.
    fn address(&self) -> Option<String> {
        self.inner()?.address()
    }

    /// Returns the topic that an event is sent to. The relay uses it to tell which events a paused topic affects, for
    /// example after [`ErrorKind::Misconfigured`]. Defaults to the event type.
    ///
    /// Must be pure and cheap. If the topic cannot be rendered, return any string here and `Rejected` from `publish`.
    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match self.inner() {
            Some(inner) => inner.topic(event),
            None => Cow::Borrowed(&event.event_type),
        }
    }

    /// Whether the aggregate's next events may be in the same batch as this one. Must be cheap. Default `false`.
    ///
    /// The answer may change as the publisher learns about the topic. A publisher that ever returns `true` must check
    /// [`BatchOrder::of`](crate::BatchOrder::of) in every call of `publish`.
    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        let _ = event;
        false
    }

    /// Checks that the destination is reachable, connecting if necessary. Sends no event. The default succeeds, so that
    /// only sending an event reveals an outage.
    ///
    /// # Errors
    /// Returns `Unavailable`, `Throttled` or `Misconfigured`.
    async fn check(&self) -> Result<(), PublishError> {
        match self.inner() {
            Some(inner) => inner.check().await,
            None => Ok(()),
        }
    }

    /// Lists what the destination needs at the broker, and with [`Provision::Create`] creates what is missing.
    ///
    /// It never deletes an object, and changes one only with [`Provision::Grow`]. It may be repeated or run in several
    /// processes at once. A running relay only inspects, because a recreated, empty queue would hide a loss. The
    /// default returns an empty list.
    ///
    /// # Errors
    /// Fails if the broker is unreachable or refuses. The error names a missing permission.
    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        match self.inner() {
            Some(inner) => inner.provision(mode).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns warnings about a destination that still accepts events. A running relay asks periodically, and reports
    /// them as problems. The default has only the [risks](BrokerObject::risks) that `provision` finds.
    async fn warnings(&self, concern: Concern) -> Vec<String> {
        match self.inner() {
            Some(inner) => inner.warnings(concern).await,
            None if concern == Concern::Settings => unsafe_settings(self).await,
            None => Vec::new(),
        }
    }

    /// Flushes and disconnects. Idempotent. Afterwards, `publish` returns `Unavailable` for every event. The default
    /// does nothing, which suits a publisher that has nothing to release.
    async fn close(&self) {
        if let Some(inner) = self.inner() {
            inner.close().await;
        }
    }
}

/// The subject of a publisher's [warnings](Publisher::warnings).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Concern {
    /// The destination will soon be too full to accept events.
    Space,
    /// The destination's settings can lose or reorder events.
    Settings,
}

/// Describes the risks of the publisher's objects at the broker. It is empty if they cannot be inspected.
pub async fn unsafe_settings<P: Publisher + ?Sized>(publisher: &P) -> Vec<String> {
    let mut risks = Vec::new();
    for object in publisher.provision(Provision::Inspect).await.unwrap_or_default() {
        risks.extend(object.risks.iter().map(|risk| format!("{object} is unsafe: {risk}")));
    }
    risks
}

/// One outcome for each event of a batch, in the order of the batch.
///
/// An unfilled slot counts as unconfirmed, so an omitted event is never treated as delivered.
#[derive(Debug, Clone)]
pub struct PublishReport {
    slots: Vec<Option<Outcome>>,
    /// See [`with_splits`](Self::with_splits).
    splits: Vec<PublishError>,
}

impl PublishReport {
    /// Creates a report with one empty slot per event.
    #[must_use]
    pub fn unfilled(event_count: usize) -> Self {
        Self { slots: vec![None; event_count], splits: Vec::new() }
    }

    /// Creates a report with the same error for every event.
    #[must_use]
    pub fn all_failed(event_count: usize, error: &PublishError) -> Self {
        Self { slots: vec![Some(Err(error.clone())); event_count], splits: Vec::new() }
    }

    /// Fills the slot at `index`. The first outcome wins: this does nothing if the slot is already filled, or is out of
    /// range.
    pub fn set(&mut self, index: usize, outcome: Outcome) {
        if let Some(slot @ None) = self.slots.get_mut(index) {
            *slot = Some(outcome);
        }
    }

    /// The number of slots.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether the batch was empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns exactly `event_count` outcomes. Unfilled slots are unconfirmed. If there are too few or too many slots,
    /// all events are unconfirmed, because it is unknown which outcome belongs to which.
    #[must_use]
    pub fn into_outcomes(self, event_count: usize) -> Vec<Outcome> {
        if self.len() != event_count {
            let detail = format!("the publisher returned {} outcomes for {event_count} events", self.len());
            return vec![Err(PublishError::new(ErrorKind::Unconfirmed, detail)); event_count];
        }

        self.slots.into_iter().map(|slot| slot.unwrap_or_else(missing_outcome)).collect()
    }

    /// Returns the errors that have been recorded. Unfilled slots have none.
    pub fn errors(&self) -> impl Iterator<Item = &PublishError> {
        self.slots.iter().flatten().filter_map(|outcome| outcome.as_ref().err())
    }

    /// Adds the report for some of the batch's events. `indexes` has the position of each of them in the batch.
    pub fn merge(&mut self, indexes: &[usize], mut other: Self) {
        self.splits.append(&mut other.splits);
        for (&index, outcome) in indexes.iter().zip(other.into_outcomes(indexes.len())) {
            self.set(index, outcome);
        }
    }

    /// Adds the errors of requests whose events the publisher has sent again in smaller ones. No outcome
    /// shows such a failure, so the relay counts and logs it from here.
    #[doc(hidden)]
    #[must_use]
    pub fn with_splits(mut self, splits: impl IntoIterator<Item = PublishError>) -> Self {
        self.splits.extend(splits);
        self
    }

    /// Removes and returns the errors of [`with_splits`](Self::with_splits).
    #[doc(hidden)]
    pub fn take_splits(&mut self) -> Vec<PublishError> {
        std::mem::take(&mut self.splits)
    }
}

/// Collects one outcome per event, in batch order.
impl FromIterator<Outcome> for PublishReport {
    fn from_iter<I: IntoIterator<Item = Outcome>>(outcomes: I) -> Self {
        Self { slots: outcomes.into_iter().map(Some).collect(), splits: Vec::new() }
    }
}

fn missing_outcome() -> Outcome {
    Err(PublishError::new(ErrorKind::Unconfirmed, "the publisher returned no outcome for this event"))
}

/// The result of publishing one event.
pub type Outcome = Result<Receipt, PublishError>;

/// The broker's acknowledgement that one event was routed and durably stored.
// Not `Default`: `unwrap_or_default()` would turn a missing response into an acknowledgement, and the event would be
// deleted. Not `Copy`: a later version may add the broker's message ID.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// The broker reported this send as a duplicate.
    pub duplicate: bool,
    /// The event had no recipient and was not stored, which the publisher's configuration explicitly allows.
    pub dropped: bool,
}

impl Receipt {
    /// Confirmed as a new message.
    #[must_use]
    pub const fn confirmed() -> Self {
        Self { duplicate: false, dropped: false }
    }

    /// Confirmed as a duplicate of a message that the broker already has.
    #[must_use]
    pub const fn duplicate() -> Self {
        Self { duplicate: true, dropped: false }
    }

    /// Discarded by the broker for lack of a recipient. Use it only if the user has opted in: the relay counts the
    /// event and treats it as published.
    #[must_use]
    pub const fn dropped() -> Self {
        Self { duplicate: false, dropped: true }
    }
}

/// The ordering guarantees, deduplication support and limits of a publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Within one `publish` call, an aggregate's events arrive in slice order, and none is sent after the first that
    /// fails. Default `false`: the relay then publishes an aggregate's next event only after the previous one is
    /// confirmed, unless the publisher [accepts ordered batches](Publisher::accepts_ordered_batches).
    pub keeps_order_in_batch: bool,
    /// The broker deduplicates by [send key](Envelope::send_key) within its deduplication window. Default `false`.
    pub deduplicates: bool,
    /// The maximum message size in bytes: the body plus any overhead that the broker counts. Default `None`: unknown.
    pub max_event_bytes: Option<usize>,
    /// How the relay divides events into `publish` calls. Default [`CallMode::Batches`].
    pub calls: CallMode,
    /// The longest that one `publish` call can take. A relay is not built unless the route's `publish_timeout` is
    /// longer. Default `None`: unknown.
    pub publish_duration: Option<PublishDuration>,
}

impl Capabilities {
    /// The conservative default: no order within a batch, no deduplication, no known limit.
    pub const CAUTIOUS: Self = Self {
        keeps_order_in_batch: false,
        deduplicates: false,
        max_event_bytes: None,
        calls: CallMode::Batches,
        publish_duration: None,
    };

    /// Declares that an aggregate's events in one batch arrive in order, and that none is sent after one that fails.
    #[must_use]
    pub const fn keeping_order_in_batch(mut self) -> Self {
        self.keeps_order_in_batch = true;
        self
    }

    /// Declares that the broker deduplicates events.
    #[must_use]
    pub const fn deduplicating(mut self) -> Self {
        self.deduplicates = true;
        self
    }

    /// Declares how calls are made.
    #[must_use]
    pub const fn with_calls(mut self, calls: CallMode) -> Self {
        self.calls = calls;
        self
    }

    /// Declares the maximum message size.
    #[must_use]
    pub const fn with_max_event_bytes(mut self, bytes: usize) -> Self {
        self.max_event_bytes = Some(bytes);
        self
    }

    /// Declares the longest that one `publish` call can take. The arguments are the fields of [`PublishDuration`].
    #[must_use]
    pub const fn with_publish_duration(mut self, max: Duration, setting: &'static str, formula: &'static str) -> Self {
        self.publish_duration = Some(PublishDuration { max, setting, formula });
        self
    }
}

impl Default for Capabilities {
    fn default() -> Self {
        Self::CAUTIOUS
    }
}

/// How the relay divides events into `publish` calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallMode {
    /// A call has the events that are ready.
    Batches,
    /// Like `Batches`, but a call has no fixed cost at the broker, such as a request or a disk flush. The relay splits
    /// its batches, so that it can prepare one half while the broker handles the other.
    PipelinedBatches,
    /// A call may wait about a second for the broker's next sync to disk, however few events it has. The relay puts up
    /// to half its window into one call, and has a larger default window. The publisher must accept calls with tens of
    /// thousands of events.
    LongBatches,
    /// Each call is a separate request, by default with one event, so a slow response delays no other event.
    Requests(RequestLimits),
    /// Like `Requests`, but the destination is the application itself, and each topic is the handler of one event type.
    /// Each handler has dependencies of its own, so:
    /// - `Unavailable` with a topic pauses only that topic.
    /// - The probes of a paused topic start a second apart.
    /// - All slow topics together get only the requests of [one topic](RequestLimits::per_topic).
    Handlers(RequestLimits),
}

impl CallMode {
    /// Returns the limits of `Requests` or `Handlers`, and `None` for batches.
    #[must_use]
    pub const fn requests(self) -> Option<RequestLimits> {
        match self {
            Self::Requests(limits) | Self::Handlers(limits) => Some(limits),
            Self::Batches | Self::PipelinedBatches | Self::LongBatches => None,
        }
    }

    /// Whether this is [`Handlers`](Self::Handlers).
    #[must_use]
    pub const fn has_handlers(self) -> bool {
        matches!(self, Self::Handlers(_))
    }
}

/// The limits of a publisher whose calls are [separate requests](CallMode::Requests).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestLimits {
    /// The maximum number of concurrent requests.
    pub total: usize,
    /// The maximum number of concurrent requests for one topic. Default `None`: one topic may use all of them.
    pub per_topic: Option<usize>,
    /// A request can carry this many events of one topic, if [`Publisher::accepts_ordered_batches`] returns `true` for
    /// them. The publisher may [defer](PublishError::deferred) any of them, as long as each event eventually gets an
    /// outcome. Default `None`: one event.
    pub events_per_request: Option<usize>,
    /// For a broker that takes small batches and keeps no order within them, as SQS does: a request can carry one event
    /// from each of this many aggregates. On an unordered route, each event counts as an aggregate. A request may mix
    /// topics, so do not combine this with `per_topic` or `events_per_request`. Default 1.
    pub aggregates_per_request: usize,
}

impl RequestLimits {
    /// Allows `total` concurrent requests of one event each.
    #[must_use]
    pub const fn new(total: usize) -> Self {
        Self { total, per_topic: None, events_per_request: None, aggregates_per_request: 1 }
    }

    /// Sets [`per_topic`](Self::per_topic).
    #[must_use]
    pub const fn with_per_topic(mut self, requests: usize) -> Self {
        self.per_topic = Some(requests);
        self
    }

    /// Sets [`aggregates_per_request`](Self::aggregates_per_request).
    #[must_use]
    pub const fn with_aggregates_per_request(mut self, aggregates: usize) -> Self {
        self.aggregates_per_request = aggregates;
        self
    }
}

/// The longest that one `publish` call can take, and the publisher's settings that determine it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishDuration {
    /// The sum of the timeouts that one call can run into.
    pub max: Duration,
    /// The setting to lower first, such as `confirm_timeout`.
    pub setting: &'static str,
    /// The sum in terms of the settings, such as `confirm_timeout + 3 × connect_timeout`.
    pub formula: &'static str,
}

impl PublishDuration {
    /// Requires the publisher to time out before the relay does. Otherwise the relay would cancel a call before it
    /// learns which events were acknowledged.
    ///
    /// # Errors
    /// The error's field is [`setting`](Self::setting).
    pub fn check(self, publish_timeout: Duration) -> Result<(), ConfigError> {
        if self.max < publish_timeout {
            return Ok(());
        }

        let max = format_duration(self.max);
        let limit = format_duration(publish_timeout);
        let problem = format!("{} ({max}) must be less than publish_timeout ({limit})", self.formula);
        Err(ConfigError::new(self.setting, problem))
    }
}

/// A [`Publisher`], with or without an `Arc` around it.
pub trait IntoPublisher {
    /// Returns the shared form that a relay uses.
    fn into_publisher(self) -> Arc<dyn Publisher>;
}

impl<P: Publisher> IntoPublisher for P {
    fn into_publisher(self) -> Arc<dyn Publisher> {
        Arc::new(self)
    }
}

impl<P: Publisher> IntoPublisher for Arc<P> {
    fn into_publisher(self) -> Arc<dyn Publisher> {
        self
    }
}

impl IntoPublisher for Arc<dyn Publisher> {
    fn into_publisher(self) -> Arc<dyn Publisher> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_without_a_recorded_outcome_is_reported_as_unconfirmed() {
        let mut report = PublishReport::unfilled(3);
        report.set(1, Ok(Receipt::confirmed()));
        report.set(7, Ok(Receipt::confirmed()));
        let outcomes = report.into_outcomes(3);
        let kinds: Vec<_> = outcomes.iter().map(|o| o.as_ref().map_err(PublishError::kind)).collect();
        assert_eq!(kinds, [Err(ErrorKind::Unconfirmed), Ok(&Receipt::confirmed()), Err(ErrorKind::Unconfirmed)]);
    }

    #[test]
    fn set_does_not_overwrite_existing_outcome() {
        let mut report = PublishReport::unfilled(1);
        report.set(0, Err(PublishError::new(ErrorKind::Failed, "no")));
        report.set(0, Ok(Receipt::confirmed()));
        assert!(report.into_outcomes(1)[0].is_err());
    }

    #[test]
    fn report_with_too_few_outcomes_confirms_nothing() {
        // A wrapper has withheld the first of three events, so the third one's receipt is in the failed one's slot.
        let outcomes = [Err(PublishError::new(ErrorKind::Failed, "no")), Ok(Receipt::confirmed())];
        let outcomes = PublishReport::from_iter(outcomes).into_outcomes(3);
        let kinds: Vec<_> = outcomes.iter().map(|o| o.as_ref().map_err(PublishError::kind)).collect();
        assert_eq!(kinds, [Err(ErrorKind::Unconfirmed); 3]);
    }

    #[test]
    fn report_with_too_many_outcomes_confirms_nothing() {
        // A wrapper has sent the only event as two messages, and the second has failed.
        let outcomes = [Ok(Receipt::confirmed()), Err(PublishError::new(ErrorKind::Failed, "no"))];
        let outcomes = PublishReport::from_iter(outcomes).into_outcomes(1);
        assert_eq!(outcomes.len(), 1);
        assert_eq!(outcomes[0].as_ref().unwrap_err().kind(), ErrorKind::Unconfirmed);
    }

    #[test]
    fn publisher_trait_is_object_safe() {
        fn takes(_: Option<&dyn Publisher>) {}
        takes(None);
    }
}
