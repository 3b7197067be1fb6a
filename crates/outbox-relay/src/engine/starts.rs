//! What the session starts when there is something to do and room for it.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Activity, Condition, Lane, PublishError, ReadRequest, ReadScope, WakeCause};
use tokio::time::Instant;

use super::order::Room;
use super::pending::Pending;
use super::reporter::StoreCall;
use super::session::{End, NextRead, Parts, REFRESH, Session};
use super::spill::Reread;
use super::tasks::{self, Done, Purpose};
use super::topics::Pause;
use crate::health::{Counters, Gauges};

/// Publish calls under way at once: enough to keep a broker busy while answers travel.
const MAX_PUBLISHES: usize = 16;

/// A call with probes takes this part of the window at most, so that all such calls leave half of it to the others.
const PROBED_PART: usize = 8;

/// Silent topics that are probed by one call. A publisher may have to ask about each of them.
const MAX_PROBES: usize = 32;

/// Waiting events compared at once.
const MAX_REFRESH: usize = 1_000;

/// So few waiting events cost no more than the poll of an idle route.
const FEW_REFRESHED: usize = 100;

/// How often new events are read while the destination is away and some are there to begin with: a read also tells that
/// the database was restored or has failed over, and then what is in memory must not be sent.
const READ_IN_OUTAGE: Duration = Duration::from_secs(2);

/// The longest wait for the answer to a probe.
const MAX_PROBE: Duration = Duration::from_secs(10);

impl Session<'_> {
    pub(super) fn start_renewal(&mut self, now: Instant) {
        if self.renewing || now < self.next_renewal || self.end == Some(End::Lost) {
            return;
        }
        self.renewing = true;
        self.next_renewal = now + self.shares.renewal_pause(self.parts.config.lease, fastrand::f64());
        let condition = self.condition(now);
        self.work.spawn(tasks::renew(Arc::clone(self.parts.store), Arc::clone(&self.ownership), condition));
    }

    /// What operators are told with a renewal.
    fn condition(&self, now: Instant) -> Condition {
        let Parts { destination, reporter, wakeup, .. } = &self.parts;
        Condition {
            difference: None,
            database_error: reporter.store_error(),
            breaker: destination.is_known().then(|| destination.breaker.state()),
            destination_seconds: destination.steady(now).as_secs(),
            destination_error: destination.error().map(PublishError::report),
            paused_topics: self.topics.len() as u64,
            paused_topic: self.topics.summary().map(|(_, reason)| reason),
            listener_up: wakeup.is_listening(),
        }
    }

    pub(super) fn start_write_back(&mut self, now: Instant) {
        let Some(changes) = self.changes.begin(now) else { return };
        self.work.spawn(tasks::write_back(Arc::clone(self.parts.store), Arc::clone(&self.ownership), changes));
    }

    pub(super) fn start_probe(&mut self, now: Instant) {
        // Who has nothing to send leaves the destination alone.
        if !self.ownership.tokens.is_empty() && self.parts.destination.breaker.begin_probe(now) {
            let patience = self.parts.config.publish_timeout.min(MAX_PROBE);
            self.work.spawn(tasks::probe(Arc::clone(self.parts.publisher), patience));
        }
    }

    /// A lease that may have ended stops publishing; the renewal that is under way brings it back or ends it.
    pub(super) fn may_publish(&self, now: Instant) -> bool {
        self.end.is_none() && self.parts.destination.breaker.is_closed() && now < self.lease_end
    }

    pub(super) fn start_publishes(&mut self, now: Instant) {
        while self.may_publish(now)
            && self.publishing < MAX_PUBLISHES
            && !self.suspects.is_out()
            && !self.careful.is_busy()
            && self.window.room().0 > 0
        {
            let alone_waits = self.order.has_suspect() || self.order.has_careful();
            if alone_waits {
                self.topics.lone_waits(now);
            }
            if self.suspects.is_their_turn(alone_waits, self.order.has_ready(), now) {
                if self.publishing > 0 {
                    self.suspects.wait_for_others();
                    return;
                }
                let (topics, publisher) = (&self.topics, self.parts.publisher);
                let paused = |head: &Pending| tasks::paused_topic(topics, publisher.as_ref(), head);
                if self.order.has_careful() && !self.order.has_suspect() {
                    self.careful.drain(None);
                } else if let Some(suspect) = self.order.take_suspect(now, paused) {
                    self.suspects.sent(now);
                    self.publish(vec![suspect], Purpose::Suspect);
                }
                continue;
            }
            if let Some(why) = self.topics.due(now) {
                self.probe_topics(why, now);
                continue;
            }
            let batch = self.next_batch(now);
            if batch.is_empty() {
                return;
            }
            self.suspects.others_sent(batch.len());
            self.publish(batch, Purpose::Ordinary);
        }
    }

    /// Sends the first event of a paused topic whose probe is due. Those of silent ones go together: where some are still silent
    /// the call takes as long as the publisher waits for a confirm, and those that work again must not wait for many of them.
    fn probe_topics(&mut self, why: Pause, now: Instant) {
        let config = self.parts.config;
        let most = if why == Pause::Silent { (config.window / PROBED_PART).clamp(1, MAX_PROBES) } else { 1 };
        let most = most.min(self.window.room().0);
        let most_bytes = config.max_batch_bytes.min(config.window_bytes / PROBED_PART);
        let (mut topics, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0_usize);
        while batch.len() < most
            && let Some(topic) = self.topics.begin_probe(why, now)
        {
            let Some(head) = self.order.take_parked(&topic) else {
                // Nothing in memory waits for it. What was dropped will be read again and find out.
                self.topics.resume(&topic);
                self.order.unpark(&topic, now);
                continue;
            };
            if self.order.needs_care(&head) {
                self.topics.lone_waits(now);
                self.topics.calling(why, now);
                self.careful.drain(Some((head, Purpose::TopicProbe(vec![topic]))));
                break;
            }
            if head.solo || head.is_suspect() || bytes.saturating_add(head.bytes) > most_bytes {
                self.topics.calling(why, now);
                self.publish(vec![head], Purpose::TopicProbe(vec![topic]));
                break;
            }
            bytes += head.bytes;
            topics.push(topic);
            batch.push(head);
        }
        if !batch.is_empty() {
            self.topics.calling(why, now);
            self.publish(batch, Purpose::TopicProbe(topics));
        }
    }

    fn next_batch(&mut self, now: Instant) -> Vec<Pending> {
        let (events, bytes) = self.window.room();
        let config = self.parts.config;
        let room = Room {
            events: events.min(config.batch_size),
            bytes: bytes.min(config.max_batch_bytes),
            first_may_exceed: self.window.moving() == 0,
            several_per_key: self.parts.publisher.capabilities().keeps_order_in_batch,
        };
        let (topics, publisher) = (&self.topics, self.parts.publisher);
        self.order.take(room, now, |head| tasks::paused_topic(topics, publisher.as_ref(), head))
    }

    pub(super) fn publish(&mut self, batch: Vec<Pending>, purpose: Purpose) {
        let (sound, unsound): (Vec<_>, Vec<_>) = batch.into_iter().partition(|pending| pending.defect.is_none());
        for pending in &sound {
            self.window.enter(pending.bucket, pending.bytes);
        }
        for pending in unsound {
            self.window.enter(pending.bucket, pending.bytes);
            self.give_up_defect(pending);
        }
        if sound.is_empty() {
            self.purpose_ended(&purpose, Instant::now());
            return;
        }
        self.publishing += 1;
        let (publisher, patience) = (Arc::clone(self.parts.publisher), self.parts.config.publish_timeout);
        let publishing = tasks::publish(publisher, sound, purpose, patience, self.lease_end);
        self.work.spawn(timed(Arc::clone(&self.parts.reporter.counters), publishing));
    }

    pub(super) fn woken(&mut self, cause: WakeCause, now: Instant) {
        self.parts.reporter.counters.recorded.woken(cause);
        self.next_read = NextRead::At(now);
    }

    pub(super) fn start_refresh(&mut self, now: Instant) {
        if self.refreshing || now < self.next_refresh {
            return;
        }
        self.next_refresh = now + REFRESH;
        Gauges::set(&self.parts.reporter.gauges.blocked, self.order.blocked());
        if self.refresh_skip >= self.order.timers() {
            self.refresh_skip = 0;
        }
        let asked = self.order.waiting(self.refresh_skip, MAX_REFRESH);
        self.refresh_skip += MAX_REFRESH;
        if asked.is_empty() {
            // Nothing is left of which a failed call could have told.
            self.parts.reporter.store_works(StoreCall::Refresh);
        } else {
            // Asked about a few, the table may be asked as often as it is for new events.
            // Those of paused topics can wait: they are probed now and then.
            if asked.len() <= FEW_REFRESHED && self.order.timers() > 0 {
                self.next_refresh = now + self.parts.config.poll_interval.min(REFRESH);
            }
            self.refreshing = true;
            self.work.spawn(tasks::refresh(Arc::clone(self.parts.store), Arc::clone(&self.ownership), asked));
        }
    }

    /// One reader: a read of spilled keys, a forward read or a page of the sweep, one after another.
    pub(super) fn start_read(&mut self, now: Instant) {
        let Some(mut lane) = self.lane.take() else { return };
        if self.turn(&mut *lane).is_empty() {
            self.lane = Some(lane);
            return;
        }
        let config = self.parts.config;
        let forward_due = matches!(self.next_read, NextRead::At(at) if at <= now);
        let active = self.order.active();
        let hungry = self.appetite.is_hungry(active.events) && active.bytes < config.max_batch_bytes;
        self.tell_full();
        // While nothing can be sent, what is there to begin with is enough.
        let of_use = self.parts.destination.breaker.is_closed()
            || !self.order.has_ready()
            || now - self.read_begun >= READ_IN_OUTAGE;
        let forward = forward_due && hungry && of_use && !self.order.is_full();
        let reread = self.order.wants_reread() && hungry && !(self.reread_last && forward);
        let sweep = self.sweep_from.or_else(|| (now >= self.next_sweep).then_some(self.sweep_begins));
        // Each page in turn with a read: neither a backlog nor a long sweep holds the other up.
        if let Some(after) = sweep.filter(|_| !(self.swept_last && (reread || forward))) {
            self.swept_last = true;
            if self.sweep_from.is_none() {
                self.sweep_begun = now;
            }
            self.work.spawn(tasks::sweep(lane, after));
            return;
        }
        self.swept_last = false;
        if reread && let Some(reread) = self.order.begin_reread(now) {
            self.reread_last = true;
            let (keys, after, through) = (reread.keys.clone(), reread.after, reread.through);
            // More would be read only to be dropped again.
            let most = config.batch_size.min(reread.room);
            let request = self.read_request(ReadScope::Keys { keys, after, through }, most);
            let request = ReadRequest { max_bytes: self.order.reread_bytes(), ..request };
            self.spawn_read(lane, request, Some(reread));
        } else if forward {
            self.reread_last = false;
            let request = self.read_request(ReadScope::Forward, self.appetite.events());
            self.parts.wakeup.note(Activity::Reading);
            if let Some(rest) = self.parts.rest {
                rest.reads();
            }
            self.spawn_read(lane, request, None);
        } else {
            self.lane = Some(lane);
        }
    }

    fn spawn_read(&mut self, lane: Box<dyn Lane>, request: ReadRequest, reread: Option<Reread>) {
        self.read_begun = Instant::now();
        let reading = tasks::read(lane, request, reread);
        self.work.spawn(timed(Arc::clone(&self.parts.reporter.counters), reading));
    }

    /// A route that reads nothing new says so, once until it has room again.
    fn tell_full(&mut self) {
        let full = self.order.is_full();
        if full && !self.told_full {
            let (route, aggregates) = (&self.parts.config.name, self.order.spilled_keys());
            tracing::warn!(route, aggregates, "too many waiting aggregates; pausing reads until some are published");
        }
        self.told_full = full;
    }

    fn read_request(&mut self, scope: ReadScope, max_events: usize) -> ReadRequest {
        let dropped = self.order.take_dropped();
        self.careful.are_dropped(&dropped);
        Counters::add(&self.parts.reporter.counters.spilled, dropped.len());
        self.forget.append(&mut self.order.take_left());
        ReadRequest {
            scope,
            max_events,
            max_bytes: self.parts.config.max_batch_bytes,
            forget: std::mem::take(&mut self.forget),
            dropped,
            unwanted: self.order.unwanted(),
        }
    }
}

/// Notes how long a read or a publish call took, whatever came of it. What was not handed to the publisher was none.
async fn timed(counters: Arc<Counters>, work: impl Future<Output = Done>) -> Done {
    let begun = Instant::now();
    let done = work.await;
    match &done {
        Done::Read { .. } => counters.recorded.reads.observe(begun.elapsed()),
        Done::Published { .. } => counters.recorded.publishes.observe(begun.elapsed()),
        _ => {}
    }
    done
}
