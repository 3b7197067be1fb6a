//! Topics that are paused because their destination is missing, refuses us or is silent. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

/// The first pause of a topic; doubles up to the route's `probe_max`.
const INITIAL_PAUSE: Duration = Duration::from_millis(250);

/// Topics that may be paused by name. A template over aggregate ids can name any number of them; beyond this many
/// the destination as a whole is paused.
pub(super) const MAX_PAUSED_TOPICS: usize = 10_000;

/// Calls with probes that are under way at once: paused topics must leave publish calls to the others.
const MAX_CALLS: usize = 4;

/// While events wait to be sent alone, and so long after, a call to silent topics begins so rarely: it is out for as long as a
/// publisher waits for a confirm, and all that is out has to end first.
const BESIDE_LONE: Duration = Duration::from_secs(60);

/// Why a topic is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// The destination refuses what goes there. Such a topic is probed by itself: a broker that closes a channel over one
    /// event leaves those beside it unexplained.
    Refused,
    /// No answer comes, and the destination answers otherwise.
    Silent,
}

#[derive(Debug)]
struct Paused {
    until: Instant,
    streak: u32,
    probing: bool,
    why: Pause,
    reason: String,
}

/// Topics that are not being probed, by the time of their next probe: each turn of the loop asks for the first.
type Line = BTreeSet<(Instant, Arc<str>)>;

/// The paused topics. A paused topic is probed with one event at a time.
#[derive(Debug)]
pub(super) struct Topics {
    paused: BTreeMap<Arc<str>, Paused>,
    refused: Line,
    silent: Line,
    /// Calls with probes that are under way.
    calls: usize,
    /// When the last one to silent topics began.
    asked_silent: Option<Instant>,
    /// When events waited last to be sent alone.
    lone_waited: Option<Instant>,
    probe_max: Duration,
}

impl Topics {
    pub(super) fn new(probe_max: Duration) -> Self {
        let (refused, silent) = (Line::new(), Line::new());
        Self { paused: BTreeMap::new(), refused, silent, calls: 0, asked_silent: None, lone_waited: None, probe_max }
    }

    /// Pauses a topic or prolongs its pause after a probe. Returns `true` if the pause is new or has changed its kind.
    pub(super) fn pause(&mut self, topic: &str, why: Pause, reason: &str, now: Instant, random: f64) -> bool {
        let Some(paused) = self.paused.get(topic) else {
            let paused = Paused { until: now, streak: 1, probing: false, why, reason: reason.to_owned() };
            self.wait(topic.into(), paused, now, random);
            return true;
        };
        let changed = paused.why != why;
        // Events that were under way when it was paused answer late: they do not count again.
        if (paused.probing || paused.until <= now)
            && let Some((name, mut paused)) = self.remove(topic)
        {
            (paused.streak, paused.why) = (paused.streak.saturating_add(1), why);
            reason.clone_into(&mut paused.reason);
            self.wait(name, paused, now, random);
            return changed;
        }
        false
    }

    /// Begins the pause that the topic's streak calls for.
    fn wait(&mut self, name: Arc<str>, mut paused: Paused, now: Instant, random: f64) {
        paused.probing = false;
        paused.until = now + Backoff::new(INITIAL_PAUSE, self.probe_max).jittered(paused.streak, random);
        self.line(paused.why).insert((paused.until, Arc::clone(&name)));
        self.paused.insert(name, paused);
    }

    fn line(&mut self, why: Pause) -> &mut Line {
        match why {
            Pause::Refused => &mut self.refused,
            Pause::Silent => &mut self.silent,
        }
    }

    fn remove(&mut self, topic: &str) -> Option<(Arc<str>, Paused)> {
        let (name, paused) = self.paused.remove_entry(topic)?;
        if !paused.probing {
            self.line(paused.why).remove(&(paused.until, Arc::clone(&name)));
        }
        Some((name, paused))
    }

    /// Whether this topic can be paused by name.
    pub(super) fn has_room_for(&self, topic: &str) -> bool {
        self.paused.len() < MAX_PAUSED_TOPICS || self.paused.contains_key(topic)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paused.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.paused.len()
    }

    /// The topic under its shared name when it is paused.
    pub(super) fn paused(&self, topic: &str) -> Option<Arc<str>> {
        self.paused.get_key_value(topic).map(|(name, _)| Arc::clone(name))
    }

    /// An event went through.
    pub(super) fn resume(&mut self, topic: &str) -> bool {
        self.remove(topic).is_some()
    }

    /// An event waits to be sent alone.
    pub(super) fn isolation_waits(&mut self, now: Instant) {
        self.lone_waited = Some(now);
    }

    /// Whether a call with probes may begin, and to which topics.
    pub(super) fn due(&self, now: Instant) -> Option<Pause> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at < BESIDE_LONE);
        let is_early = is_recent(self.lone_waited) && is_recent(self.asked_silent);
        let first = |line: &Line| line.first().map(|(until, _)| *until).filter(|until| *until <= now);
        let refused = first(&self.refused).map(|until| (until, Pause::Refused));
        let silent = first(&self.silent).filter(|_| !is_early).map(|until| (until, Pause::Silent));
        let due = refused.into_iter().chain(silent).min_by_key(|(until, _)| *until);
        due.filter(|_| self.calls < MAX_CALLS).map(|(_, why)| why)
    }

    /// A call to such topics begins.
    pub(super) fn calling(&mut self, why: Pause, now: Instant) {
        self.calls += 1;
        if why == Pause::Silent {
            self.asked_silent = Some(now);
        }
    }

    /// A call has ended. Topics of which it says nothing are probed again after the same pause.
    pub(super) fn probe_ended(&mut self, topics: &[Arc<str>], now: Instant, mut random: impl FnMut() -> f64) {
        self.calls = self.calls.saturating_sub(1);
        if !topics.iter().any(|topic| self.paused.contains_key(topic)) {
            // All work again, so it has held nobody up, and neither will the next.
            self.asked_silent = None;
        }
        for topic in topics {
            if self.paused.get(topic).is_some_and(|paused| paused.probing)
                && let Some((name, paused)) = self.remove(topic)
            {
                self.wait(name, paused, now, random());
            }
        }
    }

    /// A topic whose probe is due; it counts as being probed from now on.
    pub(super) fn begin_probe(&mut self, why: Pause, now: Instant) -> Option<Arc<str>> {
        let line = self.line(why);
        line.first().filter(|(until, _)| *until <= now)?;
        let (_, name) = line.pop_first()?;
        if let Some(paused) = self.paused.get_mut(&name) {
            paused.probing = true;
        }
        Some(name)
    }

    /// When the next probe is due. One that was due before `now` waits for something else.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        let due = [&self.refused, &self.silent].into_iter().filter_map(|line| line.first()).map(|(until, _)| *until);
        due.filter(|until| *until > now).min()
    }

    /// How many are paused, and the reason of one of them.
    pub(super) fn summary(&self) -> Option<(usize, String)> {
        let (name, paused) = self.paused.first_key_value()?;
        Some((self.paused.len(), format!("topic `{name}`: {}", paused.reason)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_secs(2);

    #[test]
    fn pauses_probes_and_resumes() {
        let now = Instant::now();
        let mut topics = Topics::new(MAX);
        assert!(topics.pause("a", Pause::Refused, "no route", now, 1.0));
        assert!(
            !topics.pause("a", Pause::Refused, "no route", now, 1.0),
            "an answer that was under way does not count again"
        );
        assert_eq!(topics.next_due(now), Some(now + INITIAL_PAUSE));
        assert!(topics.begin_probe(Pause::Refused, now).is_none());
        assert_eq!(topics.begin_probe(Pause::Refused, now + INITIAL_PAUSE).as_deref(), Some("a"));
        assert!(topics.begin_probe(Pause::Refused, now + MAX).is_none(), "one probe at a time");
        topics.probe_ended(&["a".into()], now, || 1.0);
        assert_eq!(topics.next_due(now), Some(now + INITIAL_PAUSE), "the same pause again, not at once");
        assert_eq!(topics.begin_probe(Pause::Refused, now + INITIAL_PAUSE).as_deref(), Some("a"));
        topics.pause("a", Pause::Refused, "still no route", now, 1.0);
        topics.probe_ended(&["a".into()], now, || 1.0);
        assert_eq!(topics.next_due(now), Some(now + 2 * INITIAL_PAUSE));
        assert_eq!(topics.summary(), Some((1, "topic `a`: still no route".to_owned())));
        assert!(topics.resume("a") && topics.paused("a").is_none() && topics.is_empty());
    }

    #[test]
    fn calls_to_silent_topics_are_few_and_rare_beside_events_that_go_alone() {
        let now = Instant::now();
        let mut topics = Topics::new(MAX);
        assert_eq!(topics.due(now), None);
        for topic in ["a", "b", "c", "d", "e"] {
            topics.pause(topic, Pause::Silent, "no confirm", now, 1.0);
        }
        let due = now + INITIAL_PAUSE;
        for _ in 0..MAX_CALLS {
            assert_eq!(topics.due(due), Some(Pause::Silent));
            assert!(topics.begin_probe(Pause::Silent, due).is_some());
            topics.calling(Pause::Silent, due);
        }
        assert_eq!(topics.due(due), None, "the fifth is due and waits");
        topics.probe_ended(&["a".into()], due, || 1.0);
        assert_eq!(topics.due(due), Some(Pause::Silent));
        topics.isolation_waits(due);
        assert_eq!(topics.due(due + BESIDE_LONE / 2), None, "one has gone alone, and there may be more");
        topics.pause("missing", Pause::Refused, "no route", due, 1.0);
        assert_eq!(topics.due(due + INITIAL_PAUSE), Some(Pause::Refused), "its answer comes at once");
        assert!(topics.resume("missing"));
        assert_eq!(topics.due(due + BESIDE_LONE), Some(Pause::Silent));
        assert!(topics.resume("b"));
        topics.probe_ended(&["b".into()], due, || 1.0);
        assert_eq!(topics.due(due + 2 * INITIAL_PAUSE), Some(Pause::Silent), "that call was answered at once");
    }
}
