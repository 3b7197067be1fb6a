//! Exhaustive model test of the [doorbell argument](crate::doorbell). No interleaving of producers and relays may leave
//! an event unread, whether the fallback poll is disabled or fires once at any point.
//!
//! The relays run the real [`State`] machine, while the lock, commit visibility and notification delivery are modelled.
//! Each relay has one route, and each event its own bucket. A relay may gain the first event's bucket at any point.
//! Deliberately broken variants show that the search detects each kind of defect.

use std::collections::HashSet;

use outbox_fixtures::tier::{is_full, workload};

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
    /// The events whose commit notifications are queued in the relay's session.
    hints: u8,
    /// The events whose buckets the route owns, and those that it has announced to the doorbell.
    owned: u8,
    announced: u8,
    /// The route must start a read, at the doorbell's request or because it has gained a bucket.
    must_read: bool,
    /// A release notification is queued in the relay's session.
    release_pending: bool,
    /// The route's unread events that were visible when the current read started.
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
    /// Bit masks of the visible events, of those already read, and of those whose buckets have no owner yet.
    visible: u8,
    read: u8,
    unowned: u8,
    lock_owner: Option<usize>,
    /// The number of fallback polls that may still fire. A poll may find an event by chance, but that must not cause a
    /// later event's wakeup to be lost.
    fallbacks: u8,
}

/// The size of a search.
#[derive(Debug, Clone, Copy)]
struct Setup {
    producers: usize,
    relays: usize,
    fallbacks: u8,
    /// The first event's bucket has no owner at the start.
    gains_bucket: bool,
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
    /// A route announces a gained bucket when its read ends, instead of before it starts.
    AnnouncesAfterReading,
    /// A route does not read when it gains a bucket.
    NoReadAfterGaining,
    /// The relay treats all queued commit notifications as one, as it could if they had no hints.
    MergesHints,
}

/// Maps an input for the given commit rate. The search tries both rates, because the estimate can change at any time.
fn for_rate(input: Input, is_low_rate: bool) -> Input {
    match input {
        Input::EventsFound | Input::CommitNotified if is_low_rate => Input::EventsAtLowRate,
        input => input,
    }
}

impl Relay {
    /// Applies an input. A relay that wakes asks its route to read.
    fn apply(&mut self, input: Input) {
        let next = self.state.next(input);
        self.must_read |= next.is_awake() && !self.state.is_awake();
        self.state = next;
    }

    fn receive_commit(&mut self, hint: u8, is_low_rate: bool, defect: Defect) {
        self.hints = if defect == Defect::MergesHints { 0 } else { self.hints & !hint };
        self.must_read |= self.announced & hint != 0;
        self.apply(for_rate(Input::CommitNotified, is_low_rate));
    }

    fn receive_release(&mut self, holder: Holder) {
        self.release_pending = false;
        if holder.wakes_on_release() {
            self.apply(Input::ReleaseNotified);
        }
    }
}

impl World {
    fn new(setup: Setup) -> Self {
        let unowned = u8::from(setup.gains_bucket);
        let relay = |index| {
            let events = (0..setup.producers).filter(|event| event % setup.relays == index);
            let owned = events.fold(0_u8, |bits, event| bits | 1 << event) & !unowned;
            Relay {
                state: State::Awake,
                hints: 0,
                owned,
                announced: owned,
                must_read: false,
                release_pending: false,
                snapshot: None,
                unlocked: false,
                paused: false,
            }
        };
        Self {
            producers: vec![Producer::Insert; setup.producers],
            relays: (0..setup.relays).map(relay).collect(),
            visible: 0,
            read: 0,
            unowned,
            lock_owner: None,
            fallbacks: setup.fallbacks,
        }
    }

    /// Whether any producer holds the lock in shared mode.
    fn has_shared_holders(&self, defect: Defect) -> bool {
        let shares = |producer: &Producer| {
            matches!(producer, Producer::Commit { notifies: false } | Producer::End { notifies: false })
        };
        defect != Defect::SharedLockReleasedEarly && self.producers.iter().any(shares)
    }

    fn notify_commit(&mut self, event: usize) {
        for relay in &mut self.relays {
            relay.hints |= 1 << event;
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
            next.extend(self.route_steps(index, defect));
            next.extend(self.sleep_steps(index, defect));
            next.extend(self.lock_step(index, defect));
        }
        // A relay discards its notifications before it next sleeps. Doing so at once leaves fewer worlds to search.
        for relay in next.iter_mut().flat_map(|world| &mut world.relays) {
            if !matches!(relay.state, State::Verifying(_) | State::Asleep(_)) {
                relay.hints = 0;
                relay.release_pending = false;
            }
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
                    self.notify_commit(index);
                }
                Producer::Done
            }
            Producer::Done => return false,
        };
        true
    }

    fn after(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut world = self.clone();
        change(&mut world);
        world
    }

    /// The steps of a relay's route: it gains a bucket, starts a read, ends one or reports that it is idle.
    fn route_steps(&self, index: usize, defect: Defect) -> Vec<Self> {
        let relay = self.relays[index];
        if let Some(snapshot) = relay.snapshot {
            // After a notification, a read counts as idle even if it found events (step 7).
            let cases = [(false, false), (true, false), (true, true)];
            let end =
                |(is_low_rate, is_notified)| self.after(|w| w.end_read(index, snapshot, is_low_rate, is_notified));
            return cases.map(end).to_vec();
        }
        let mut next = Vec::new();
        if self.unowned != 0 {
            next.push(self.after(|world| {
                let relay = &mut world.relays[index];
                relay.owned |= std::mem::take(&mut world.unowned);
                relay.must_read |= defect != Defect::NoReadAfterGaining;
            }));
        }
        if relay.must_read || relay.state == State::Awake && !relay.paused {
            next.push(self.after(|world| {
                let relay = &mut world.relays[index];
                if defect != Defect::AnnouncesAfterReading {
                    relay.announced = relay.owned;
                }
                relay.must_read = false;
                relay.snapshot = Some(world.visible & relay.owned & !world.read);
            }));
        } else if let State::Verifying(_) = relay.state {
            next.push(self.after(|world| world.relays[index].apply(Input::Idle)));
        }
        next
    }

    fn end_read(&mut self, index: usize, snapshot: u8, is_low_rate: bool, is_notified: bool) {
        let has_found = snapshot != 0 && !is_notified;
        self.read |= snapshot;
        let relay = &mut self.relays[index];
        relay.snapshot = None;
        relay.announced = relay.owned;
        if has_found {
            relay.must_read = true;
            relay.apply(for_rate(Input::EventsFound, is_low_rate));
        } else if !relay.must_read {
            relay.apply(Input::Idle);
        }
        self.unpause_relays();
    }

    /// The steps of a relay that relies on the lock: it receives a notification, or its fallback poll fires.
    fn sleep_steps(&self, index: usize, defect: Defect) -> Vec<Self> {
        let relay = self.relays[index];
        let (State::Verifying(holder) | State::Asleep(holder)) = relay.state else { return Vec::new() };
        let mut next = Vec::new();
        if self.fallbacks > 0 {
            // Under another relay's lock, the fallback poll may retry the lock instead of reading.
            let unconfirmed = (holder == Holder::OtherRelay).then_some(Input::HolderUnconfirmed);
            for input in [Some(Input::FallbackPollDue), unconfirmed].into_iter().flatten() {
                next.push(self.after(|world| {
                    world.fallbacks -= 1;
                    world.relays[index].must_read |= input == Input::FallbackPollDue;
                    world.relays[index].apply(input);
                }));
            }
        }
        if defect == Defect::DiscardsAfterLocking && relay.state == State::Asleep(Holder::ThisRelay) {
            return vec![self.after(|world| world.relays[index].hints = 0)];
        }
        for hint in (0..self.producers.len()).map(|event| 1 << event).filter(|hint| relay.hints & hint != 0) {
            for is_low_rate in [false, true] {
                next.push(self.after(|world| world.relays[index].receive_commit(hint, is_low_rate, defect)));
            }
        }
        if relay.release_pending {
            next.push(self.after(|world| world.relays[index].receive_release(holder)));
        }
        next
    }

    /// The next step of a relay that tries or releases the lock.
    fn lock_step(&self, index: usize, defect: Defect) -> Option<Self> {
        match self.relays[index].state {
            State::Locking => Some(self.after(|world| world.try_lock(index, defect))),
            State::Unlocking => Some(self.after(|world| world.unlock(index, defect))),
            _ => None,
        }
    }

    fn try_lock(&mut self, index: usize, defect: Defect) {
        let result = match self.lock_owner {
            Some(_) => LockResult::HeldByRelay,
            None if self.has_shared_holders(defect) => LockResult::HeldByProducers,
            None => LockResult::Acquired,
        };
        if result == LockResult::Acquired {
            self.lock_owner = Some(index);
        }
        let relay = &mut self.relays[index];
        relay.paused = result == LockResult::HeldByProducers;
        relay.state = relay.state.next(Input::LockAttempted(result));
        relay.must_read |= match relay.state {
            State::Verifying(Holder::ThisRelay) => defect != Defect::NoVerifying,
            State::Verifying(Holder::OtherRelay) => defect != Defect::NoVerifyingUnderOtherHolder,
            _ => false,
        };
    }

    /// Takes one of the two steps of `State::Unlocking`.
    fn unlock(&mut self, index: usize, defect: Defect) {
        let is_second = self.relays[index].unlocked;
        if is_second == (defect == Defect::NotifiesBeforeUnlock) {
            self.lock_owner = None;
        } else if defect != Defect::NoReleaseNotification {
            self.notify_release();
        }
        let relay = &mut self.relays[index];
        relay.unlocked = !is_second;
        if is_second {
            relay.apply(Input::Unlocked);
        }
        self.unpause_relays();
    }

    /// Whether a visible event is unread. In a final state, this is a lost wakeup.
    fn has_unread_event(&self) -> bool {
        self.visible & !self.read != 0
    }
}

/// Explores every interleaving. Returns the number of model states visited, or a final state with a lost wakeup.
fn search(setup: Setup, defect: Defect) -> Result<usize, Box<World>> {
    let start = World::new(setup);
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
    // Two producers and two relays expose every `Defect`; see `interleaving_search_detects_each_injected_defect`.
    let usual = [(1, 1), (2, 1), (1, 2), (3, 1), (2, 2)];
    let sizes = workload([(1, 1), (2, 1), (1, 2)].as_slice(), usual.as_slice(), usual.as_slice());
    let larger: &[(usize, usize)] = if is_full() { &[(3, 2), (2, 3)] } else { &[] };
    for &(producers, relays) in sizes.iter().chain(larger) {
        let is_largest = if is_full() { larger.contains(&(producers, relays)) } else { (producers, relays) == (2, 2) };
        let variants = if is_largest { 1 } else { 3 };
        for (fallbacks, gains_bucket) in [(0, false), (1, false), (0, true)].into_iter().take(variants) {
            let setup = Setup { producers, relays, fallbacks, gains_bucket };
            let worlds = search(setup, Defect::None).unwrap_or_else(|world| panic!("{setup:?}: {world:?}"));
            assert!(worlds > 10, "{setup:?}: only {worlds} worlds");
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
        (Defect::AnnouncesAfterReading, 1),
        (Defect::NoReadAfterGaining, 1),
        (Defect::MergesHints, 2),
    ];
    for (defect, relays) in broken {
        let gains_bucket = matches!(defect, Defect::AnnouncesAfterReading | Defect::NoReadAfterGaining);
        let setup = Setup { producers: 2, relays, fallbacks: 0, gains_bucket };
        assert!(search(setup, defect).is_err(), "{defect:?} with {relays} relays was not detected");
    }
}
