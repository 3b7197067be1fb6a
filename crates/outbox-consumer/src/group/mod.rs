//! Handles several events in one transaction, which is called a *group*. The dispatcher begins and commits it.
//!
//! A group consists of *calls*. A call runs the wrappers and handlers (the *chain*) for one event, or for several if
//! they have a batch handler.
//!
//! An event is dead-lettered after a number of failed attempts, so a failure must count only for the event at fault. A
//! group that fails therefore counts for none. It rolls back, and the relay offers its events again. Those that may
//! have caused the failure, its *suspects*, then get smaller groups, until the one at fault fails alone.
//!
//! A group of several calls holds many locks, and could deadlock with another. A handler must not see an error that it
//! would not see alone, so such a group is ended from outside as soon as it waits for a lock. For a while after that,
//! groups are *serial*: only one runs at a time, under an advisory lock. A group of one call is an ordinary
//! transaction, and needs neither measure.

mod plan;
mod rules;
mod suspects;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use outbox_core::{Envelope, Receipt};
use outbox_pg::inbox::{LocalQueue, LockMonitor};
use outbox_relay::HandlerError;
use outbox_relay::metrics::handlers::Fallback;
use tokio::time::Instant;

use self::suspects::Suspects;
use crate::chain::{Chain, IgnoredFailure};
use crate::context::Context;
use crate::failure::{describe, is_contention, is_in_failed_transaction};

/// No call starts later than this in a group, because all its events and locks wait for the commit.
const MAX_DURATION: Duration = Duration::from_millis(100);

/// After groups have waited for each other's locks, only one runs at a time for this long. The other connections handle
/// single calls meanwhile.
const SERIAL_PERIOD: Duration = Duration::from_secs(10);

/// Limits and runs the groups of one replica, according to the failures of earlier ones.
#[derive(Default)]
pub(crate) struct GroupPolicy(Mutex<State>);

impl GroupPolicy {
    /// Returns how many of the first events may share a transaction, given the suspects among them.
    pub(crate) fn max_size(&self, events: &[Envelope]) -> usize {
        self.state().suspects.longest_allowed_prefix(events.iter().map(|event| event.id))
    }

    /// Makes the group's calls and removes their events from the queue. Fails if several calls share the transaction,
    /// and one of them waits for a lock.
    pub(crate) async fn run_unless_blocked<S: Send + Sync + 'static>(
        &self,
        group: &Group<'_, S>,
        cx: &mut Context<S>,
        queue: &LocalQueue,
        locks: &LockMonitor,
    ) -> Result<Handled, GroupFailure> {
        if group.is_one_call() {
            return call_and_remove(group, &group.calls, cx, queue).await;
        }

        // The transaction has already begun. This registers it as a group, and returns its identity on the server.
        let transaction_id = match queue.begin_group(&mut cx.tx, self.is_serial()).await {
            Ok(Some(transaction_id)) => transaction_id,
            // Groups are serial and another one is running, so this one makes only its first call.
            Ok(None) => return call_and_remove(group, &group.calls[..1], cx, queue).await,
            // No handler is at fault. Blaming the first event has it handled alone next, which needs no `begin_group`.
            Err(error) => return Err(GroupFailure { error: error.into(), suspects: vec![0] }),
        };

        // Make the calls, unless the monitor first sees the transaction wait for a lock.
        let lock_wait = tokio::select! {
            // The monitor is polled first, so that no handler goes on once it has seen a wait.
            biased;
            lock_wait = locks.until_blocked(&transaction_id) => lock_wait,
            handled = call_and_remove(group, &group.calls, cx, queue) => return handled,
        };
        locks.terminate(&transaction_id).await;

        // The call that was waiting is the suspect, and the context still has its events.
        Err(GroupFailure { error: lock_wait.into(), suspects: group.indexes_of(&cx.events) })
    }

    /// Decides how the events of a failed group are tried again.
    pub(crate) fn on_failure<S>(&self, group: &Group<'_, S>, failure: &GroupFailure) {
        let was_serial = self.is_serial();
        let mut state = self.state();

        if is_contention(&failure.error) && !group.is_one_call() {
            state.serial_until = Some(Instant::now() + SERIAL_PERIOD);
            // Running the groups one at a time may be enough, so no event is a suspect yet.
            if !was_serial {
                return;
            }
        }

        let ids: Vec<i64> = failure.suspects.iter().map(|index| group.events[*index].id).collect();
        state.suspects.blame(&ids);
    }

    /// Stops treating an event as a suspect, because it has succeeded or has failed alone.
    pub(crate) fn clear_suspect(&self, event: &Envelope) {
        self.state().suspects.clear(event.id);
    }

    fn is_serial(&self) -> bool {
        self.state().serial_until.is_some_and(|until| Instant::now() < until)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The state only affects the size of groups, so poisoning can be ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
struct State {
    suspects: Suspects,
    /// Until then, only one group of several calls runs at a time.
    serial_until: Option<Instant>,
}

/// The events of one transaction.
pub(crate) struct Group<'a, S> {
    events: &'a [Envelope],
    /// One per event.
    chains: &'a [&'a Arc<Chain<S>>],
    /// The calls in order. Each lists the indexes of its events in `events`.
    calls: Vec<Vec<usize>>,
}

impl<'a, S> Group<'a, S> {
    pub(crate) fn new(events: &'a [Envelope], chains: &'a [&'a Arc<Chain<S>>]) -> Self {
        let calls = plan::calls(events, |index| chains[index].batch_handler);
        Self { events, chains, calls }
    }

    fn is_one_call(&self) -> bool {
        self.calls.len() == 1
    }

    /// Returns the indexes that these events have in the group.
    fn indexes_of(&self, events: &[Envelope]) -> Vec<usize> {
        (0..self.events.len()).filter(|&index| events.iter().any(|event| event.id == self.events[index].id)).collect()
    }
}

/// What a group's transaction has done.
pub(crate) struct Handled {
    /// The indexes of the events whose handlers have run. Time may have run out before the others.
    pub(crate) indexes: Vec<usize>,
    pub(crate) removal: Removal,
}

impl Handled {
    /// Records each event with an equal part of the group's duration. `chains` has one entry per event of the group.
    pub(crate) fn record_metrics<S>(&self, chains: &[&Arc<Chain<S>>], duration: Duration) {
        // A group that succeeds has made at least its first call, so `indexes` is not empty.
        let time_per_event = duration / u32::try_from(self.indexes.len()).unwrap_or(u32::MAX);
        for &index in &self.indexes {
            chains[index].metrics.record(&Ok(self.removal.receipt()), time_per_event);
        }
    }
}

/// The result of removing handled events from the local queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// The transaction can commit.
    Removed,
    /// All the events had already left the queue, so the transaction must roll back.
    AlreadyGone,
}

impl Removal {
    /// Returns what the relay is told of each event.
    pub(crate) const fn receipt(self) -> Receipt {
        match self {
            Self::Removed => Receipt::confirmed(),
            Self::AlreadyGone => Receipt::duplicate(),
        }
    }
}

/// Why a group must roll back.
pub(crate) struct GroupFailure {
    pub(crate) error: HandlerError,
    /// The indexes of the events that may have caused it.
    pub(crate) suspects: Vec<usize>,
}

impl GroupFailure {
    /// Counts and logs the rollback. `chains` has one entry per event.
    pub(crate) fn report<S>(&self, chains: &[&Arc<Chain<S>>]) {
        // `IgnoredFailure` means that a wrapper returned `Ok` although a call for several events had failed.
        let reason = if self.error.is::<IgnoredFailure>() {
            Fallback::Wrapper
        } else if is_contention(&self.error) {
            Fallback::Contention
        } else {
            Fallback::Error
        };

        // The suspects can have several event types, but the rollback counts once, under that of the last.
        let suspect = self.suspects.last().copied().unwrap_or_default();
        chains[suspect].sharing.report_fallback(reason, &describe(&self.error));
    }
}

/// Makes as many of `calls` as there is time for, and removes their events from the queue.
async fn call_and_remove<S: Send + Sync + 'static>(
    group: &Group<'_, S>,
    calls: &[Vec<usize>],
    cx: &mut Context<S>,
    queue: &LocalQueue,
) -> Result<Handled, GroupFailure> {
    let Group { events, chains, .. } = group;
    let started = Instant::now();
    let mut indexes: Vec<usize> = Vec::new();

    for call in calls {
        // The handlers read their events from here. So does the caller, if it cancels this function during the call.
        cx.events = call.iter().map(|index| events[*index].clone()).collect();

        // All events of a call have the same handler, so the chain of the first serves for them all.
        if let Err(error) = chains[call[0]].run_traced(cx).await {
            // After one failed statement, PostgreSQL rejects all others in the transaction. If that is this call's
            // error, an earlier handler has ignored an error of its own.
            let blames_earlier_calls = is_in_failed_transaction(&error) && !indexes.is_empty();
            let suspects = if blames_earlier_calls { indexes } else { call.clone() };
            return Err(GroupFailure { error, suspects });
        }

        indexes.extend(call);
        if started.elapsed() >= MAX_DURATION {
            break;
        }
    }

    let handled: Vec<&Envelope> = indexes.iter().map(|index| &events[*index]).collect();

    // Another replica or an operator may have removed events meanwhile. Their handlers' effects must not commit.
    match queue.complete_all(&mut cx.tx, &handled).await {
        Ok(0) => Ok(Handled { indexes, removal: Removal::AlreadyGone }),
        Ok(count) if count == handled.len() as u64 => Ok(Handled { indexes, removal: Removal::Removed }),
        Ok(_) => Err(GroupFailure { error: "an event is no longer queued".into(), suspects: indexes }),
        Err(error) => Err(GroupFailure { error: error.into(), suspects: indexes }),
    }
}
