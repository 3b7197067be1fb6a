//! Tracks the paused topics, and schedules their probes.
//!
//! The dispatch stage pauses a topic that refuses events or does not respond. The topic's events then wait, while other
//! topics go on. After a backoff the stage *probes* the topic by publishing one of its events. An acknowledgement
//! resumes the topic, and a failure prolongs the pause.
//!
//! One publish call can probe several topics. For each such call, the stage goes through these methods:
//!
//! 1. [`PausedTopics::due_probe`] says which kind of pause is due.
//! 2. [`PausedTopics::begin_probe`] hands out the topics, one by one.
//! 3. [`PausedTopics::begin_call`] and [`PausedTopics::end_call`] surround the call.
//!
//! The two kinds of pause have separate schedules, because a probe of a refused topic fails at once, whereas a probe of
//! an unresponsive topic hangs until its timeout. Each `jitter` is a random number in 0..1 that shortens a backoff.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Backoff, Capabilities, PublishError};
use tokio::time::Instant;

use crate::engine::command::PauseKind;
use crate::engine::event::due_at;
use crate::telemetry::problem::describe_pause;

/// The first pause of a topic; doubles up to the route's `probe_max`.
const INITIAL_PAUSE: Duration = Duration::from_millis(250);

/// The same if the topic is a consumer's handler, where each probe calls a dependency that is down.
const INITIAL_HANDLER_PAUSE: Duration = Duration::from_secs(1);

/// The limit on paused topics, since a template with aggregate IDs can produce any number. Beyond it, the whole
/// destination is paused.
pub(super) const MAX_PAUSED_TOPICS: usize = 10_000;

/// The limit on concurrent probe calls, which leaves publish calls free for healthy topics. It applies to each kind of
/// pause separately, so that probes that hang do not delay those that fail at once.
pub(super) const MAX_PROBE_CALLS: usize = 4;

/// An event that must be published alone (*isolated*) waits until no call is in flight, and frequent probes of
/// unresponsive topics could keep it waiting for ever. So if such an event has recently waited, those probes are this
/// far apart.
const UNRESPONSIVE_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// The paused topics. A paused topic is probed with one event at a time.
#[derive(Debug)]
pub(super) struct PausedTopics {
    paused: BTreeMap<Arc<str>, PausedTopic>,
    refused: Probes,
    unresponsive: Probes,
    /// When the last probe of unresponsive topics started.
    last_unresponsive_probe: Option<Instant>,
    /// When an event was last waiting to be published alone.
    last_isolation_wait: Option<Instant>,
    backoff: Backoff,
    topic_kind: TopicKind,
}

impl PausedTopics {
    pub(super) fn new(probe_max: Duration, topic_kind: TopicKind) -> Self {
        let initial = match topic_kind {
            TopicKind::Address => INITIAL_PAUSE,
            TopicKind::Handler => INITIAL_HANDLER_PAUSE,
        };

        Self {
            paused: BTreeMap::new(),
            refused: Probes::default(),
            unresponsive: Probes::default(),
            last_unresponsive_probe: None,
            last_isolation_wait: None,
            backoff: Backoff::new(initial, probe_max),
            topic_kind,
        }
    }

    /// Pauses a topic or prolongs its pause, for at least as long as the error asks.
    pub(super) fn pause_for_error(
        &mut self,
        topic: &str,
        kind: PauseKind,
        error: &PublishError,
        now: Instant,
        mut jitter: impl FnMut() -> f64,
    ) -> PauseChange {
        let change = self.pause(topic, kind, &error.report(), now, jitter());
        if let Some(delay) = error.retry_delay() {
            self.delay(topic, due_at(delay, now), now, jitter());
        }

        self.set_awaits_handler(topic, error.awaits_handler());
        change
    }

    /// Pauses a topic, or prolongs its pause after a probe.
    fn pause(&mut self, topic: &str, kind: PauseKind, reason: &str, now: Instant, jitter: f64) -> PauseChange {
        // Increase the backoff only once per probe. Events that were already in flight when the topic was paused do not
        // increase it when they fail.
        if self.paused.get(topic).is_some_and(|paused| paused.is_backing_off(now)) {
            return PauseChange::Continued;
        }

        let Some((name, mut paused)) = self.remove(topic) else {
            self.schedule_probe(topic.into(), PausedTopic::new(kind, reason, now), now, jitter);
            return PauseChange::Started;
        };

        let change = if paused.kind == kind { PauseChange::Continued } else { PauseChange::Started };
        paused.failures = paused.failures.saturating_add(1);
        paused.kind = kind;
        reason.clone_into(&mut paused.reason);

        self.schedule_probe(name, paused, now, jitter);
        change
    }

    /// Keeps a paused topic from being probed or resumed before `until`, because it has asked for that delay.
    fn delay(&mut self, topic: &str, until: Instant, now: Instant, jitter: f64) {
        if let Some((name, mut paused)) = self.remove(topic) {
            paused.not_before = paused.not_before.max(until);
            self.schedule_probe(name, paused, now, jitter);
        }
    }

    pub(super) fn is_delayed(&self, topic: &str, now: Instant) -> bool {
        self.paused.get(topic).is_some_and(|paused| now < paused.not_before)
    }

    /// Extends a topic's pause to all its events, including those that have not failed.
    pub(super) fn extend_to_all_events(&mut self, topic: &str) {
        if let Some(paused) = self.paused.get_mut(topic) {
            paused.applies_to_all_events = true;
        }
    }

    pub(super) fn applies_to_all_events(&self, topic: &str) -> bool {
        self.paused.get(topic).is_some_and(|paused| paused.applies_to_all_events)
    }

    /// Schedules the topic's next probe, with a backoff that grows with its consecutive failures.
    fn schedule_probe(&mut self, name: Arc<str>, mut paused: PausedTopic, now: Instant, jitter: f64) {
        let due = paused.not_before.max(now + self.backoff.jittered(paused.failures, jitter));
        paused.probe = Probe::Scheduled(due);

        self.probes_mut(paused.kind).schedule.insert((due, Arc::clone(&name)));
        self.paused.insert(name, paused);
    }

    fn probes_mut(&mut self, kind: PauseKind) -> &mut Probes {
        match kind {
            PauseKind::Refused => &mut self.refused,
            PauseKind::Unresponsive => &mut self.unresponsive,
        }
    }

    /// Removes a paused topic and its scheduled probe.
    fn remove(&mut self, topic: &str) -> Option<(Arc<str>, PausedTopic)> {
        let (name, paused) = self.paused.remove_entry(topic)?;
        if let Probe::Scheduled(due) = paused.probe {
            self.probes_mut(paused.kind).schedule.remove(&(due, Arc::clone(&name)));
        }
        Some((name, paused))
    }

    /// Whether the topic can be paused without exceeding [`MAX_PAUSED_TOPICS`].
    pub(super) fn has_room_for(&self, topic: &str) -> bool {
        self.paused.len() < MAX_PAUSED_TOPICS || self.paused.contains_key(topic)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paused.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.paused.len()
    }

    /// Returns the topic's name as a shared string if the topic is paused.
    pub(super) fn find_paused(&self, topic: &str) -> Option<Arc<str>> {
        self.paused.get_key_value(topic).map(|(name, _)| Arc::clone(name))
    }

    /// Resumes a topic, and returns whether it was paused.
    pub(super) fn resume(&mut self, topic: &str) -> bool {
        self.remove(topic).is_some()
    }

    /// Records that an event is waiting to be published alone, which makes probes of unresponsive topics less frequent.
    pub(super) fn record_isolation_wait(&mut self, now: Instant) {
        self.last_isolation_wait = Some(now);
    }

    /// Returns the kind of pause whose topics should be probed now, or `None` if no probe may start. If both kinds are
    /// due, the one that has been due for longer goes first.
    pub(super) fn due_probe(&self, now: Instant) -> Option<PauseKind> {
        let unresponsive =
            if self.must_leave_gap_for_isolation(now) { None } else { self.unresponsive.startable_since(now) };
        let refused = self.refused.startable_since(now);

        match (refused, unresponsive) {
            (Some(refused), Some(unresponsive)) if unresponsive < refused => Some(PauseKind::Unresponsive),
            (Some(_), _) => Some(PauseKind::Refused),
            (None, Some(_)) => Some(PauseKind::Unresponsive),
            (None, None) => None,
        }
    }

    /// Whether unresponsive topics must not be probed yet, so that an event can be published alone.
    fn must_leave_gap_for_isolation(&self, now: Instant) -> bool {
        let has_event_waited = self.last_isolation_wait.is_some_and(|at| now - at < UNRESPONSIVE_PROBE_INTERVAL);
        let has_probed_recently = self.last_unresponsive_probe.is_some_and(|at| now - at < UNRESPONSIVE_PROBE_INTERVAL);
        has_event_waited && has_probed_recently
    }

    /// Returns a topic whose probe is due and marks it as being probed.
    pub(super) fn begin_probe(&mut self, kind: PauseKind, now: Instant) -> Option<Arc<str>> {
        let name = self.probes_mut(kind).pop_due(now)?;
        if let Some(paused) = self.paused.get_mut(&name) {
            paused.probe = Probe::InFlight;
        }
        Some(name)
    }

    /// Records the start of a probe call.
    pub(super) fn begin_call(&mut self, kind: PauseKind, now: Instant) {
        self.probes_mut(kind).calls += 1;
        if kind == PauseKind::Unresponsive {
            self.last_unresponsive_probe = Some(now);
        }
    }

    /// Records the end of a probe call, after its outcomes have resumed or paused its topics. A topic that is still
    /// marked as being probed got no result, and is probed again after the same delay.
    pub(super) fn end_call(
        &mut self,
        kind: PauseKind,
        topics: &[Arc<str>],
        now: Instant,
        mut jitter: impl FnMut() -> f64,
    ) {
        let probes = self.probes_mut(kind);
        probes.calls = probes.calls.saturating_sub(1);

        // If all probed topics have recovered, this call did not hang. That lifts the interval between probes of
        // unresponsive topics, whichever kind of pause the call was for.
        if !topics.iter().any(|topic| self.paused.contains_key(topic)) {
            self.last_unresponsive_probe = None;
        }

        for topic in topics {
            let lacks_result = self.paused.get(topic).is_some_and(|paused| paused.probe == Probe::InFlight);
            if lacks_result && let Some((name, paused)) = self.remove(topic) {
                self.schedule_probe(name, paused, now, jitter());
            }
        }
    }

    /// When the next probe is due. Overdue probes are ignored: something else blocks them, so a timer would only cause
    /// a busy loop.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        [self.refused.next_due(), self.unresponsive.next_due()].into_iter().flatten().filter(|due| *due > now).min()
    }

    fn set_awaits_handler(&mut self, topic: &str, awaits_handler: bool) {
        if let Some(paused) = self.paused.get_mut(topic) {
            paused.awaits_handler = awaits_handler;
        }
    }

    /// Whether topics are paused, and only because they wait for a version of the consumer that can handle them.
    pub(super) fn all_await_handler(&self) -> bool {
        !self.is_empty() && self.paused.values().all(|paused| paused.awaits_handler)
    }

    /// Describes one paused topic with its reason, for reports that show only one.
    pub(super) fn first_reason(&self) -> Option<String> {
        self.reasons().next()
    }

    /// Describes each paused topic with its reason. Those that only wait for a handler come last, where they hide no
    /// real failure.
    pub(super) fn reasons(&self) -> impl Iterator<Item = String> {
        let failing = self.paused.iter().filter(|(_, paused)| !paused.awaits_handler);
        let awaiting_handler = self.paused.iter().filter(|(_, paused)| paused.awaits_handler);
        failing.chain(awaiting_handler).map(|(name, paused)| self.describe(name, paused))
    }

    /// The topic with the reason, if it is paused.
    pub(super) fn reason(&self, topic: &str) -> Option<String> {
        self.paused.get(topic).map(|paused| self.describe(topic, paused))
    }

    fn describe(&self, name: &str, PausedTopic { reason, .. }: &PausedTopic) -> String {
        match self.topic_kind {
            TopicKind::Address => describe_pause(name, reason),
            TopicKind::Handler => format!("event type `{name}`: {reason}"),
        }
    }
}

/// What a publisher's topics stand for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TopicKind {
    /// An address within the destination, such as a routing key or a URL.
    Address,
    /// The publisher is a consumer, and each topic is its handler for one event type.
    Handler,
}

impl TopicKind {
    pub(super) fn of(capabilities: Capabilities) -> Self {
        if capabilities.topics_are_handlers { Self::Handler } else { Self::Address }
    }
}

/// What a failure has done to its topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseChange {
    /// The topic was not paused before, or had the other kind of pause.
    Started,
    Continued,
}

/// The state of one paused topic.
#[derive(Debug)]
struct PausedTopic {
    probe: Probe,
    /// The end of the delay that the topic has asked for.
    not_before: Instant,
    /// The number of consecutive failures, which sets the backoff.
    failures: u32,
    kind: PauseKind,
    /// Whether the pause applies to all of the topic's events. If not, only events that have already failed wait,
    /// because they may be at fault instead of the topic.
    applies_to_all_events: bool,
    reason: String,
    /// The consumer has no handler for this event type, and waits for a deploy that brings one. That is no failure.
    awaits_handler: bool,
}

impl PausedTopic {
    fn new(kind: PauseKind, reason: &str, now: Instant) -> Self {
        Self {
            probe: Probe::Scheduled(now),
            not_before: now,
            failures: 1,
            kind,
            applies_to_all_events: false,
            reason: reason.to_owned(),
            awaits_handler: false,
        }
    }

    fn is_backing_off(&self, now: Instant) -> bool {
        matches!(self.probe, Probe::Scheduled(due) if now < due)
    }
}

/// The progress of a topic's next probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    /// It is due at this time, and the topic is in the schedule.
    Scheduled(Instant),
    /// It has begun, and the topic has left the schedule.
    InFlight,
}

/// The probes for one [`PauseKind`].
#[derive(Debug, Default)]
struct Probes {
    /// The topics that await a probe, ordered by its due time, so that only the first entry needs checking.
    schedule: BTreeSet<(Instant, Arc<str>)>,
    /// The number of probe calls in flight.
    calls: usize,
}

impl Probes {
    fn next_due(&self) -> Option<Instant> {
        self.schedule.first().map(|(due, _)| *due)
    }

    /// Returns when the next probe became due, if it may start now.
    fn startable_since(&self, now: Instant) -> Option<Instant> {
        let due = self.next_due()?;
        (due <= now && self.calls < MAX_PROBE_CALLS).then_some(due)
    }

    fn pop_due(&mut self, now: Instant) -> Option<Arc<str>> {
        if self.next_due()? > now {
            return None;
        }
        self.schedule.pop_first().map(|(_, name)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_secs(2);

    #[test]
    fn topic_is_paused_probed_and_resumed() {
        let now = Instant::now();
        let mut topics = PausedTopics::new(MAX, TopicKind::Address);
        assert_eq!(topics.pause("a", PauseKind::Refused, "no route", now, 1.0), PauseChange::Started);
        assert_eq!(
            topics.pause("a", PauseKind::Refused, "no route", now, 1.0),
            PauseChange::Continued,
            "a response that was already in flight does not pause the topic again"
        );
        assert_eq!(topics.next_due(now), Some(now + INITIAL_PAUSE));
        assert!(topics.begin_probe(PauseKind::Refused, now).is_none());
        assert_eq!(topics.begin_probe(PauseKind::Refused, now + INITIAL_PAUSE).as_deref(), Some("a"));
        assert!(topics.begin_probe(PauseKind::Refused, now + MAX).is_none(), "one probe at a time");
        topics.end_call(PauseKind::Refused, &["a".into()], now, || 1.0);
        assert_eq!(topics.next_due(now), Some(now + INITIAL_PAUSE), "the same delay applies again");
        assert_eq!(topics.begin_probe(PauseKind::Refused, now + INITIAL_PAUSE).as_deref(), Some("a"));
        topics.pause("a", PauseKind::Refused, "still no route", now, 1.0);
        topics.end_call(PauseKind::Refused, &["a".into()], now, || 1.0);
        assert_eq!(topics.next_due(now), Some(now + 2 * INITIAL_PAUSE));
        assert_eq!((topics.len(), topics.first_reason()), (1, Some("topic `a`: still no route".to_owned())));
        assert!(topics.resume("a") && topics.find_paused("a").is_none() && topics.is_empty());
    }

    #[test]
    fn topic_that_waits_for_a_handler_hides_no_failing_one() {
        let mut topics = PausedTopics::new(MAX, TopicKind::Address);
        topics.pause("a", PauseKind::Refused, "no handler", Instant::now(), 1.0);
        topics.set_awaits_handler("a", true);
        assert!(topics.all_await_handler());
        topics.pause("b", PauseKind::Refused, "denied", Instant::now(), 1.0);
        assert!(!topics.all_await_handler());
        assert_eq!((topics.len(), topics.first_reason()), (2, Some("topic `b`: denied".to_owned())));
    }

    #[test]
    fn probes_of_unresponsive_topics_have_a_concurrency_limit_and_yield_to_events_sent_in_isolation() {
        let now = Instant::now();
        let mut topics = PausedTopics::new(MAX, TopicKind::Address);
        assert_eq!(topics.due_probe(now), None);
        for topic in ["a", "b", "c", "d", "e"] {
            topics.pause(topic, PauseKind::Unresponsive, "no confirm", now, 1.0);
        }
        let due = now + INITIAL_PAUSE;
        for _ in 0..MAX_PROBE_CALLS {
            assert_eq!(topics.due_probe(due), Some(PauseKind::Unresponsive));
            assert!(topics.begin_probe(PauseKind::Unresponsive, due).is_some());
            topics.begin_call(PauseKind::Unresponsive, due);
        }
        assert_eq!(topics.due_probe(due), None, "the fifth probe exceeds the call limit");
        topics.end_call(PauseKind::Unresponsive, &["a".into()], due, || 1.0);
        assert_eq!(topics.due_probe(due), Some(PauseKind::Unresponsive));
        topics.record_isolation_wait(due);
        assert_eq!(topics.due_probe(due + UNRESPONSIVE_PROBE_INTERVAL / 2), None, "probes yield to isolated events");
        topics.pause("missing", PauseKind::Refused, "no route", due, 1.0);
        assert_eq!(
            topics.due_probe(due + INITIAL_PAUSE),
            Some(PauseKind::Refused),
            "probes of refused topics are fast and need not yield"
        );
        assert!(topics.resume("missing"));
        assert_eq!(topics.due_probe(due + UNRESPONSIVE_PROBE_INTERVAL), Some(PauseKind::Unresponsive));
        assert!(topics.resume("b"));
        topics.end_call(PauseKind::Unresponsive, &["b".into()], due, || 1.0);
        assert_eq!(
            topics.due_probe(due + 2 * INITIAL_PAUSE),
            Some(PauseKind::Unresponsive),
            "the previous probe returned immediately"
        );
    }
}
