//! The dispatch stage: forms batches, probes the destination and acts on publish outcomes.

mod action;
mod breaker;
mod destination;
mod isolation;
mod topics;

use std::borrow::Cow;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    Buckets, Change, Claimed, Condition, Envelope, ErrorKind, Outcome, PublishError, Publisher, Receipt, WriteBack,
    WriteBackStatus,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use self::action::{Action, Remedy, classify};
pub(super) use self::destination::Destination;
use self::isolation::Isolation;
use self::topics::{Pause, Topics};
use super::command::{Command, Grant, KIND_CRASH, Published, Purpose, Record};
use super::context::Context;
use super::event::{Event, MAX_CRASHES, Pending};
use super::queue::Room;
use super::task::panic_text;
use super::window::InFlight;
use crate::telemetry::{Counters, DestinationState, Gauges, Lines};

/// Concurrent publish calls: enough to keep a broker busy while acknowledgements are in transit.
const MAX_PUBLISHES: usize = 16;

/// Splitting off a smaller batch gains less than the extra call costs.
const MIN_SPLIT_BATCH: usize = 8;

/// One probe call takes at most an eighth of the window, so all of them together leave half of it free.
const PROBE_WINDOW_DIVISOR: usize = 8;

/// Unresponsive topics per probe call. A publisher may need a request for each.
const MAX_PROBED_TOPICS: usize = 32;

/// The delay for an event whose crash marker could not be written.
const MARKER_RETRY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Dispatch<'a> {
    /// Used only for its pure methods, `topic` and `capabilities`.
    publisher: &'a dyn Publisher,
    destination: &'a mut Destination,
    topics: Topics,
    isolation: Isolation,
    /// A suspect that lost its acknowledgement again and awaits the next probe.
    suspect: Option<InFlight>,
    publishing: usize,
    commands: Vec<Command>,
    records: Vec<(InFlight, Record)>,
}

impl<'a> Dispatch<'a> {
    pub(super) fn new(cx: &Context<'_>, publisher: &'a dyn Publisher, destination: &'a mut Destination) -> Self {
        destination.pipeline_started(cx.now);
        let (topics, isolation) = (Topics::new(cx.config.probe_max), Isolation::new(cx.config.window));
        let (commands, records) = (Vec::new(), Vec::new());
        Self { publisher, destination, topics, isolation, suspect: None, publishing: 0, commands, records }
    }

    pub(super) fn commands(&mut self) -> impl Iterator<Item = Command> {
        self.commands.drain(..)
    }

    /// Drains the work for the completion stage.
    pub(super) fn records(&mut self) -> impl Iterator<Item = (InFlight, Record)> {
        self.records.drain(..)
    }

    pub(super) fn is_publishing(&self) -> bool {
        self.publishing > 0
    }

    pub(super) fn is_testing_crash(&self) -> bool {
        self.isolation.is_testing_crash()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.isolation.is_exclusive() && self.topics.is_empty()
    }

    pub(super) fn may_publish(&self, grant: Grant) -> bool {
        grant.may_publish && self.destination.breaker.is_closed()
    }

    pub(super) fn crash_marker_undo(&self) -> Option<&WriteBack> {
        self.isolation.undo()
    }

    pub(super) fn deadlines(&self, now: Instant) -> [Option<Instant>; 3] {
        [self.destination.breaker.probe_due(), self.topics.next_due(now), self.isolation.next_due()]
    }

    /// `is_settled` means that all acknowledged events, and with them their crash markers, have been deleted. A crash
    /// test waits for this, so that one crash counts against one event.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, grant: Grant, is_settled: bool) {
        let owns_buckets = !grant.buckets.is_empty() || grant.draining;
        if owns_buckets && self.destination.breaker.begin_probe(cx.now) {
            self.commands.push(Command::Probe);
        }
        while self.may_publish(grant)
            && self.publishing < MAX_PUBLISHES
            && !self.isolation.is_exclusive()
            && cx.window.free_events() > 0
            && self.dispatch_next(cx, grant)
        {}
        if self.publishing == 0 && is_settled && self.isolation.drained() {
            self.commands.push(Command::Lock);
        }
    }

    /// Starts an isolated event, a topic probe or a batch. Returns whether more may be ready.
    fn dispatch_next(&mut self, cx: &mut Context<'_>, grant: Grant) -> bool {
        let isolated_waits = cx.queue.has_suspect() || cx.queue.has_crash_test();
        if isolated_waits {
            self.topics.isolation_waits(cx.now);
        }
        if self.isolation.is_due(isolated_waits, cx.queue.has_ready(), cx.now) {
            if self.publishing > 0 {
                self.isolation.wait_for_others();
                return false;
            } else if !cx.queue.has_suspect() {
                self.isolation.drain(None);
            } else if let Some(suspect) = cx.queue.take_suspect(cx.now, |head| self.paused_topic(head)) {
                self.isolation.suspect_sent(cx.now);
                self.publish(cx, grant, vec![suspect], Purpose::Suspect);
            }
        } else if let Some(pause) = self.topics.due(cx.now) {
            self.probe_topics(cx, grant, pause);
        } else {
            let capabilities = self.publisher.capabilities();
            let mut events = cx.window.free_events().min(cx.config.batch_size);
            // One call with every ready aggregate would make the relay and the broker take turns.
            if capabilities.pipelines_batches && self.publishing == 0 {
                events = events.min(cx.queue.ready_keys().div_ceil(2).max(MIN_SPLIT_BATCH));
            }
            let room = Room {
                events,
                bytes: cx.window.free_bytes().min(cx.config.max_batch_bytes),
                first_may_exceed: cx.window.unlocked() == 0,
                several_per_key: capabilities.keeps_order_in_batch,
            };
            let batch = cx.queue.take(room, cx.now, |head| self.paused_topic(head));
            if batch.is_empty() {
                return false;
            }
            self.isolation.others_sent(batch.len());
            self.publish(cx, grant, batch, Purpose::Ordinary);
        }
        true
    }

    /// Publishes one event per paused topic. Unresponsive topics share a call, because each call may run to its timeout.
    fn probe_topics(&mut self, cx: &mut Context<'_>, grant: Grant, pause: Pause) {
        let limit = if pause == Pause::Silent { MAX_PROBED_TOPICS } else { 1 };
        let max_events = (cx.config.window / PROBE_WINDOW_DIVISOR).clamp(1, limit).min(cx.window.free_events());
        let mut free_bytes = cx.config.max_batch_bytes.min(cx.config.window_bytes / PROBE_WINDOW_DIVISOR);
        let (mut topics, mut batch) = (Vec::new(), Vec::new());
        while batch.len() < max_events
            && let Some(topic) = self.topics.begin_probe(pause, cx.now)
        {
            let Some(head) = cx.queue.take_parked(&topic) else {
                // No queued event uses the topic. Spilled events pause it again if necessary.
                self.topics.resume(&topic);
                cx.queue.unpark(&topic, cx.now);
                continue;
            };
            let needs_crash_test = cx.queue.needs_crash_test(&head);
            if needs_crash_test || head.panicked || head.is_suspect() || head.bytes > free_bytes {
                let purpose = Purpose::TopicProbe(vec![topic]);
                self.topics.calling(pause, cx.now);
                if needs_crash_test {
                    self.topics.isolation_waits(cx.now);
                    self.isolation.drain(Some((cx.window.admit(head), purpose)));
                } else {
                    self.publish(cx, grant, vec![head], purpose);
                }
                break;
            }
            free_bytes -= head.bytes;
            topics.push(topic);
            batch.push(head);
        }
        if !batch.is_empty() {
            self.topics.calling(pause, cx.now);
            self.publish(cx, grant, batch, Purpose::TopicProbe(topics));
        }
    }

    fn publish(&mut self, cx: &mut Context<'_>, grant: Grant, events: Vec<Pending>, purpose: Purpose) {
        let mut batch = Vec::with_capacity(events.len());
        for flight in events.into_iter().map(|event| cx.window.admit(event)) {
            match unpublishable(&flight.event) {
                Some(record) => self.records.push((flight, record)),
                None => batch.push(flight),
            }
        }
        if batch.is_empty() { self.batch_ended(cx, &purpose) } else { self.send(grant, batch, purpose) }
    }

    fn send(&mut self, grant: Grant, batch: Vec<InFlight>, purpose: Purpose) {
        self.publishing += 1;
        self.commands.push(Command::Publish(batch, purpose, grant.expires));
    }

    /// Chooses the event for a crash test and requests its marker.
    pub(super) fn on_locked(&mut self, cx: &mut Context<'_>, grant: Grant, lock: OwnedMutexGuard<()>) {
        let mut chosen = self.isolation.locked();
        if chosen.is_none() && self.may_publish(grant) && cx.window.free_events() > 0 {
            chosen = cx.queue.take_crash_test(cx.now, |head| self.paused_topic(head)).map(|event| {
                let purpose = if event.is_suspect() { Purpose::Suspect } else { Purpose::Ordinary };
                (cx.window.admit(event), purpose)
            });
        }
        let Some((flight, purpose)) = chosen else { return };
        if !self.may_publish(grant) || !grant.buckets.contains(flight.event.bucket) {
            cx.requeue(flight);
        } else if let Some(record) = unpublishable(&flight.event) {
            self.records.push((flight, record));
        } else {
            self.isolation.mark(lock, flight.event.write_back(KIND_CRASH, String::new(), Change::Acquit));
            return self.records.push((flight, Record::CrashMarker(purpose)));
        }
        self.batch_ended(cx, &purpose);
    }

    /// Publishes an event if its crash marker has committed.
    pub(super) fn on_marked(
        &mut self,
        cx: &mut Context<'_>,
        grant: Grant,
        mut flight: InFlight,
        purpose: Purpose,
        status: WriteBackStatus,
    ) {
        let event = &mut flight.event;
        match status {
            WriteBackStatus::Done => {
                (event.crashes, event.retried, event.marked) = (event.crashes + 1, true, true);
                if self.may_publish(grant) && grant.buckets.contains(event.bucket) {
                    return self.send(grant, vec![flight], purpose);
                }
                self.requeue(cx, flight);
            }
            WriteBackStatus::Gone => cx.remove(flight),
            WriteBackStatus::Fenced | WriteBackStatus::Locked => {
                event.not_before = Some(cx.now + MARKER_RETRY);
                cx.requeue(flight);
            }
        }
        self.isolation.unlock();
        self.batch_ended(cx, &purpose);
    }

    pub(super) fn on_published(
        &mut self,
        cx: &mut Context<'_>,
        batch: Vec<InFlight>,
        purpose: &Purpose,
        result: Published,
    ) {
        self.publishing -= 1;
        if batch.iter().any(|flight| flight.event.marked) {
            self.isolation.unlock();
            if !matches!(result, Published::LeaseExpired) && cx.recovery.survived() {
                tracing::info!(route = cx.config.name, "crash isolation finished; resuming normal publishing");
                cx.queue.isolate(Buckets::NONE, cx.now);
            }
        }
        match result {
            Published::Outcomes(outcomes) => self.on_outcomes(cx, batch, purpose, outcomes),
            Published::Panicked(panic) => self.on_panic(cx, batch, &panic),
            Published::LeaseExpired => batch.into_iter().for_each(|flight| self.requeue(cx, flight)),
        }
        self.batch_ended(cx, purpose);
    }

    fn on_outcomes(&mut self, cx: &mut Context<'_>, batch: Vec<InFlight>, purpose: &Purpose, outcomes: Vec<Outcome>) {
        trace(&cx.config.name, &batch, &outcomes);
        let errors = || outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        let failed_topics: HashSet<String> = errors().filter_map(PublishError::topic).map(str::to_owned).collect();
        // A destination that refuses a specific event is available, even if it acknowledges nothing.
        let is_available = errors().any(|error| error.kind() == ErrorKind::Failed);
        // An order-preserving publisher stops per aggregate, even on an unordered route.
        let by_aggregate = self.publisher.capabilities().keeps_order_in_batch;
        let keys = batch.iter().map(|InFlight { event, .. }| if by_aggregate { event.store_key } else { event.key });
        let actions = classify(keys.zip(outcomes), purpose);
        let (mut acks, mut throttled) = (Vec::with_capacity(batch.len()), false);
        for (flight, action) in batch.into_iter().zip(actions).rev() {
            match action {
                Action::Ack(receipt) => acks.push((flight, receipt)),
                Action::Requeue => self.requeue(cx, flight),
                Action::Fail(remedy, error) => {
                    throttled |= error.kind() == ErrorKind::Throttled && error.topic().is_none();
                    self.on_failure(cx, flight, purpose, remedy, error);
                }
            }
        }
        // Failures come first, so an acknowledgement cannot end an outage that the same batch revealed.
        for (flight, receipt) in acks {
            self.on_ack(cx, flight, &receipt, &failed_topics);
        }
        if is_available {
            self.destination.cleared(cx.now);
        }
        if throttled {
            cx.window.throttled();
        }
    }

    fn on_ack(&mut self, cx: &mut Context<'_>, flight: InFlight, receipt: &Receipt, failed_topics: &HashSet<String>) {
        Counters::add(&cx.reporter.counters.duplicates_reported, usize::from(receipt.duplicate));
        self.destination.confirmed(cx.now);
        cx.window.acknowledged();
        if let Some(topic) = self.paused_topic(&flight.event).filter(|topic| !failed_topics.contains(&**topic)) {
            self.topics.resume(&topic);
            cx.queue.unpark(&topic, cx.now);
            if cx.reporter.may_log(Lines::Topics, cx.now) {
                tracing::info!(route = cx.config.name, topic = %topic, "topic resumed");
            }
        }
        self.records.push((flight, Record::Ack));
    }

    fn on_failure(
        &mut self,
        cx: &mut Context<'_>,
        mut flight: InFlight,
        purpose: &Purpose,
        remedy: Remedy,
        error: PublishError,
    ) {
        cx.reporter.counters.recorded.failed(&flight.event.envelope.event_type, error.kind());
        match remedy {
            Remedy::Retry => self.records.push((flight, Record::FailedAttempt(error))),
            Remedy::GiveUp => {
                (flight.event.crashes, flight.event.marked) = (0, false);
                self.records.push((flight, Record::GiveUp(error.kind().as_str(), error.report())));
            }
            Remedy::PauseTopic(pause) => self.pause_topic(cx, flight, pause, &error),
            Remedy::Isolate => {
                flight.event.lose_ack(false);
                self.destination.breaker.trip(cx.now, cx.rng.f64());
                if let Some(earlier) = self.suspect.replace(flight) {
                    self.requeue(cx, earlier);
                }
            }
            Remedy::OpenBreaker => {
                if error.kind() == ErrorKind::Unconfirmed {
                    flight.event.lose_ack(matches!(purpose, Purpose::TopicProbe(_)));
                }
                self.destination.failed(&error, cx.now, cx.rng.f64());
                self.requeue(cx, flight);
            }
        }
    }

    fn pause_topic(&mut self, cx: &mut Context<'_>, mut flight: InFlight, pause: Pause, error: &PublishError) {
        match topic_of(self.publisher, &flight.event.envelope) {
            Err(panic) => {
                flight.event.panicked = true;
                return self.records.push((flight, panicked(&panic)));
            }
            Ok(topic) if error.topic() == Some(&topic) && self.topics.has_room_for(&topic) => {
                let (topic, error) = (&*topic, error.report());
                let is_new = self.topics.pause(topic, pause, &error, cx.now, cx.rng.f64());
                if is_new && cx.reporter.may_log(Lines::Topics, cx.now) {
                    tracing::warn!(route = cx.config.name, topic, error, "topic paused until the error is resolved");
                }
                // The broker responded, so this event did not break the connection.
                flight.event.clear_suspicion();
                flight.event.paused_topic = true;
            }
            // Pausing a different topic would not hold this event back.
            Ok(_) => self.destination.failed(error, cx.now, cx.rng.f64()),
        }
        self.requeue(cx, flight);
    }

    /// A panic uses an attempt only if the event was alone in its batch.
    fn on_panic(&mut self, cx: &mut Context<'_>, batch: Vec<InFlight>, panic: &str) {
        let events = batch.len();
        if cx.reporter.may_log(Lines::Panics, cx.now) {
            tracing::error!(route = cx.config.name, events, panic, "the publisher panicked");
        }
        for mut flight in batch {
            flight.event.panicked = true;
            if events == 1 {
                cx.reporter.counters.recorded.failed(&flight.event.envelope.event_type, ErrorKind::Failed);
                self.records.push((flight, panicked(panic)));
            } else {
                self.requeue(cx, flight);
            }
        }
    }

    pub(super) fn on_probed(&mut self, cx: &mut Context<'_>, result: Result<(), PublishError>) {
        let is_healthy = result.is_ok();
        self.destination.probed(result, cx.now, cx.rng.f64());
        let Some(flight) = self.suspect.take() else { return };
        if !is_healthy {
            return self.requeue(cx, flight);
        }
        self.destination.cleared(cx.now);
        let detail = "sent alone, the event was not acknowledged although the broker responded to a probe";
        self.records.push((flight, Record::FailedAttempt(PublishError::new(ErrorKind::Unconfirmed, detail))));
    }

    /// Requeues an event without using an attempt, removing its crash marker first.
    fn requeue(&mut self, cx: &mut Context<'_>, flight: InFlight) {
        if flight.event.marked { self.records.push((flight, Record::ClearCrashMarker)) } else { cx.requeue(flight) }
    }

    fn batch_ended(&mut self, cx: &mut Context<'_>, purpose: &Purpose) {
        match purpose {
            Purpose::Ordinary => {}
            Purpose::Suspect => self.isolation.suspect_returned(cx.now),
            Purpose::TopicProbe(topics) => self.topics.probe_ended(topics, cx.now, || cx.rng.f64()),
        }
    }

    fn paused_topic(&self, event: &Event) -> Option<Arc<str>> {
        // Rendering a topic allocates, so skip it when possible.
        if self.topics.is_empty() || event.defect.is_some() {
            return None;
        }
        // If `topic` panics, the event goes on to `publish`, where a panic counts against it.
        self.topics.paused(&topic_of(self.publisher, &event.envelope).ok()?)
    }

    /// The state that each renewal stores for operators.
    pub(super) fn condition(&self, cx: &Context<'_>) -> Condition {
        let destination = &self.destination;
        Condition {
            difference: None,
            database_error: cx.reporter.store_error(),
            breaker: destination.is_known().then(|| destination.breaker.state()),
            destination_seconds: destination.steady(cx.now).as_secs(),
            destination_error: destination.error().map(PublishError::report),
            paused_topics: self.topics.len() as u64,
            paused_topic: self.topics.summary().map(|(_, reason)| reason),
            listener_up: None,
        }
    }

    pub(super) fn report(&mut self, cx: &Context<'_>) {
        if cx.queue.is_empty() && cx.window.unlocked() == 0 {
            // No event is left whose acknowledgement could end the outage.
            self.destination.cleared(cx.now);
        }
        cx.reporter.destination(match (self.destination.error(), self.topics.summary()) {
            (Some(error), _) => DestinationState::Paused(error.report()),
            (None, Some((count, reason))) => DestinationState::TopicsPaused(count, reason),
            (None, None) if self.destination.is_known() => DestinationState::Up,
            (None, None) => DestinationState::Unknown,
        });
        Gauges::set(&cx.reporter.gauges.paused_topics, self.topics.len());
        Gauges::set(&cx.reporter.gauges.breaker, self.destination.breaker.state() as usize);
    }
}

fn topic_of<'a>(publisher: &'a dyn Publisher, event: &'a Envelope) -> Result<Cow<'a, str>, String> {
    catch_unwind(AssertUnwindSafe(|| publisher.topic(event))).map_err(|panic| panic_text(&*panic))
}

fn panicked(panic: &str) -> Record {
    Record::FailedAttempt(PublishError::new(ErrorKind::Failed, format!("the publisher panicked: {panic}")))
}

/// Gives up an event that must not reach the publisher.
fn unpublishable(Event { defect, crashes, .. }: &Event) -> Option<Record> {
    if let Some(defect) = defect {
        let kind = if defect.starts_with(Claimed::TOO_LARGE) { ErrorKind::Rejected.as_str() } else { "undecodable" };
        return Some(Record::GiveUp(kind, defect.clone()));
    }
    let reason =
        || format!("{crashes} relays in a row crashed while publishing only this event; it was not sent again");
    (*crashes >= MAX_CRASHES).then(|| Record::GiveUp(KIND_CRASH, reason()))
}

/// Logs a batch and its events, without payloads or headers.
fn trace(route: &str, batch: &[InFlight], outcomes: &[Outcome]) {
    tracing::debug!(route, events = batch.len(), confirmed = outcomes.iter().flatten().count(), "published");
    if !tracing::enabled!(tracing::Level::TRACE) {
        return;
    }
    for (flight, outcome) in batch.iter().zip(outcomes) {
        let outcome = match outcome {
            Ok(Receipt { duplicate: true, .. }) => "duplicate",
            Ok(_) => "confirmed",
            Err(error) => error.kind().as_str(),
        };
        let Envelope { event_id, aggregate_type, aggregate_id, event_type, .. } = &flight.event.envelope;
        tracing::trace!(route, %event_id, aggregate_type, aggregate_id, event_type, outcome, "answered");
    }
}
