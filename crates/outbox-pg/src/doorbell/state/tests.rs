//! Every interleaving of producers and relays around the doorbell, with the fallback off, or going off once at any moment:
//! nobody sleeps over an event.
//!
//! The relays here are [`Bell`] itself; what PostgreSQL does is modelled: the key's lock, commits that become visible,
//! notifications that are delivered to those who listen. Broken variants show that the search sees what it looks for.

use std::collections::HashSet;

use super::{Holder, Input, LockResult, State};

/// What a producer does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Producer {
    /// Inserts, and with it tries the key in shared mode.
    Insert,
    /// Commits: its event becomes visible; `ring` when it saw the key held.
    Commit {
        notifies: bool,
    },
    /// Gives its share of the key back, if it had one, and notifies, if it must: both are after visibility.
    End {
        notifies: bool,
    },
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Relay {
    state: State,
    /// A commit's notification waits in its session.
    commit_pending: bool,
    /// One that tells of a key given back does.
    release_pending: bool,
    /// The read that is under way began with these visible.
    snapshot: Option<u8>,
    /// Of giving back: the unlock is done and the notification is not yet.
    unlocked: bool,
    /// It could not have the key and waits for something to change, as the pause of the real one does.
    paused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    producers: Vec<Producer>,
    relays: Vec<Relay>,
    /// A bit for each visible event, and for each that was read. Relays own buckets, so each event has one reader.
    visible: u8,
    read: u8,
    lock_owner: Option<usize>,
    /// So often the fallback may still go off in a relay that sleeps. What it finds is luck: the next event must ring.
    fallbacks: u8,
}

/// A defect that the search must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    None,
    /// Sleeps on the key without another read.
    NoVerifying,
    /// Sleeps under another's key without another read.
    NoVerifyingUnderOtherHolder,
    /// Notifies those it covers before it gives the key back.
    NotifiesBeforeUnlock,
    /// Gives the key back without a word.
    NoReleaseNotification,
    /// Producers give the key back before their event is visible.
    SharedLockReleasedEarly,
    /// Forgets notifications after it has got the key.
    DiscardsAfterLocking,
}

/// What a relay makes of it, which may take commits for rare at any time.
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

    /// Producers that hold the key in shared mode.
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

    /// A relay has given the key back, and says so.
    fn notify_release(&mut self) {
        for relay in &mut self.relays {
            relay.release_pending = true;
        }
    }

    /// Something that a paused relay waits for may have changed.
    fn unpause_relays(&mut self) {
        for relay in &mut self.relays {
            relay.paused = false;
        }
    }

    /// Every world that one step of one party leads to.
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
        // A read: its snapshot first, then what it finds among the events of its own buckets.
        if let Some(snapshot) = relay.snapshot {
            for is_low_rate in [false, true] {
                step(&|world| {
                    let found = snapshot & !world.read & own;
                    world.read |= found;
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
            // Whoever is covered may have doubts about it instead.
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

    /// Everything that can happen has happened, and an event lies there unread.
    fn has_unread_event(&self) -> bool {
        self.visible & !self.read != 0
    }
}

/// The number of worlds that were seen, or the one in which everybody sleeps over an event.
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
fn nobody_sleeps_over_an_event_in_any_interleaving() {
    let is_full = std::env::var_os("OUTBOX_TEST_FULL").is_some();
    // Two producers and two relays expose every `Defect`; see `the_search_finds_what_is_broken`.
    let larger: &[(usize, usize)] = if is_full { &[(3, 2), (2, 3)] } else { &[] };
    for &(producers, relays) in [(1, 1), (2, 1), (3, 1), (2, 2)].iter().chain(larger) {
        for fallbacks in 0..=1 {
            let worlds = search(producers, relays, fallbacks, Defect::None).unwrap_or_else(|world| panic!("{world:?}"));
            assert!(worlds > 10, "{producers} producers and {relays} relays: only {worlds} worlds");
        }
    }
}

#[test]
fn the_search_finds_what_is_broken() {
    let broken = [
        (Defect::NoVerifying, 1),
        (Defect::NoReleaseNotification, 2),
        (Defect::NotifiesBeforeUnlock, 2),
        (Defect::NoVerifyingUnderOtherHolder, 2),
        (Defect::SharedLockReleasedEarly, 1),
        (Defect::DiscardsAfterLocking, 1),
    ];
    for (defect, relays) in broken {
        assert!(search(2, relays, 0, defect).is_err(), "{defect:?} with {relays} relays was not seen");
    }
}
