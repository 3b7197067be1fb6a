//! Exhaustive model test of the [doorbell argument](crate::doorbell). No interleaving of producers and relays may leave
//! an event unread, whether the fallback poll is disabled or fires once at any point.
//!
//! The relays run the real [`State`] machine, while the lock, commit visibility and notification delivery are modelled.
//! Deliberately broken variants show that the search detects each kind of defect.

use std::collections::HashSet;

use super::{Holder, Input, LockResult, State};

/// The next step of a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Producer {
    /// Inserts an event, which tries the doorbell lock in shared mode.
    Insert,
    /// Makes the event visible. `notifies` is set if a relay held the lock during the insert.
    Commit {
        notifies: bool,
    },
    /// Releases the shared lock or sends the notification. Both happen after the event is visible.
    End {
        notifies: bool,
    },
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Relay {
    state: State,
    /// A commit notification is queued in the relay's session.
    commit_pending: bool,
    /// A release notification is queued in the relay's session.
    release_pending: bool,
    /// The events that were visible when the current read started.
    snapshot: Option<u8>,
    /// The first of the two steps of `State::Unlocking` is done.
    unlocked: bool,
    /// Producers held the lock, so the relay waits for a change. This models the backoff between lock attempts.
    paused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    producers: Vec<Producer>,
    relays: Vec<Relay>,
    /// Bit masks of the visible events and of those already read. Each event belongs to exactly one relay.
    visible: u8,
    read: u8,
    lock_owner: Option<usize>,
    /// The number of fallback polls that may still fire. A poll may find an event by chance, but that must not cause a
    /// later event's wakeup to be lost.
    fallbacks: u8,
}

/// A defect that the search must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    None,
    /// The relay sleeps after acquiring the lock, without reading once more.
    NoVerifying,
    /// The relay sleeps under another relay's lock, without reading once more.
    NoVerifyingUnderOtherHolder,
    /// The holder notifies the other relays before it releases the lock.
    NotifiesBeforeUnlock,
    /// The holder releases the lock without notifying.
    NoReleaseNotification,
    /// Producers release the shared lock before their event is visible.
    SharedLockReleasedEarly,
    /// The holder discards notifications after acquiring the lock.
    DiscardsAfterLocking,
}

/// Maps an input for the given commit rate. The search tries both rates, because the estimate can change at any time.
fn for_rate(input: Input, is_low_rate: bool) -> Input {
    if is_low_rate { input.at_low_rate() } else { input }
}

impl World {
    fn new(producers: usize, relays: usize, fallbacks: u8) -> Self {
        let relay = Relay {
            state: State::Awake,
            commit_pending: false,
            release_pending: false,
            snapshot: None,
            unlocked: false,
            paused: false,
        };
        Self {
            producers: vec![Producer::Insert; producers],
            relays: vec![relay; relays],
            visible: 0,
            read: 0,
            lock_owner: None,
            fallbacks,
        }
    }

    /// Whether any producer holds the lock in shared mode.
    fn has_shared_holders(&self, defect: Defect) -> bool {
        let shares = |producer: &Producer| {
            matches!(producer, Producer::Commit { notifies: false } | Producer::End { notifies: false })
        };
        defect != Defect::SharedLockReleasedEarly && self.producers.iter().any(shares)
    }

    fn notify_commit(&mut self) {
        for relay in &mut self.relays {
            relay.commit_pending = true;
        }
    }

    /// Delivers a release notification to every relay.
    fn notify_release(&mut self) {
        for relay in &mut self.relays {
            relay.release_pending = true;
        }
    }

    /// Lets paused relays retry, because the state of the lock or the table may have changed.
    fn unpause_relays(&mut self) {
        for relay in &mut self.relays {
            relay.paused = false;
        }
    }

    /// Returns every world that is reachable by one step of one producer or relay.
    fn steps(&self, defect: Defect) -> Vec<Self> {
        let mut next = Vec::new();
        for index in 0..self.producers.len() {
            let mut world = self.clone();
            if world.producer(index) {
                world.unpause_relays();
                next.push(world);
            }
        }
        for index in 0..self.relays.len() {
            next.extend(self.relay(index, defect));
        }
        next
    }

    fn producer(&mut self, index: usize) -> bool {
        self.producers[index] = match self.producers[index] {
            Producer::Insert => Producer::Commit { notifies: self.lock_owner.is_some() },
            Producer::Commit { notifies } => {
                self.visible |= 1 << index;
                Producer::End { notifies }
            }
            Producer::End { notifies } => {
                if notifies {
                    self.notify_commit();
                }
                Producer::Done
            }
            Producer::Done => return false,
        };
        true
    }

    fn relay(&self, index: usize, defect: Defect) -> Vec<Self> {
        let mut next = Vec::new();
        let mut step = |change: &dyn Fn(&mut Self)| {
            let mut world = self.clone();
            change(&mut world);
            next.push(world);
        };
        let relay = self.relays[index];
        let own = (0..self.producers.len()).filter(|event| event % self.relays.len() == index);
        let own = own.fold(0_u8, |bits, event| bits | 1 << event);
        // A read takes two steps. This is the second, which returns the relay's own events from the snapshot.
        if let Some(snapshot) = relay.snapshot {
            // After a notification, a read counts as idle even if it found events (step 6).
            for (is_low_rate, is_notified) in [(false, false), (true, false), (true, true)] {
                step(&|world| {
                    let found = snapshot & !world.read & own;
                    world.read |= found;
                    let found = if is_notified { 0 } else { found };
                    let relay = &mut world.relays[index];
                    relay.snapshot = None;
                    relay.state = relay
                        .state
                        .next(for_rate(if found == 0 { Input::Idle } else { Input::EventsFound }, is_low_rate));
                    world.unpause_relays();
                });
            }
            return next;
        }
        if let State::Verifying(holder) | State::Asleep(holder) = relay.state
            && self.fallbacks > 0
        {
            // Under another relay's lock, the fallback poll may retry the lock instead of reading.
            let unconfirmed = (holder == Holder::OtherRelay).then_some(Input::HolderUnconfirmed);
            for input in [Some(Input::Recheck), unconfirmed].into_iter().flatten() {
                step(&|world| {
                    world.fallbacks -= 1;
                    let relay = &mut world.relays[index];
                    relay.state = relay.state.next(input);
                });
            }
        }
        match relay.state {
            State::Awake if relay.paused => {}
            State::Awake | State::Verifying(_) => {
                if relay.commit_pending && relay.state != State::Awake {
                    for is_low_rate in [false, true] {
                        step(&|world| world.receive_commit(index, for_rate(Input::CommitNotified, is_low_rate)));
                    }
                }
                if relay.release_pending && relay.state != State::Awake {
                    step(&|world| world.receive_release(index));
                }
                step(&|world| world.relays[index].snapshot = Some(world.visible));
            }
            State::Locking => step(&|world| {
                let result = match world.lock_owner {
                    Some(_) => LockResult::HeldByRelay,
                    None if world.has_shared_holders(defect) => LockResult::HeldByProducers,
                    None => LockResult::Acquired,
                };
                if result == LockResult::Acquired {
                    world.lock_owner = Some(index);
                }
                let relay = &mut world.relays[index];
                (relay.commit_pending, relay.release_pending) = (false, false);
                relay.state = relay.state.next(Input::LockAttempted(result));
                let skips = match relay.state {
                    State::Verifying(Holder::ThisRelay) => defect == Defect::NoVerifying,
                    State::Verifying(Holder::OtherRelay) => defect == Defect::NoVerifyingUnderOtherHolder,
                    _ => false,
                };
                if skips {
                    relay.state = relay.state.next(Input::Idle);
                }
                if result == LockResult::HeldByProducers {
                    relay.paused = true;
                }
            }),
            State::Asleep(_) => {
                if relay.commit_pending
                    && defect == Defect::DiscardsAfterLocking
                    && relay.state == State::Asleep(Holder::ThisRelay)
                {
                    step(&|world| world.relays[index].commit_pending = false);
                } else if relay.commit_pending {
                    for is_low_rate in [false, true] {
                        step(&|world| world.receive_commit(index, for_rate(Input::CommitNotified, is_low_rate)));
                    }
                }
                if relay.release_pending {
                    step(&|world| world.receive_release(index));
                }
            }
            State::Unlocking => {
                let notifies_now = relay.unlocked != (defect == Defect::NotifiesBeforeUnlock);
                let both_done = relay.unlocked;
                step(&|world| {
                    if notifies_now && defect != Defect::NoReleaseNotification {
                        world.notify_release();
                    }
                    if !notifies_now {
                        world.lock_owner = None;
                    }
                    let relay = &mut world.relays[index];
                    relay.unlocked = !both_done;
                    if both_done {
                        relay.state = relay.state.next(Input::Unlocked);
                    }
                    world.unpause_relays();
                });
            }
        }
        next
    }

    fn receive_commit(&mut self, index: usize, input: Input) {
        let relay = &mut self.relays[index];
        relay.commit_pending = false;
        relay.state = relay.state.next(input);
    }

    fn receive_release(&mut self, index: usize) {
        let relay = &mut self.relays[index];
        relay.release_pending = false;
        if let State::Verifying(holder) | State::Asleep(holder) = relay.state
            && holder.wakes_on_release()
        {
            relay.state = relay.state.next(Input::ReleaseNotified);
        }
    }

    /// Whether a visible event is unread. In a final state, this is a lost wakeup.
    fn has_unread_event(&self) -> bool {
        self.visible & !self.read != 0
    }
}

/// Explores every interleaving. Returns the number of model states visited, or a final state with a lost wakeup.
fn search(producers: usize, relays: usize, fallbacks: u8, defect: Defect) -> Result<usize, Box<World>> {
    let start = World::new(producers, relays, fallbacks);
    let (mut visited, mut open) = (HashSet::from([start.clone()]), vec![start]);
    while let Some(world) = open.pop() {
        let steps: Vec<World> = world.steps(defect).into_iter().filter(|next| *next != world).collect();
        if steps.is_empty() && world.has_unread_event() {
            return Err(Box::new(world));
        }
        for next in steps {
            if visited.insert(next.clone()) {
                open.push(next);
            }
        }
    }
    Ok(visited.len())
}

#[test]
fn no_interleaving_loses_a_wakeup() {
    let is_full = std::env::var_os("OUTBOX_TEST_FULL").is_some();
    // Two producers and two relays expose every `Defect`; see `interleaving_search_detects_each_injected_defect`.
    let larger: &[(usize, usize)] = if is_full { &[(3, 2), (2, 3)] } else { &[] };
    for &(producers, relays) in [(1, 1), (2, 1), (3, 1), (2, 2)].iter().chain(larger) {
        for fallbacks in 0..=1 {
            let worlds = search(producers, relays, fallbacks, Defect::None).unwrap_or_else(|world| panic!("{world:?}"));
            assert!(worlds > 10, "{producers} producers and {relays} relays: only {worlds} worlds");
        }
    }
}

#[test]
fn interleaving_search_detects_each_injected_defect() {
    let broken = [
        (Defect::NoVerifying, 1),
        (Defect::NoReleaseNotification, 2),
        (Defect::NotifiesBeforeUnlock, 2),
        (Defect::NoVerifyingUnderOtherHolder, 2),
        (Defect::SharedLockReleasedEarly, 1),
        (Defect::DiscardsAfterLocking, 1),
    ];
    for (defect, relays) in broken {
        assert!(search(2, relays, 0, defect).is_err(), "{defect:?} with {relays} relays was not detected");
    }
}
