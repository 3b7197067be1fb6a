//! Runs a group in a transaction that the caller begins and commits.
//!
//! A group of several calls holds many locks, and could deadlock with another. A handler must not see an error that it
//! would not see alone, so such a group is ended from outside as soon as it waits for a lock. For a while after that,
//! groups are serial, under an advisory lock. A group of one call is an ordinary transaction, and needs neither
//! measure.

use std::time::Duration;

use outbox_core::Envelope;
use outbox_pg::unstable::{LocalQueue, LockMonitor};
use tokio::time::Instant;

use super::{Call, Group, GroupFailure, Handled, Removal};
use crate::context::Context;
use crate::failure::is_in_failed_transaction;

/// No call starts later than this in a group, because all its events and locks wait for the commit.
const MAX_DURATION: Duration = Duration::from_millis(100);

/// Makes a group's calls, and removes their events from the local queue.
pub(super) struct GroupRunner<'a, S> {
    group: &'a Group<'a, S>,
    cx: &'a mut Context<S>,
    queue: &'a LocalQueue,
    /// The call that was started last.
    current_call: Option<&'a Call>,
}

impl<'a, S: Send + Sync + 'static> GroupRunner<'a, S> {
    pub(super) const fn new(group: &'a Group<'a, S>, cx: &'a mut Context<S>, queue: &'a LocalQueue) -> Self {
        Self { group, cx, queue, current_call: None }
    }

    /// Runs the group. Fails if a call does, or if several calls share the transaction and it waits for a lock.
    pub(super) async fn run(mut self, is_serial: bool, locks: &LockMonitor) -> Result<Handled, GroupFailure> {
        let all_calls = self.group.calls.as_slice();
        if self.group.is_one_call() {
            return self.call_and_remove(all_calls).await;
        }

        // Register the open transaction as a group. The lock monitor needs the resulting ID to watch it.
        let registration = self.queue.begin_group(self.cx.tx(), is_serial).await;
        let transaction_id = match registration {
            Ok(Some(transaction_id)) => transaction_id,
            // Groups are serial and another one is running, so this one makes only its first call.
            Ok(None) => return self.call_and_remove(&all_calls[..1]).await,
            // No handler is at fault. An event that is handled alone needs no registration, so it can still succeed.
            Err(error) => return Err(GroupFailure::retry_first_alone(error.into())),
        };

        tokio::select! {
            // The monitor is polled first, so that no handler goes on once it has seen a wait.
            biased;
            lock_wait = locks.until_blocked(&transaction_id) => {
                locks.terminate(&transaction_id).await;

                Err(match self.current_call {
                    Some(waiting) => GroupFailure { error: lock_wait.into(), suspect_indexes: waiting.clone() },
                    None => GroupFailure::retry_first_alone(lock_wait.into()),
                })
            }
            result = self.call_and_remove(all_calls) => result,
        }
    }

    /// Makes as many of `calls` as there is time for, and removes their events from the local queue.
    async fn call_and_remove(&mut self, calls: &'a [Call]) -> Result<Handled, GroupFailure> {
        let started = Instant::now();
        let mut handled_indexes: Vec<usize> = Vec::new();

        for call in calls {
            self.current_call = Some(call);
            self.cx.events = call.iter().map(|&index| self.group.events[index].clone()).collect();

            // All events of a call have the same handler, so the chain of the first serves for them all.
            if let Err(error) = self.group.chains[call[0]].run_traced(self.cx).await {
                // After one failed statement, PostgreSQL rejects all others in the transaction. If that is this call's
                // error, an earlier handler has ignored an error of its own.
                let blames_earlier_calls = is_in_failed_transaction(&error) && !handled_indexes.is_empty();
                let suspect_indexes = if blames_earlier_calls { handled_indexes } else { call.clone() };
                return Err(GroupFailure { error, suspect_indexes });
            }

            handled_indexes.extend(call);
            if started.elapsed() >= MAX_DURATION {
                break;
            }
        }

        self.remove(handled_indexes).await
    }

    /// Removes the handled events at `indexes` from the local queue.
    async fn remove(&mut self, indexes: Vec<usize>) -> Result<Handled, GroupFailure> {
        let events: Vec<&Envelope> = indexes.iter().map(|&index| &self.group.events[index]).collect();

        // Another replica or an operator may have removed events meanwhile. Their handlers' effects must not commit.
        match self.queue.complete_all(self.cx.tx(), &events).await {
            Ok(0) => Ok(Handled { indexes, removal: Removal::AlreadyGone }),
            Ok(count) if count == events.len() as u64 => Ok(Handled { indexes, removal: Removal::Removed }),
            Ok(_) => Err(GroupFailure { error: "an event is no longer queued".into(), suspect_indexes: indexes }),
            Err(error) => Err(GroupFailure { error: error.into(), suspect_indexes: indexes }),
        }
    }
}
