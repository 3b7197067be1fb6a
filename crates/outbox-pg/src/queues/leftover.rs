//! The queues that earlier configurations have left behind. The `handover` module keeps their events in order.
//!
//! If such a queue's destination is still configured, the relay keeps copying events into the queue until it is empty,
//! so that no event that is sent directly overtakes a queued one.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::copier::Copier;
use super::queue::{Contents, Queue};

/// A queue that is not in this relay's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leftover {
    /// The queue.
    pub queue: Queue,
    /// What it held at the last count.
    pub contents: Contents,
    /// The routes that wait until it has no events.
    pub held_routes: BTreeSet<String>,
    /// Whether it still receives copies of its destination's events. It may be empty at the same time.
    pub is_filled: bool,
}

impl Leftover {
    pub(super) fn new(queue: Queue, contents: Contents, state: LeftoverState) -> Self {
        let unused = Self { queue, contents, held_routes: BTreeSet::new(), is_filled: false };
        match state {
            LeftoverState::Unused => unused,
            LeftoverState::ReceivesCopies => Self { is_filled: true, ..unused },
            LeftoverState::Holding(held_routes) => Self { held_routes, ..unused },
        }
    }

    pub(super) const fn receives_copies(&self) -> bool {
        self.is_filled
    }

    /// Stores a new count. A queue that has become empty no longer holds any route.
    pub(super) fn record_count(&mut self, contents: Contents) {
        self.contents = contents;
        if contents.events == 0 {
            self.held_routes.clear();
        }
    }

    /// Whether this relay copies events into the queue, or has routes that wait for it.
    pub(super) fn affects_routes(&self) -> bool {
        self.receives_copies() || !self.held_routes.is_empty()
    }
}

/// What a [`Leftover`] means for this relay's routes.
pub(super) enum LeftoverState {
    /// No route can overtake an event in it.
    Unused,
    /// Its destination's events are still copied into it.
    ReceivesCopies,
    /// This relay cannot deliver its events, so the routes that could overtake them wait.
    Holding(BTreeSet<String>),
}

/// A handle to the leftover that a destination without a queue may turn out to have.
#[derive(Debug)]
pub(super) struct LeftoverHandle {
    /// The destination's route.
    pub(super) route: String,
    pub(super) copier: Copier,
    /// Whether the destination's events still go to the queue. The destination's publisher reads this for each batch.
    /// It follows the relay's latest decision on the [`Leftover`]: it is set when the relay finds events in the queue,
    /// and cleared only after the queue's deactivation has committed.
    receives_copies: AtomicBool,
}

impl LeftoverHandle {
    pub(super) fn new(route: String, copier: Copier) -> Self {
        Self { route, copier, receives_copies: AtomicBool::new(false) }
    }

    pub(super) fn receives_copies(&self) -> bool {
        self.receives_copies.load(SeqCst)
    }

    pub(super) fn set_receives_copies(&self, receives_copies: bool) {
        self.receives_copies.store(receives_copies, SeqCst);
        if !receives_copies {
            self.copier.forget_copies();
        }
    }
}
