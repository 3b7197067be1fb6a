//! Tracks the topics on which events have failed.
//!
//! A topic is paused while its breaker is open. Its events then wait, and one of them at a time is sent as a probe.
//! Only an event that has never failed can pause a topic, and there are two ways:
//!
//! - At once, if its error names the topic as the cause.
//! - As one of [`PAUSE_AFTER`] in a row, if the cause may lie with the events. So it may if the error is ambiguous, or
//!   if the topic is *selective*: it keeps refusing some events while it accepts others, as when one tenant is down. A
//!   topic that throttles gets only [`REPORT_AFTER`], until it has been selective for long enough to rule out overload.
//!
//! Operators are told much sooner that such a topic fails. Its reports call it paused too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use outbox_core::{Backoff, BreakerState, ErrorKind, PublishError};
use tokio::time::Instant;

use super::breaker::Breaker;
use super::probe_schedule::ProbeSchedule;
use crate::engine::command::PauseKind;
use crate::telemetry::problem::describe_pause;

/// The first backoff of a topic; doubles up to the route's `probe_max`.
const INITIAL_PAUSE: Duration = Duration::from_millis(250);

/// The first backoff of a handler. It is longer, because each probe calls a dependency that is down.
const INITIAL_HANDLER_PAUSE: Duration = Duration::from_secs(1);

/// A topic is reported once this many events have failed in a row, or one of them fails again.
const REPORT_AFTER: usize = 5;

/// So many events in a row pause their topic, and so many topics in a row pause the destination. The number is high
/// because healthy events may be waiting behind hundreds of failing ones.
const PAUSE_AFTER: usize = 1_000;

/// After so many successes that were each followed by a repeated refusal, a topic's refusals are not about its load.
/// Under load, the refused events would be among the successes.
const SELECTIVE_ROUNDS: u32 = 3;

/// The limit on topics, since a template with aggregate IDs can produce any number.
const MAX_TOPICS: usize = 10_000;

/// How long a topic is remembered after its last failure, if it is not paused and none of its events waits.
const RETENTION: Duration = Duration::from_secs(2);

/// The topics with recent failures. Each `jitter` is a random number in 0..1.
#[derive(Debug)]
pub(crate) struct Topics {
    topics: HashMap<Arc<str>, Topic>,
    /// The latest error of each topic that is reported, which includes all that are paused.
    reported: BTreeMap<Arc<str>, String>,
    /// Has an entry for each topic whose breaker is open.
    pub(crate) probes: ProbeSchedule,
    backoff: Backoff,
    are_handlers: bool,
    /// How many topics have begun to fail since the last acknowledgement.
    failed_in_a_row: usize,
}

#[derive(Debug)]
struct Topic {
    breaker: Breaker,
    pause_kind: PauseKind,
    /// How many events have begun to fail since its last acknowledgement.
    failed_in_a_row: usize,
    /// How often it has accepted an event and then refused another again, since a refused event last succeeded.
    selective_rounds: u32,
    marked_selective_at: Option<Instant>,
    acked_at: Option<Instant>,
    failed_at: Instant,
}

/// Whether an event has failed before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occurrence {
    First,
    /// It has failed only under an earlier lease.
    FirstHere,
    Repeated,
}

impl Topics {
    pub(crate) fn new(probe_max: Duration, are_handlers: bool) -> Self {
        let initial = if are_handlers { INITIAL_HANDLER_PAUSE } else { INITIAL_PAUSE };
        Self {
            topics: HashMap::default(),
            reported: BTreeMap::new(),
            probes: ProbeSchedule::default(),
            backoff: Backoff::new(initial, probe_max),
            are_handlers,
            failed_in_a_row: 0,
        }
    }

    /// Returns the entry of a topic that has just failed, or `None` if there are too many.
    fn failed(&mut self, name: &Arc<str>, now: Instant) -> Option<&mut Topic> {
        if self.topics.len() >= MAX_TOPICS && !self.topics.contains_key(name) {
            return None;
        }

        let topic = self.topics.entry(Arc::clone(name)).or_insert_with(|| Topic {
            breaker: Breaker::new(self.backoff),
            pause_kind: PauseKind::Refused,
            failed_in_a_row: 0,
            selective_rounds: 0,
            marked_selective_at: None,
            acked_at: None,
            failed_at: now,
        });
        topic.failed_at = now;
        Some(topic)
    }

    /// Changes a topic, and keeps the schedule of probes in step with its breaker.
    fn update(&mut self, name: &Arc<str>, change: impl FnOnce(&mut Topic)) {
        let Some(topic) = self.topics.get_mut(name) else { return };

        if let Some(due) = topic.breaker.check_due() {
            self.probes.remove(topic.pause_kind, due, name);
        }
        change(topic);
        if let Some(due) = topic.breaker.check_due() {
            self.probes.insert(topic.pause_kind, due, name);
        }
    }

    /// Pauses a topic, or prolongs its pause. Returns `false` if too many topics have failed to track this one.
    pub(crate) fn pause(&mut self, name: &Arc<str>, error: &PublishError, now: Instant, jitter: f64) -> bool {
        if self.failed(name, now).is_none() {
            return false;
        }

        self.update(name, |topic| {
            // While the breaker is open, this is a late failure of an event that was in flight when the pause began.
            if topic.breaker.state() != BreakerState::Open {
                topic.breaker.reopen(now, jitter);
                let is_unanswered = error.kind() == ErrorKind::Unconfirmed;
                topic.pause_kind = if is_unanswered { PauseKind::Unresponsive } else { PauseKind::Refused };
            }
            if let Some(delay) = error.retry_delay() {
                topic.breaker.delay(delay, now);
            }
        });
        self.reported.insert(Arc::clone(name), error.report());
        true
    }

    /// Counts the failure of a call that began at `sent_at`, if its cause may lie with the event or with the topic.
    pub(crate) fn count_failure(
        &mut self,
        name: &Arc<str>,
        error: &PublishError,
        occurrence: Occurrence,
        sent_at: Instant,
        now: Instant,
        jitter: f64,
    ) {
        let Some(topic) = self.failed(name, now) else { return };
        if topic.acked_at.is_some_and(|acked_at| acked_at > sent_at) {
            return;
        }

        let is_repeat = occurrence == Occurrence::Repeated;
        let begins_to_fail = !is_repeat && topic.failed_in_a_row == 0;
        topic.failed_in_a_row += usize::from(!is_repeat);
        let events = topic.failed_in_a_row;
        let may_be_overloaded = error.kind() == ErrorKind::Throttled && topic.selective_rounds < SELECTIVE_ROUNDS;
        self.failed_in_a_row += usize::from(begins_to_fail);

        // A topic that may be overloaded, or asks for a delay, must not get many more requests.
        let pause_after = if may_be_overloaded || error.retry_delay().is_some() { REPORT_AFTER } else { PAUSE_AFTER };
        if events >= pause_after && occurrence == Occurrence::First {
            self.pause(name, error, now, jitter);
        } else if events >= REPORT_AFTER || (events > 0 && is_repeat) {
            self.reported.insert(Arc::clone(name), error.report());
        }
    }

    /// Records that the topic has refused an event again, although it has accepted another in between.
    pub(crate) fn mark_selective(&mut self, name: &Arc<str>, now: Instant) {
        let Some(topic) = self.failed(name, now) else { return };

        if topic.selective_rounds == 0 || topic.acked_at > topic.marked_selective_at {
            topic.selective_rounds = topic.selective_rounds.saturating_add(1);
        }
        topic.marked_selective_at = Some(now);
    }

    /// Records that the topic has accepted an event that it had throttled.
    pub(crate) fn unmark_selective(&mut self, name: &str) {
        if let Some(topic) = self.topics.get_mut(name) {
            topic.selective_rounds = 0;
        }
    }

    pub(crate) fn is_selective(&self, name: &str) -> bool {
        self.topics.get(name).is_some_and(|topic| topic.selective_rounds > 0)
    }

    /// Whether the topic has been selective for long enough to rule out that it is only shedding load.
    pub(crate) fn rules_out_overload(&self, name: &str) -> bool {
        self.topics.get(name).is_some_and(|topic| topic.selective_rounds >= SELECTIVE_ROUNDS)
    }

    /// Whether so many topics have failed in a row that the whole destination seems to be down.
    pub(crate) fn is_destination_down(&self) -> bool {
        self.failed_in_a_row >= PAUSE_AFTER
    }

    /// Records that a topic works. Returns its name if that ends its report, and so its pause, if it had one. A delay
    /// that the topic has asked for is not cut short.
    pub(crate) fn record_success(&mut self, name: &str, now: Instant) -> Option<Arc<str>> {
        self.failed_in_a_row = 0;

        let topic = self.topics.get_mut(name)?;
        topic.failed_in_a_row = 0;
        topic.acked_at = Some(now);
        if topic.breaker.is_delayed(now) {
            return None;
        }

        topic.breaker.reset_backoff();
        let (name, _) = self.reported.remove_entry(name)?;
        self.update(&name, |topic| topic.breaker.close());
        Some(name)
    }

    /// Ends a pause because no event is left to probe the topic with. If it still fails, its next event pauses it
    /// again.
    pub(crate) fn end_pause(&mut self, name: &Arc<str>) {
        self.update(name, |topic| topic.breaker.close());
        if self.topics.get(name).is_some_and(|topic| topic.failed_in_a_row == 0) {
            self.reported.remove(name);
        }
    }

    /// Forgets the topics that are no longer of concern.
    pub(crate) fn prune(&mut self, has_waiting_events: impl Fn(&Arc<str>) -> bool, now: Instant) {
        self.topics.retain(|name, topic| {
            !topic.breaker.is_closed() || now - topic.failed_at < RETENTION || has_waiting_events(name)
        });
        self.reported.retain(|name, _| self.topics.contains_key(name));
        self.failed_in_a_row = self.failed_in_a_row.min(self.topics.len());
    }

    /// Whether no topic has failed recently, so that acknowledgements need not be recorded.
    pub(crate) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Returns the topic's name as a shared string if the topic is paused.
    pub(crate) fn find_paused(&self, name: &str) -> Option<Arc<str>> {
        let (name, topic) = self.topics.get_key_value(name)?;
        (!topic.breaker.is_closed()).then(|| Arc::clone(name))
    }

    /// Whether the topic has asked for a delay that is not over.
    pub(crate) fn is_delayed(&self, name: &str, now: Instant) -> bool {
        self.topics.get(name).is_some_and(|topic| topic.breaker.is_delayed(now))
    }

    /// Takes a topic whose probe is due from the schedule. [`end_probes`](Self::end_probes) or
    /// [`end_pause`](Self::end_pause) must follow.
    pub(crate) fn begin_probe(&mut self, kind: PauseKind, now: Instant) -> Option<Arc<str>> {
        let name = self.probes.pop_due(kind, now)?;
        self.topics.get_mut(&name)?.breaker.try_begin_check(now);
        Some(name)
    }

    /// Records the end of a probe call, after its outcomes have resumed or paused its topics.
    pub(crate) fn end_probes(&mut self, kind: PauseKind, names: &[Arc<str>], now: Instant, jitter: f64) {
        let has_resumed_all = names.iter().all(|name| self.find_paused(name).is_none());
        self.probes.end_call(kind, has_resumed_all);

        for name in names {
            self.update(name, |topic| {
                // The probe's outcome has said nothing about the topic.
                if topic.breaker.state() == BreakerState::HalfOpen {
                    topic.breaker.reopen(now, jitter);
                }
            });
        }
    }

    pub(crate) fn reported_count(&self) -> usize {
        self.reported.len()
    }

    /// Describes one reported topic with its error, for reports that show only one.
    pub(crate) fn first_reason(&self) -> Option<String> {
        self.reasons().next()
    }

    pub(crate) fn reasons(&self) -> impl Iterator<Item = String> {
        self.reported.keys().filter_map(|name| self.reason(name))
    }

    /// The topic with its error, if it is reported.
    pub(crate) fn reason(&self, name: &str) -> Option<String> {
        let error = self.reported.get(name)?;
        Some(if self.are_handlers { format!("event type `{name}`: {error}") } else { describe_pause(name, error) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::probe_schedule::{ISOLATION_COOLDOWN, MAX_PROBE_CALLS};
    use super::*;

    const MAX: Duration = Duration::from_secs(2);

    fn pause(topics: &mut Topics, name: &str, kind: ErrorKind, now: Instant) {
        assert!(topics.pause(&name.into(), &PublishError::new(kind, "no"), now, 1.0));
    }

    #[test]
    fn topic_is_paused_probed_and_resumed() {
        let now = Instant::now();
        let mut topics = Topics::new(MAX, false);
        pause(&mut topics, "a", ErrorKind::Misconfigured, now);
        pause(&mut topics, "a", ErrorKind::Misconfigured, now);
        assert_eq!(topics.probes.next_due(now), Some(now + INITIAL_PAUSE), "a late response counts once");

        assert!(topics.begin_probe(PauseKind::Refused, now).is_none());
        assert_eq!(topics.begin_probe(PauseKind::Refused, now + INITIAL_PAUSE).as_deref(), Some("a"));
        assert!(topics.begin_probe(PauseKind::Refused, now + MAX).is_none(), "one probe at a time");
        topics.end_probes(PauseKind::Refused, &["a".into()], now, 1.0);
        assert_eq!(topics.probes.next_due(now), Some(now + 2 * INITIAL_PAUSE), "a probe without a result is repeated");

        assert_eq!(topics.begin_probe(PauseKind::Refused, now + MAX).as_deref(), Some("a"));
        pause(&mut topics, "a", ErrorKind::Misconfigured, now);
        topics.end_probes(PauseKind::Refused, &["a".into()], now, 1.0);
        assert_eq!(topics.probes.next_due(now), Some(now + 4 * INITIAL_PAUSE));
        assert_eq!((topics.reported_count(), topics.first_reason()), (1, Some("topic `a`: no".to_owned())));

        assert!(topics.record_success("a", now).is_some());
        assert_eq!((topics.find_paused("a"), topics.probes.next_due(now)), (None, None));
    }

    #[test]
    fn only_events_that_have_never_failed_pause_a_topic() {
        let (now, name) = (Instant::now(), Arc::from("a"));
        let error = PublishError::new(ErrorKind::Failed, "500");
        let mut topics = Topics::new(MAX, false);

        topics.count_failure(&name, &error, Occurrence::Repeated, now, now, 1.0);
        assert_eq!(topics.reported_count(), 0);

        for _ in 0..2 * PAUSE_AFTER {
            topics.count_failure(&name, &error, Occurrence::FirstHere, now, now, 1.0);
        }
        assert_eq!((topics.reported_count(), topics.find_paused("a")), (1, None));

        topics.count_failure(&name, &error, Occurrence::First, now, now, 1.0);
        assert!(topics.find_paused("a").is_some());
    }

    #[test]
    fn overload_is_ruled_out_only_while_no_refused_event_succeeds() {
        let (mut now, name) = (Instant::now(), Arc::from("a"));
        let mut topics = Topics::new(MAX, false);

        for _ in 0..SELECTIVE_ROUNDS {
            assert!(!topics.rules_out_overload("a"));
            now += INITIAL_PAUSE;
            topics.record_success("a", now);
            (0..10).for_each(|_| topics.mark_selective(&name, now));
        }
        assert!(topics.rules_out_overload("a"));

        topics.unmark_selective("a");
        assert!(!topics.is_selective("a"));
    }

    #[test]
    fn topic_is_forgotten_once_none_of_its_events_waits() {
        let now = Instant::now();
        let mut topics = Topics::new(MAX, false);
        topics.mark_selective(&"a".into(), now);

        topics.prune(|_| true, now + RETENTION);
        assert!(topics.is_selective("a"));
        topics.prune(|_| false, now + RETENTION);
        assert!(topics.is_empty());
    }

    #[test]
    fn probes_of_unresponsive_topics_have_a_concurrency_limit_and_yield_to_events_sent_in_isolation() {
        let now = Instant::now();
        let mut topics = Topics::new(MAX, false);
        assert_eq!(topics.probes.due_kind(now), None);
        for topic in ["a", "b", "c", "d", "e"] {
            pause(&mut topics, topic, ErrorKind::Unconfirmed, now);
        }

        let due = now + INITIAL_PAUSE;
        for _ in 0..MAX_PROBE_CALLS {
            assert_eq!(topics.probes.due_kind(due), Some(PauseKind::Unresponsive));
            assert!(topics.begin_probe(PauseKind::Unresponsive, due).is_some());
            topics.probes.begin_call(PauseKind::Unresponsive, due);
        }
        assert_eq!(topics.probes.due_kind(due), None, "the fifth probe exceeds the call limit");
        topics.end_probes(PauseKind::Unresponsive, &["a".into()], due, 1.0);
        assert_eq!(topics.probes.due_kind(due), Some(PauseKind::Unresponsive));

        topics.probes.record_isolation_wait(due);
        assert_eq!(topics.probes.due_kind(due + ISOLATION_COOLDOWN / 2), None, "probes yield to isolated events");
        pause(&mut topics, "missing", ErrorKind::Misconfigured, due);
        assert_eq!(
            topics.probes.due_kind(due + INITIAL_PAUSE),
            Some(PauseKind::Refused),
            "probes of refused topics are fast and need not yield"
        );

        assert!(topics.record_success("missing", due).is_some());
        assert_eq!(topics.probes.due_kind(due + ISOLATION_COOLDOWN), Some(PauseKind::Unresponsive));
        assert!(topics.record_success("b", due).is_some());
        topics.end_probes(PauseKind::Unresponsive, &["b".into()], due, 1.0);
        assert_eq!(
            topics.probes.due_kind(due + 2 * INITIAL_PAUSE),
            Some(PauseKind::Unresponsive),
            "the previous probe returned immediately"
        );
    }
}
