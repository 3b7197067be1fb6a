//! Tells events that the relay will get to by itself from those that wait for something outside it.

use super::eviction::Evictor;
use super::keys::Keys;
use super::memory::Memory;
use super::state::State;
use crate::engine::event::Event;

/// Whether any event is left, apart from those that wait for a stored retry, a paused topic or an operator.
pub(super) fn has_work(keys: &Keys, memory: &Memory, evictor: &Evictor) -> bool {
    if keys.active().events > 0 || memory.spilled.has_requests() {
        return true;
    }

    // Some stuck keys count too.
    let has_connection_suspect = keys.list_len(&State::ConnectionSuspect) > 0;
    let waits_for_slow_topic = keys.lists().slow_topics().chain(evictor.slow_topics()).next().is_some();
    has_connection_suspect || waits_for_slow_topic || keys.heads().any(is_unfinished)
}

/// Whether a waiting head counts as work, whatever the state of its key.
fn is_unfinished(head: &Event) -> bool {
    // An event with a recorded crash must still be sent alone, to see whether it crashes the relay again. Its key may
    // not be in `State::CrashSuspect` yet, because it can first have to wait for a delay or a paused topic.
    let awaits_crash_test = head.crashes > 0 && !head.is_blocked;

    // If the head's delay was not stored, the store shows it as due.
    awaits_crash_test || (head.not_before.is_some() && !head.is_waiting())
}
