//! A publisher that sends every event to several destinations.
//!
//! A publish call sends each destination the events that it has not acknowledged yet, and then merges the responses
//! into one outcome per event. `Progress` remembers acknowledgements between calls, so that a retry goes only to the
//! destinations that failed. A destination is identified by its index.

mod combine;
mod destination;
mod failure;
mod progress;
mod responses;

use std::any::Any;
use std::borrow::Cow;
use std::collections::HashSet;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use outbox_core::unstable::fan_out_address;
use outbox_core::{
    BatchOrder, BrokerObject, Capabilities, Concern, ConfigError, DestinationStats, Envelope, Outcome, Provision,
    ProvisionError, PublishError, PublishReport, Publisher, Receipt,
};

use self::destination::{BatchPanic, Destination};
use self::progress::{Acks, Progress};
use self::responses::{Responses, Sent};
use super::Transform;
use crate::config::MAX_PROBE_TIMEOUT;

/// How the description of every fan-out begins.
pub(crate) const DESCRIPTION_PREFIX: &str = "fan-out to ";

/// How long before the relay's own timeout a call is abandoned, so that the error can name the destination.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);

const NO_TIMEOUT: Duration = Duration::MAX;

/// Publishes every event to several named destinations concurrently, and acknowledges it once all of them have.
///
/// Each destination receives an aggregate's events in order. One that is down holds the route for all of them;
/// `PgRelayBuilder::fan_out` can give it a queue instead.
///
/// An event over the lowest size limit is rejected for all destinations. A webhook limits the whole route to its batch
/// size.
///
/// ```
/// use std::sync::Arc;
///
/// use outbox_core::Publisher;
/// use outbox_relay::{ConfigError, FanOut, RouteConfig};
///
/// fn both(route: &RouteConfig, old: Arc<dyn Publisher>, new: Arc<dyn Publisher>) -> Result<FanOut, ConfigError> {
///     Ok(FanOut::new([("old", old), ("new", new)])?.with_publish_timeout(route.publish_timeout))
/// }
/// ```
///
/// # Retries
/// A retry goes only to the destinations that have not acknowledged the event. This is tracked in memory, for the
/// 50,000 most recent incomplete events at least. Beyond that, or after a restart or takeover, the other destinations
/// receive a duplicate. A redriven or replayed event goes to all destinations.
///
/// An event is blocked after a number of failed attempts, but some kinds of error, such as an outage, do not
/// count as an attempt. If several destinations fail an event, the error names them all and has the kind that is least
/// likely to count. An event is therefore not blocked by one destination while another is unavailable.
///
/// # Cancel safety
/// A dropped `publish` future keeps the acknowledgements of the destinations that had already returned.
#[derive(Debug)]
pub struct FanOut {
    destinations: Vec<Destination>,
    /// What all destinations guarantee.
    capabilities: Capabilities,
    progress: Progress,
    /// The route's `publish_timeout`, or [`NO_TIMEOUT`] if that is not known.
    timeout: Duration,
}

impl FanOut {
    /// The maximum number of destinations.
    pub const MAX_DESTINATIONS: usize = Acks::CAPACITY;

    /// Combines publishers. Each name identifies its destination in errors and metrics.
    ///
    /// # Errors
    /// Fails unless there are 1 to 16 destinations with unique names of 1 to 63 bytes without control characters.
    pub fn new(
        destinations: impl IntoIterator<Item = (impl Into<String>, Arc<dyn Publisher>)>,
    ) -> Result<Self, ConfigError> {
        let destinations: Vec<Destination> =
            destinations.into_iter().map(|(name, publisher)| Destination::new(name.into(), publisher)).collect();
        for (index, destination) in destinations.iter().enumerate() {
            check_name(destination.name(), destinations[..index].iter().map(Destination::name))?;
        }

        let count = destinations.len();
        if !(1..=Self::MAX_DESTINATIONS).contains(&count) {
            let problem = format!("must have 1 to {} entries, got {count}", Self::MAX_DESTINATIONS);
            return Err(ConfigError::new("destination", problem));
        }

        let mut capabilities = destinations[0].publisher.capabilities();
        for destination in &destinations[1..] {
            capabilities = combine::capabilities(capabilities, destination.publisher.capabilities());
        }

        Ok(Self { destinations, capabilities, progress: Progress::default(), timeout: NO_TIMEOUT })
    }

    /// Tells the fan-out its route's [`publish_timeout`](crate::RouteConfig::publish_timeout). A destination that hangs
    /// is then abandoned just before that timeout, with an error that names it. By default, the relay cancels the whole
    /// call and its error names no destination.
    #[must_use]
    pub const fn with_publish_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    fn topics(&self, event: &Envelope) -> Vec<String> {
        self.destinations.iter().map(|destination| destination.labelled_topic(event)).collect()
    }

    /// Calls all destinations concurrently, and returns one entry for each.
    async fn send_to_all(&self, events: &[Envelope], earlier_acks: &[Acks]) -> Vec<Sent> {
        let calls = (0..self.destinations.len()).map(|index| self.send(index, events, earlier_acks));
        let results: Result<Vec<Sent>, BatchPanic> = join_all(calls).await.into_iter().collect();

        match results {
            Ok(sent) => sent,
            // The panic was caught so that the other destinations could finish. Passing it on now makes the relay
            // resend each event alone, to find the one that causes it.
            Err(BatchPanic { message }) => resume_unwind(Box::new(message)),
        }
    }

    /// Sends one destination the events that it has not acknowledged. `earlier_acks` has one entry per event.
    async fn send(
        &self,
        destination_index: usize,
        events: &[Envelope],
        earlier_acks: &[Acks],
    ) -> Result<Sent, BatchPanic> {
        let event_indexes: Vec<usize> =
            (0..events.len()).filter(|&index| !earlier_acks[index].contains(destination_index)).collect();
        if event_indexes.is_empty() {
            return Ok(Sent::default());
        }

        let batch = select(events, &event_indexes);
        let limit = just_before(self.timeout);
        let answer = self.destinations[destination_index].publish(&batch, limit).await?;

        // Remember these at once, because the relay may cancel the call while another destination is still busy.
        self.progress.remember(destination_index, acknowledged(&batch, &answer.outcomes));
        Ok(Sent { event_indexes, answer })
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner publisher's")]
impl Publisher for FanOut {
    fn inner(&self) -> Option<&dyn Publisher> {
        None
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn describe(&self) -> String {
        let entries: Vec<String> = self
            .destinations
            .iter()
            .map(|destination| format!("{} ({})", destination.name(), destination.publisher.describe()))
            .collect();
        format!("{DESCRIPTION_PREFIX}{}", entries.join(", "))
    }

    fn address(&self) -> Option<String> {
        fan_out_address(self.destinations.iter().map(|destination| destination.publisher.address()))
    }

    /// Lists the event's topic at every destination, so two events share a topic only if they do so everywhere.
    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        Cow::Owned(self.topics(event).join(", "))
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let earlier_acks = self.progress.recall(events);
        let mut sent = self.send_to_all(events, &earlier_acks).await;
        let splits: Vec<_> = sent.iter_mut().flat_map(|sent| sent.answer.splits.drain(..)).collect();
        let responses = responses::by_event(&self.destinations, sent, earlier_acks);

        // For events A and B of one aggregate, an ordered call must not confirm B if A has failed. The destinations
        // cannot ensure that: if `progress` was full and has forgotten only the acknowledgement of A, then A is sent
        // again alone, and may fail although B is complete.
        let is_ordered = BatchOrder::of(events) == BatchOrder::PerAggregate || self.capabilities.keeps_order_in_batch;
        let mut failed_aggregates = HashSet::new();

        let mut outcomes: Vec<Outcome> = Vec::with_capacity(events.len());
        for (event, Responses { acks, failures }) in events.iter().zip(responses) {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let outcome = match failure::combined_error(self, event, failures) {
                Some(error) => {
                    failed_aggregates.insert(aggregate);
                    Err(error)
                }
                None if is_ordered && failed_aggregates.contains(&aggregate) => Err(PublishError::deferred()),
                None => Ok(acks.receipt()),
            };
            outcomes.push(outcome);
        }

        // The relay does not retry a published event, so its acknowledgements are no longer needed.
        self.progress.forget(acknowledged(events, &outcomes).map(|(event, _)| event));
        PublishReport::from_iter(outcomes).with_splits(splits)
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.destinations.iter().all(|destination| destination.accepts_ordered_batches(event))
    }

    async fn check(&self) -> Result<(), PublishError> {
        let limit = just_before(self.timeout.min(MAX_PROBE_TIMEOUT));
        let results = join_all(self.destinations.iter().map(|destination| destination.check(limit))).await;

        let errors = results.into_iter().filter_map(Result::err).collect();
        match combine::errors(errors) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    async fn warnings(&self, concern: Concern) -> Vec<String> {
        join_all(self.destinations.iter().map(|destination| destination.publisher.warnings(concern))).await.concat()
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        let mut objects = Vec::new();
        for destination in &self.destinations {
            match destination.publisher.provision(mode).await {
                Ok(provisioned) => objects.extend(provisioned),
                Err(error) => {
                    return Err(ProvisionError::new(format!("destination `{}`: {error}", destination.name())));
                }
            }
        }
        Ok(objects)
    }

    async fn close(&self) {
        join_all(self.destinations.iter().map(|destination| destination.publisher.close())).await;
    }
}

/// Returns the statistics of each destination, if the publisher is or wraps a fan-out.
pub(crate) fn destination_stats(publisher: &dyn Publisher) -> Vec<Arc<DestinationStats>> {
    match (publisher as &dyn Any).downcast_ref::<FanOut>() {
        Some(fan_out) => fan_out.destinations.iter().map(|destination| Arc::clone(&destination.stats)).collect(),
        None => publisher.inner().map(destination_stats).unwrap_or_default(),
    }
}

/// Returns the event's topic at each destination, if the publisher is or wraps a fan-out.
pub(crate) fn destination_topics(publisher: &dyn Publisher, event: &Envelope) -> Vec<String> {
    let any: &dyn Any = publisher;
    if let Some(fan_out) = any.downcast_ref::<FanOut>() {
        return fan_out.topics(event);
    }
    let Some(inner) = publisher.inner() else { return Vec::new() };

    // A topic may depend on a header that a transform sets.
    let changed = any.downcast_ref::<Transform>().and_then(|transform| transform.apply(event).ok());
    destination_topics(inner, changed.as_ref().unwrap_or(event))
}

/// Validates a destination's name, given the names before it.
pub(crate) fn check_name<'a>(name: &str, earlier: impl IntoIterator<Item = &'a str>) -> Result<(), ConfigError> {
    if name.trim().is_empty() || name.len() > 63 || name.contains(char::is_control) {
        let problem = format!("must be 1 to 63 bytes without control characters, got {} bytes", name.len());
        return Err(ConfigError::new("name", problem));
    }

    if earlier.into_iter().any(|other| other == name) {
        return Err(ConfigError::new("name", format!("`{name}` is the name of an earlier destination")));
    }

    Ok(())
}

/// Returns the time limit for one destination, in a call that the relay cancels after `relay_timeout`.
const fn just_before(relay_timeout: Duration) -> Duration {
    relay_timeout.saturating_sub(TIMEOUT_MARGIN)
}

/// Returns the events at these ascending indexes, without copying them if that is all of them.
fn select<'a>(events: &'a [Envelope], indexes: &[usize]) -> Cow<'a, [Envelope]> {
    if indexes.len() == events.len() {
        return Cow::Borrowed(events);
    }

    Cow::Owned(indexes.iter().map(|&index| events[index].clone()).collect())
}

/// Returns the events that have succeeded, with their receipts.
fn acknowledged<'a>(
    events: &'a [Envelope],
    outcomes: &'a [Outcome],
) -> impl Iterator<Item = (&'a Envelope, &'a Receipt)> {
    events.iter().zip(outcomes).filter_map(|(event, outcome)| Some((event, outcome.as_ref().ok()?)))
}

#[cfg(test)]
mod tests;
