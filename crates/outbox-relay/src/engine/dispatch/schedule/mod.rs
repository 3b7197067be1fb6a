//! What goes next. There are three kinds of publish call, in this order of priority:
//!
//! 1. A connection suspect or a crash suspect. It stops all other events, so suspects have this priority only during
//!    their turn.
//! 2. A probe of a paused topic.
//! 3. An ordinary batch, of the events that are ready in the buffer. They include the failed events that are retried.

mod batcher;
mod groups;
mod isolation;
mod probes;
mod turns;

use self::batcher::Batcher;
use self::isolation::CrashIsolation;
use self::probes::{LoneProbe, Probes};
use self::turns::{Side, Turns, Waiting};
use super::sender::Sender;
use crate::engine::command::{LeaseGrant, PauseKind, Purpose};
use crate::engine::context::Context;

/// Starts the calls of one lease.
#[derive(Debug)]
pub(crate) struct Scheduler {
    /// Takes the events for each ordinary call from the buffer.
    batcher: Batcher,
    /// Whether a suspect or other events are sent next.
    pub(crate) turns: Turns,
    /// How far the isolation of a crash suspect has got.
    pub(crate) crash_isolation: CrashIsolation,
}

/// The result of trying to start one call.
#[derive(Debug, Clone, Copy)]
enum Round {
    /// A call has started, or the events that were to be sent no longer stand in the way of others.
    Progressed,
    /// Events are waiting, but none can be sent until a response arrives.
    Blocked,
    /// No event in the buffer is ready.
    NothingReady,
}

impl Scheduler {
    pub(crate) fn new(cx: &Context<'_>) -> Self {
        Self {
            batcher: Batcher::default(),
            turns: Turns::new(cx.config.window),
            crash_isolation: CrashIsolation::default(),
        }
    }

    /// Starts calls until a limit is reached, or nothing is left to send.
    pub(crate) fn start_calls(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, grant: LeaseGrant) {
        while self.can_start_call(cx, sender, grant) {
            // The outboxes of one process share a limit. Their total must include the calls that this loop has started.
            if let Some(limit) = sender.calls.process_wide_limit(cx) {
                cx.quota.record_requests(sender.calls.in_flight);
                if cx.quota.requests_of_all_outboxes().is_some_and(|total| total >= limit) {
                    return;
                }
            }

            // Events may be waiting for their topic's concurrency limit. Waking makes only a few of them ready at a
            // time, so it is repeated if none of those could be sent.
            let can_wake_more = sender.calls.wake_events_for_free_slots(cx);
            match self.start_next_call(cx, sender, grant) {
                Round::Progressed => {}
                Round::NothingReady if can_wake_more => {}
                Round::NothingReady | Round::Blocked => return,
            }
        }
    }

    /// Whether this outbox's own state and limits allow another call.
    fn can_start_call(&self, cx: &Context<'_>, sender: &Sender<'_>, grant: LeaseGrant) -> bool {
        sender.may_publish(grant)
            && !sender.is_sending_connection_suspect()
            && !self.crash_isolation.is_active()
            && sender.calls.has_capacity(cx.now)
            && cx.window.free_events() > 0
    }

    fn start_next_call(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, grant: LeaseGrant) -> Round {
        // A suspect needs a moment with no call in flight. Probes that hang one after another would never leave one.
        if has_suspect(cx) {
            sender.topics.probes.record_isolation_wait(cx.now);
        }

        self.turns.record_suspect_duration(sender.last_suspect_took);
        let turn = self.turns.update(waiting_events(cx), sender.calls.in_flight, cx.now);
        if turn == Side::Suspects {
            return self.start_suspect(cx, sender, grant);
        }

        if let Some(kind) = sender.topics.probes.due_kind(cx.now) {
            self.start_probes(cx, sender, grant, kind);
            return Round::Progressed;
        }

        self.start_ordinary_batch(cx, sender, grant)
    }

    /// Sends a connection suspect, or else begins to isolate a crash suspect.
    fn start_suspect(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, grant: LeaseGrant) -> Round {
        if sender.calls.in_flight > 0 {
            return Round::Blocked;
        }

        if !cx.buffer.has_connection_suspect() {
            self.crash_isolation.begin();
            return Round::Blocked;
        }

        // While it looks for a suspect, the buffer sets aside those whose topic is paused. That is progress even if it
        // finds no other, because the next round no longer sees them.
        let now = cx.now;
        if let Some(suspect) = cx.buffer.take_connection_suspect(now, |event| sender.paused_topic(event, now)) {
            sender.send_connection_suspect(cx, grant, suspect);
        }
        Round::Progressed
    }

    /// Probes the due topics with this kind of pause: many in one call, and at most one more in a call of its own.
    fn start_probes(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, grant: LeaseGrant, kind: PauseKind) {
        let Probes { batch, topics, lone } = Probes::take(cx, sender, kind);

        if let Some(LoneProbe { topic, event }) = lone {
            let purpose = Purpose::TopicProbe { kind, topics: vec![topic] };
            sender.topics.probes.begin_call(kind, cx.now);

            if cx.buffer.is_crash_suspect(&event) {
                sender.topics.probes.record_isolation_wait(cx.now);
                self.crash_isolation.begin_with_probe(cx.window.admit(event), purpose);
            } else {
                sender.admit_and_send(cx, grant, vec![event], purpose);
            }
        }

        // These events have left the buffer, so they are sent even if the lone probe is a crash suspect. That suspect
        // then waits until this call has ended.
        if !batch.is_empty() {
            sender.topics.probes.begin_call(kind, cx.now);
            sender.admit_and_send(cx, grant, batch, Purpose::TopicProbe { kind, topics });
        }
    }

    fn start_ordinary_batch(&mut self, cx: &mut Context<'_>, sender: &mut Sender<'_>, grant: LeaseGrant) -> Round {
        let batch = self.batcher.take(cx, sender);
        if batch.is_empty() {
            // The batcher leaves ready events behind only if too many are in flight.
            return if cx.buffer.has_ready() { Round::Blocked } else { Round::NothingReady };
        }

        self.turns.record_others_sent(batch.len());
        sender.admit_and_send(cx, grant, batch, Purpose::Ordinary);
        Round::Progressed
    }
}

fn has_suspect(cx: &Context<'_>) -> bool {
    cx.buffer.has_connection_suspect() || cx.buffer.has_crash_suspect()
}

/// Whether the buffer has suspects to send, and other events beside them.
fn waiting_events(cx: &Context<'_>) -> Waiting {
    if !has_suspect(cx) {
        Waiting::NoSuspects
    } else if cx.buffer.has_ready() {
        Waiting::SuspectsAndOthers
    } else {
        Waiting::OnlySuspects
    }
}
