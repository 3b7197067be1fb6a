//! The IDs of one aggregate's spilled events, and the progress of their reload.
//!
//! Only a range of IDs is kept. Each reload reads it from its start, as far as there is space, and leaves the rest for
//! the next. A newly spilled event normally widens that range, but in two cases it is set aside:
//!
//! - A reload is in flight, and may miss the event.
//! - The route is unordered. It reads the range to its end, and only then starts a second pass over the events that
//!   were spilled in the meantime.
//!
//! Suppose that an unordered route has spilled IDs 1 to 200. A reload brings 1 to 64, which still wait for a retry and
//! are spilled again. If they rejoined the range, every reload would bring them, and none would reach 65.

use tokio::time::Instant;

use super::range::{IdRange, union_of_optional};
use crate::engine::deadline::earlier;

/// Which of one aggregate's IDs are to be reloaded, and when.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReloadPlan {
    /// The IDs that the next reload reads.
    range: IdRange,
    /// The events for the second pass. Ordered routes leave this empty.
    second_pass: SetAside,
    state: State,
    /// Whether the route keeps each aggregate's events in order.
    is_ordered: bool,
}

impl ReloadPlan {
    /// Creates the plan for an aggregate's first spilled event.
    pub(super) fn new(id: i64, is_ordered: bool) -> Self {
        Self { range: IdRange::single(id), second_pass: SetAside::default(), state: State::Idle, is_ordered }
    }

    /// The IDs that the next reload reads.
    pub(super) fn range(&self) -> IdRange {
        self.range
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.range.contains(id) || self.during_reload().contains(id) || self.second_pass.contains(id)
    }

    /// Whether an event before `id` is spilled. Only for ordered routes, which have no second pass.
    pub(super) fn has_id_before(&self, id: i64) -> bool {
        self.range.first < id || self.during_reload().range.is_some_and(|range| range.first < id)
    }

    /// Whether an event was spilled after the reload in flight began.
    pub(super) fn has_spilled_during_reload(&self) -> bool {
        self.during_reload().range.is_some()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.state == State::Idle
    }

    pub(super) fn is_requested(&self) -> bool {
        self.state == State::Requested
    }

    /// The time for which the next reload waits, if it is in [`State::Postponed`].
    pub(super) fn postponed_until(&self) -> Option<Instant> {
        match self.state {
            State::Postponed(until) => Some(until),
            _ => None,
        }
    }

    /// Whether the next reload is postponed, or will be once the reload in flight has ended.
    pub(super) fn is_or_will_be_postponed(&self) -> bool {
        self.postponed_until().is_some() || self.during_reload().deadline.is_some()
    }

    /// What was set aside since the reload in flight began. It is empty if there is no such reload.
    fn during_reload(&self) -> SetAside {
        match self.state {
            State::Reloading { meanwhile } => meanwhile,
            _ => SetAside::default(),
        }
    }

    /// Adds a spilled event.
    pub(super) fn add(&mut self, id: i64) {
        let event = IdRange::single(id);

        match &mut self.state {
            State::Reloading { meanwhile } => meanwhile.add(event),
            State::Idle | State::Requested if !self.is_ordered => self.second_pass.add(event),
            // No pass is under way while the range is postponed, so then even an unordered route widens it.
            State::Idle | State::Requested | State::Postponed(_) => self.range = self.range.union(event),
        }
    }

    /// Makes the range reach at least to `id`. Only for an ordered route with no reload in flight, where nothing has to
    /// be set aside.
    pub(super) fn extend_to(&mut self, id: i64) {
        self.range.last = self.range.last.max(id);
    }

    /// Postpones the events that are set aside or, if there are none, the whole range. The earlier of two deadlines is
    /// kept. Returns whether that has changed [`postponed_until`](Self::postponed_until).
    pub(super) fn postpone(&mut self, until: Instant) -> bool {
        let old_deadline = self.postponed_until();
        let has_second_pass = self.second_pass.range.is_some();

        match &mut self.state {
            State::Reloading { meanwhile } => meanwhile.postpone(until),
            State::Idle | State::Requested if has_second_pass => self.second_pass.postpone(until),
            // This withdraws any request, whose reload would only bring back an event that has to wait.
            State::Idle | State::Requested => self.state = State::Postponed(until),
            State::Postponed(current) => *current = until.min(*current),
        }

        self.postponed_until() != old_deadline
    }

    /// Ends the postponement of the events that are set aside.
    pub(super) fn cancel_set_aside_delay(&mut self, now: Instant) {
        if let State::Reloading { meanwhile } = &mut self.state {
            meanwhile.deadline = None;
        }

        // The events of an unordered route are independent, so one that is spilled later must not postpone these again.
        // Unlike `None`, a deadline of `now` ensures that, because the earlier of two is kept.
        if !self.is_ordered {
            self.second_pass.deadline = Some(now);
        }
    }

    pub(super) fn mark_idle(&mut self) {
        self.state = State::Idle;
    }

    pub(super) fn mark_requested(&mut self) {
        self.state = State::Requested;
    }

    pub(super) fn mark_reloading(&mut self) {
        self.state = State::Reloading { meanwhile: SetAside::default() };
    }

    /// Returns what is left after a reload that scanned the IDs up to this one, or `None` if nothing is.
    pub(super) fn remaining_after(self, scanned_through_id: i64) -> Option<Self> {
        let unread = self.range.after(scanned_through_id);
        let set_aside = self.second_pass.merge(self.during_reload());

        // An unordered route finishes its pass before it starts on what was set aside.
        if !self.is_ordered
            && let Some(range) = unread
        {
            return Some(Self { range, second_pass: set_aside, state: State::Idle, ..self });
        }

        // Otherwise, all that is left becomes one range, and all of it waits for the deadline of what was set aside. A
        // deadline that has already passed causes no delay.
        let range = union_of_optional(unread, set_aside.range)?;
        let state = match set_aside.deadline {
            Some(until) => State::Postponed(until),
            None => State::Idle,
        };
        Some(Self { range, second_pass: SetAside::default(), state, ..self })
    }
}

/// The progress of an aggregate's reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The spilled events are not needed until the aggregate's buffered events have drained.
    Idle,
    /// A reload has been requested and has not started.
    Requested,
    /// The reload is postponed until this time, because the first event waits for a retry or a paused topic.
    Postponed(Instant),
    /// A reload is in flight. It may miss events that are spilled `meanwhile`, so those belong to a later reload, and
    /// so does any postponement.
    Reloading { meanwhile: SetAside },
}

/// Spilled events that a later reload reads, and the time until which that reload must wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SetAside {
    range: Option<IdRange>,
    deadline: Option<Instant>,
}

impl SetAside {
    fn contains(self, id: i64) -> bool {
        self.range.is_some_and(|range| range.contains(id))
    }

    fn add(&mut self, events: IdRange) {
        self.range = union_of_optional(self.range, Some(events));
    }

    fn postpone(&mut self, until: Instant) {
        self.deadline = earlier(self.deadline, Some(until));
    }

    /// The events of both, with the earlier of their deadlines.
    fn merge(self, other: Self) -> Self {
        Self { range: union_of_optional(self.range, other.range), deadline: earlier(self.deadline, other.deadline) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_contains_the_ids_that_are_set_aside() {
        let mut plan = ReloadPlan::new(1, false);
        plan.add(3);
        plan.mark_reloading();
        plan.add(5);

        assert_eq!((0..=6).filter(|id| plan.contains(*id)).collect::<Vec<_>>(), [1, 3, 5]);
    }
}
