//! The IDs of one aggregate's *spilled* events, which were dropped from memory, and the progress of their *reload*.
//!
//! Only a range of IDs is kept. Each reload reads it from its start, as far as there is space, and leaves the rest for
//! the next. A newly spilled event normally widens that range, but in two cases it is *set aside*:
//!
//! - A reload is in flight, and may miss the event.
//! - The route is unordered, and its reloads are making a pass over the range. The event then waits for a *second
//!   pass*, which starts when they have finished. Such a route spills its delayed events again after each reload. If
//!   those rejoined the range, every reload would start with them, and might never reach the later events that are due.

use tokio::time::Instant;

use super::range::{IdRange, union};
use crate::engine::deadline::earlier;

/// Which of one aggregate's IDs are to be reloaded, and when.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReloadPlan {
    /// The IDs that the next reload reads.
    range: IdRange,
    /// The events for the second pass. Ordered routes leave this empty.
    second_pass: SetAside,
    state: State,
}

impl ReloadPlan {
    pub(super) fn new(id: i64) -> Self {
        Self { range: IdRange::single(id), second_pass: SetAside::default(), state: State::Idle }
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

    /// Whether the next reload is not postponed, and will not be once a reload in flight has ended.
    pub(super) fn will_reload(&self) -> bool {
        self.postponed_until().is_none() && self.during_reload().postponed_until.is_none()
    }

    /// What was set aside since the reload in flight began. It is empty if there is no such reload.
    fn during_reload(&self) -> SetAside {
        match self.state {
            State::Reloading { meanwhile } => meanwhile,
            _ => SetAside::default(),
        }
    }

    /// Adds a spilled event.
    pub(super) fn add(&mut self, id: i64, is_ordered: bool) {
        let event = IdRange::single(id);

        match &mut self.state {
            State::Reloading { meanwhile } => meanwhile.add(event),
            // No pass is under way while the range is postponed, so even an unordered route widens it.
            State::Postponed(_) => self.range = self.range.union(event),
            State::Idle | State::Requested => {
                if is_ordered {
                    self.range = self.range.union(event);
                } else {
                    self.second_pass.add(event);
                }
            }
        }
    }

    /// Makes the range reach at least to `id`.
    pub(super) fn extend_to(&mut self, id: i64) {
        self.range.last = self.range.last.max(id);
    }

    /// Postpones the reload of the event that was added last, keeping the earlier of two deadlines. The deadline goes
    /// where [`add`](Self::add) has put that event.
    ///
    /// Returns whether that has changed [`postponed_until`](Self::postponed_until).
    pub(super) fn postpone(&mut self, until: Instant) -> bool {
        let old_deadline = self.postponed_until();

        match &mut self.state {
            State::Reloading { meanwhile } => meanwhile.postpone(until),
            State::Postponed(current) => *current = until.min(*current),
            State::Idle | State::Requested => {
                if self.second_pass.range.is_some() {
                    self.second_pass.postpone(until);
                } else {
                    self.state = State::Postponed(until);
                }
            }
        }

        self.postponed_until() != old_deadline
    }

    /// Ends the postponement of the events that are set aside.
    pub(super) fn make_set_aside_due(&mut self, is_ordered: bool, now: Instant) {
        if let State::Reloading { meanwhile } = &mut self.state {
            meanwhile.postponed_until = None;
        }

        // Without any deadline, another event could postpone the second pass again. A deadline of `now` rules that out,
        // because the earlier of two is kept.
        if !is_ordered {
            self.second_pass.postponed_until = Some(now);
        }
    }

    pub(super) fn mark_requested(&mut self) {
        self.state = State::Requested;
    }

    pub(super) fn mark_reloading(&mut self) {
        self.state = State::Reloading { meanwhile: SetAside::default() };
    }

    /// Returns what is left after a reload that scanned the IDs up to this one, or `None` if nothing is.
    pub(super) fn remaining_after(self, scanned_through_id: i64, is_ordered: bool) -> Option<Self> {
        let unread = self.range.after(scanned_through_id);
        let set_aside = self.second_pass.union(self.during_reload());

        // An unordered route finishes its pass before it starts on what was set aside.
        if !is_ordered && let Some(range) = unread {
            return Some(Self { range, second_pass: set_aside, state: State::Idle });
        }

        // Otherwise, all that is left becomes one range.
        let range = union(unread, set_aside.range)?;
        let state = match set_aside.postponed_until {
            Some(until) => State::Postponed(until),
            None => State::Idle,
        };
        Some(Self { range, second_pass: SetAside::default(), state })
    }
}

/// The progress of an aggregate's reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The spilled events are not needed until the aggregate's queued events have drained.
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
    postponed_until: Option<Instant>,
}

impl SetAside {
    fn contains(self, id: i64) -> bool {
        self.range.is_some_and(|range| range.contains(id))
    }

    fn add(&mut self, events: IdRange) {
        self.range = union(self.range, Some(events));
    }

    fn postpone(&mut self, until: Instant) {
        self.postponed_until = earlier(self.postponed_until, Some(until));
    }

    /// The events of both, with the earlier of their deadlines.
    fn union(self, other: Self) -> Self {
        Self {
            range: union(self.range, other.range),
            postponed_until: earlier(self.postponed_until, other.postponed_until),
        }
    }
}
