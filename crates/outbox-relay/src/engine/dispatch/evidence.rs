//! Decides whether an ambiguous failure is the fault of its event, its topic or the destination.
//!
//! A failure is *ambiguous* if it could mean either a bad event or an outage, as with a timeout or HTTP 500. To *blame*
//! the event is to count the failure as one of its attempts. An outage must use no attempts, so an event is blamed only
//! after this sequence, which neither the start nor the end of an outage produces:
//!
//! 1. The event fails.
//! 2. Another event is sent to the same topic afterwards, and is acknowledged.
//! 3. The first event is sent again, and fails again.
//!
//! Calls overlap, so each gets a *call number* when it starts. "Sent afterwards" means that the other event's call has
//! a higher number than every call that had started by the time of the failure. If a process serves many outboxes, they
//! share the numbers, and the other event may belong to any of them.
//!
//! A *fan-out* is a publisher that sends every event to several targets. If only one target fails, step 2 is also met
//! when that target acknowledges another event on the same topic.

use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;

use crate::RouteConfig;
use crate::engine::acks::{Acks, CallNumber, LatestAcked};

/// Once this many events of a topic fail in a row, those events wait until the topic recovers. Others are still sent.
const PAUSE_FAILED_EVENTS_AFTER: usize = 5;

/// Once this many events of a topic fail in a row, all its events wait. The number is high because healthy events may
/// be queued behind hundreds of failing ones, and a paused topic tries only one event every few seconds.
const PAUSE_ALL_EVENTS_AFTER: usize = 1_000;

/// Once this many topics fail in a row, the destination is paused.
const PAUSE_DESTINATION_AFTER: usize = 1_000;

/// The limit on tracked events, and on tracked topics; each costs about 100 bytes. Ambiguous failures of an untracked
/// event use no attempts.
const MAX_ENTRIES: usize = 100_000;

/// An event's failure is forgotten this long after its latest possible retry. By then the event has usually been
/// dead-lettered, deleted or moved to another relay.
const RETENTION_MARGIN: Duration = Duration::from_secs(600);

const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// The recent failures and acknowledgements by which ambiguous failures are judged.
#[derive(Debug)]
pub(super) struct Evidence {
    /// An event that has been failing for this long is blamed even if no other event has succeeded.
    blame_after: Duration,
    /// How long an event's last failure is remembered.
    retention: Duration,
    next_prune: Instant,
    /// The call numbers and acknowledgements of all outboxes.
    acks: Arc<Acks>,
    /// This outbox's latest call that was acknowledged, on any topic.
    own_latest_acked_call: CallNumber,
    /// The topics that have failed in a row, which means since `own_latest_acked_call` last changed.
    failing_topics: FailingTopics,
    /// The events whose last publish failed, by row ID.
    events: HashMap<i64, FailingEvent>,
    /// The topics that have failed recently.
    topics: HashMap<Arc<str>, TrackedTopic>,
}

impl Evidence {
    pub(super) fn new(config: &RouteConfig, acks: Arc<Acks>, now: Instant) -> Self {
        Self {
            blame_after: config.blame_after,
            retention: config.retry_max + RETENTION_MARGIN,
            next_prune: now + PRUNE_INTERVAL,
            acks,
            own_latest_acked_call: 0,
            failing_topics: FailingTopics::default(),
            events: HashMap::default(),
            topics: HashMap::default(),
        }
    }

    /// Assigns the next number to a publish call.
    pub(super) fn begin_call(&self) -> CallNumber {
        self.acks.begin_call()
    }

    /// Whether the event is to be blamed if it is sent now and fails.
    pub(super) fn would_blame(&self, id: i64, now: Instant) -> bool {
        // A first failure proves nothing, unless the configuration says to blame every failure.
        let Some(event) = self.events.get(&id) else { return self.blame_after.is_zero() };

        self.has_later_success(event) || now - event.first_failed_at >= self.blame_after
    }

    /// Whether another event was sent after this one last failed, and was acknowledged where this one failed.
    fn has_later_success(&self, event: &FailingEvent) -> bool {
        let last_before_failure = event.latest_started_call;

        let on_same_topic = match &event.scope {
            Scope::Topic(name) => {
                self.topics.get(name).is_some_and(|topic| topic.latest_acked.is_after(last_before_failure))
            }
            Scope::Connection => self.acks.latest_acked().is_after(last_before_failure),
        };
        let at_same_target = event.fan_out_acked.as_ref().is_some_and(|acked| acked.is_after(last_before_failure));

        on_same_topic || at_same_target
    }

    pub(super) fn has_failed(&self, id: i64) -> bool {
        self.events.contains_key(&id)
    }

    /// Whether any outbox tracks a topic, so that [`Evidence::record_ack`] needs the topic of each acknowledgement.
    pub(super) fn needs_topics(&self) -> bool {
        self.acks.tracks_topics()
    }

    pub(super) fn is_destination_down(&self) -> bool {
        self.failing_topics.count >= PAUSE_DESTINATION_AFTER
    }

    /// Records that event `id` was acknowledged in the call with this number. `topic` is `None` if it is not known, or
    /// not needed according to [`Evidence::needs_topics`].
    pub(super) fn record_ack(&mut self, id: i64, call: CallNumber, topic: Option<&str>, now: Instant) {
        self.acks.record(call, topic);

        if call > self.own_latest_acked_call {
            self.own_latest_acked_call = call;
            self.failing_topics = FailingTopics { count: 0, generation: self.failing_topics.generation + 1 };
        }
        if let Some(topic) = topic.and_then(|name| self.topics.get_mut(name)) {
            topic.latest_started_call_at_ack = self.acks.latest_started();
            topic.failing_events = 0;
        }

        self.events.remove(&id);
        self.prune(now);
    }

    /// Records an acknowledgement for the event's topic at each target of a fan-out.
    pub(super) fn record_fan_out_ack(&self, call: CallNumber, fan_out_topics: &[String]) {
        for topic in fan_out_topics {
            self.acks.record(call, Some(topic));
        }
    }

    /// Counts a topic as failing, and tracks its acknowledgements from now on. Call this before the acknowledgements of
    /// the same batch are recorded, so that they count for the topic.
    pub(super) fn record_topic_failure(&mut self, topic: &Arc<str>) {
        if self.topics.len() >= MAX_ENTRIES && !self.topics.contains_key(topic) {
            return;
        }

        let tracked = self
            .topics
            .entry(Arc::clone(topic))
            .or_insert_with(|| TrackedTopic { latest_acked: self.acks.track_topic(topic), ..TrackedTopic::default() });

        // Count each topic only once in a row of failures.
        if tracked.counted_in_generation != Some(self.failing_topics.generation) {
            tracked.counted_in_generation = Some(self.failing_topics.generation);
            self.failing_topics.count += 1;
        }
    }

    /// Records that event `id` had an ambiguous failure in the call with this number, and returns what should wait.
    /// `fan_out_topic` is set if only one target of a fan-out failed, and is the event's topic at that target.
    ///
    /// Call this after the acknowledgements of the same batch have been recorded.
    pub(super) fn record_ambiguous_failure(
        &mut self,
        id: i64,
        call: CallNumber,
        topic: &Arc<str>,
        fan_out_topic: Option<&str>,
        now: Instant,
    ) -> Verdict {
        let has_failed_before = self.has_failed(id);
        self.remember_failure(id, Scope::Topic(Arc::clone(topic)), now);

        if let Some(fan_out_topic) = fan_out_topic
            && let Some(event) = self.events.get_mut(&id)
        {
            event.fan_out_acked = Some(self.acks.track_topic(&fan_out_topic.into()));
        }

        // The topic is missing if too many topics or events have failed to track them all. Nothing then shows that it
        // works.
        let Some(tracked) = self.topics.get_mut(topic) else { return Verdict::PauseFailedEvents };

        let has_acked_since_call_began = tracked.latest_started_call_at_ack >= call;
        if has_acked_since_call_began {
            return Verdict::RetryEvent;
        }

        if !has_failed_before {
            tracked.failing_events += 1;
        }

        if tracked.failing_events >= PAUSE_ALL_EVENTS_AFTER {
            Verdict::PauseAllEvents
        } else if has_failed_before || tracked.failing_events >= PAUSE_FAILED_EVENTS_AFTER {
            Verdict::PauseFailedEvents
        } else {
            Verdict::RetryEvent
        }
    }

    /// Records a lost acknowledgement of an event that is suspected of breaking the connection.
    pub(super) fn record_lost_ack(&mut self, id: i64, now: Instant) {
        self.remember_failure(id, Scope::Connection, now);
    }

    /// Remembers the event's latest failure, unless it is a new event and too many are tracked.
    fn remember_failure(&mut self, id: i64, scope: Scope, now: Instant) {
        let first_failed_at = self.events.get(&id).map(|event| event.first_failed_at);

        if first_failed_at.is_some() || self.events.len() < MAX_ENTRIES {
            let failing = FailingEvent {
                first_failed_at: first_failed_at.unwrap_or(now),
                last_failed_at: now,
                latest_started_call: self.acks.latest_started(),
                scope,
                fan_out_acked: None,
            };
            self.events.insert(id, failing);
        }

        self.prune(now);
    }

    /// Periodically forgets old failures, and the topics to which no remaining failure refers.
    fn prune(&mut self, now: Instant) {
        if now < self.next_prune {
            return;
        }
        self.next_prune = now + PRUNE_INTERVAL;

        self.events.retain(|_, event| now - event.last_failed_at < self.retention);

        let used: foldhash::HashSet<_> = self.events.values().filter_map(|event| event.scope.topic()).collect();
        self.topics.retain(|name, _| used.contains(name));
        self.acks.prune();
    }
}

impl Drop for Evidence {
    fn drop(&mut self) {
        // `acks` may be shared with other outboxes, and forgets a topic only once none of them tracks it. So drop this
        // outbox's references before pruning.
        self.events.clear();
        self.topics.clear();
        self.acks.prune();
    }
}

/// What should wait after an ambiguous failure for which the event is not blamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The topic may well work, so only this event waits briefly.
    RetryEvent,
    /// The same event has failed twice, or several have failed, with no acknowledgement on the topic in between. Events
    /// that have not failed yet may still succeed.
    PauseFailedEvents,
    /// So many of the topic's events have failed in a row that all of them should wait.
    PauseAllEvents,
}

/// An event whose last publish failed. This is not a field of the event, because the queue may drop the event from
/// memory and read it again.
#[derive(Debug)]
struct FailingEvent {
    first_failed_at: Instant,
    last_failed_at: Instant,
    /// The latest call that had started when the event last failed. Only a later call can be evidence against it.
    latest_started_call: CallNumber,
    scope: Scope,
    /// Set if only one target of a fan-out failed. It follows the acknowledgements on the event's topic at that target.
    fan_out_acked: Option<Arc<LatestAcked>>,
}

/// Where an event has failed, and therefore where another must be acknowledged before it is blamed.
#[derive(Debug)]
enum Scope {
    Topic(Arc<str>),
    /// The connection broke, so an acknowledgement on any topic counts.
    Connection,
}

impl Scope {
    fn topic(&self) -> Option<&Arc<str>> {
        match self {
            Self::Topic(topic) => Some(topic),
            Self::Connection => None,
        }
    }
}

/// A topic that has failed recently.
#[derive(Debug, Default)]
struct TrackedTopic {
    /// Follows the acknowledgements of all outboxes on this topic.
    latest_acked: Arc<LatestAcked>,
    /// The latest call that had started when this topic's last acknowledgement arrived.
    latest_started_call_at_ack: CallNumber,
    /// How many events have begun to fail since this topic's last acknowledgement.
    failing_events: usize,
    /// The generation of [`FailingTopics`] in which this topic was last counted.
    counted_in_generation: Option<u64>,
}

/// The number of topics that have failed in a row.
#[derive(Debug, Default)]
struct FailingTopics {
    count: usize,
    /// Increases whenever `count` starts again from zero.
    generation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a request for that event: upper case is accepted, lower case fails. Events from `x` on use a
    /// second topic. In the result, `!` marks a used attempt and `p` a paused topic.
    fn judge(requests: &str) -> String {
        let now = Instant::now();
        let mut evidence = Evidence::new(&RouteConfig::new("r"), Arc::default(), now);
        let step = |request: char| {
            let id = i64::from(request.to_ascii_lowercase() as u8);
            let topic: Arc<str> = if id < i64::from(b'x') { "first" } else { "second" }.into();
            let (call, would_blame) = (evidence.begin_call(), evidence.would_blame(id, now));
            if request.is_uppercase() {
                evidence.record_ack(id, call, Some(&topic), now);
                return '.';
            }
            evidence.record_topic_failure(&topic);
            match evidence.record_ambiguous_failure(id, call, &topic, None, now) {
                _ if would_blame => '!',
                Verdict::RetryEvent => '.',
                Verdict::PauseFailedEvents | Verdict::PauseAllEvents => 'p',
            }
        };
        requests.chars().map(step).collect()
    }

    #[test]
    fn event_uses_an_attempt_on_an_ambiguous_failure_only_if_another_event_succeeded_since_it_last_failed() {
        assert_eq!(judge("ABababAB"), "....pp..", "an outage");
        assert_eq!(judge("Baaaa"), "..ppp", "an outage with one pending event");
        assert_eq!(judge("aBaCaa"), "..!.!p", "each attempt needs a new success");
        assert_eq!(judge("aXaYa"), "..p.p", "other topics prove nothing");
        assert_eq!(judge("aBaAa"), "..!..", "an acknowledgement clears the event's record");
        assert_eq!(judge("abcdef"), "....pp", "five events in a row");
    }

    #[test]
    fn success_of_an_event_sent_before_a_failure_does_not_rule_out_an_outage() {
        let (now, topic) = (Instant::now(), Arc::from("topic"));
        let mut evidence = Evidence::new(&RouteConfig::new("r"), Arc::default(), now);
        let (failing, other) = (evidence.begin_call(), evidence.begin_call());
        evidence.record_topic_failure(&topic);
        evidence.record_ambiguous_failure(1, failing, &topic, None, now);
        evidence.record_ack(2, other, Some(&topic), now);
        assert!(!evidence.would_blame(1, now));
        assert!(evidence.would_blame(1, now + Duration::from_secs(24 * 3600)));
    }

    #[test]
    fn success_of_another_outbox_on_the_same_topic_lets_an_event_use_an_attempt() {
        let (now, topic, acks) = (Instant::now(), Arc::from("topic"), Arc::<Acks>::default());
        let [mut quiet, mut other] = [(); 2].map(|()| Evidence::new(&RouteConfig::new("r"), Arc::clone(&acks), now));
        quiet.record_topic_failure(&topic);
        quiet.record_ambiguous_failure(1, quiet.begin_call(), &topic, None, now);
        other.record_ack(1, other.begin_call(), Some("another"), now);
        assert!(other.needs_topics() && !quiet.would_blame(1, now));
        other.record_ack(1, other.begin_call(), Some(&topic), now);
        assert!(quiet.would_blame(1, now));
        drop(quiet);
        assert!(!other.needs_topics());
    }

    #[test]
    fn failure_record_expires_once_the_event_stops_failing() {
        let (now, topic, config) = (Instant::now(), Arc::from("topic"), RouteConfig::new("r"));
        let mut evidence = Evidence::new(&config, Arc::default(), now);
        let call = evidence.begin_call();
        evidence.record_topic_failure(&topic);
        evidence.record_ambiguous_failure(1, call, &topic, None, now);
        evidence.record_ack(2, call, None, now + config.retry_max + RETENTION_MARGIN);
        assert!(!evidence.has_failed(1) && !evidence.needs_topics());
    }
}
