//! Generates a deterministic schedule of faults from a seed.

use std::collections::HashSet;
use std::fmt;
use std::mem::discriminant;
use std::ops::RangeInclusive;
use std::time::Duration;

use fastrand::Rng;

/// The pause between faults. It is long enough for delivery to resume, and short enough to fit many faults in a run.
const PAUSE_MS: RangeInclusive<u64> = 300..=2_500;
/// The duration of a timed fault. The upper part of the range exceeds the relays' lease.
const LENGTH_MS: RangeInclusive<u64> = 100..=5_000;

/// A fault to inject. A `usize` field is the index of the affected relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A relay is killed and started again.
    Kill(usize),
    /// A relay is shut down gracefully and replaced.
    Deploy(usize),
    /// A relay is suspended with `SIGSTOP` and later resumed.
    Freeze(usize, Duration),
    /// The broker is killed and started again.
    KillBroker(Duration),
    /// The database shuts down in immediate mode and runs crash recovery.
    CrashDatabase,
    /// A relay's connections are closed.
    Cut(usize, Side),
    /// All traffic is dropped without closing the connections.
    Silence(usize, Side, Duration),
    /// Requests arrive, but responses are dropped.
    LoseReplies(usize, Side, Duration),
    /// The proxy adds latency to all traffic.
    Slow(usize, Side, Duration),
    /// A transaction allocates its row IDs and stays open before committing.
    LateCommit(Duration),
    /// A transaction allocates its row IDs and stays open before rolling back.
    LateRollback(Duration),
    /// A late commit while all other writers are stopped, because their activity could mask a missed event.
    Quiet(Duration),
}

/// Selects a relay's database or broker connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Database,
    Broker,
}

impl Fault {
    /// The number of variants.
    const KINDS: u8 = 12;

    fn random(kind: u8, rng: &mut Rng, relays: usize) -> Self {
        let relay = rng.usize(..relays);
        let side = if rng.bool() { Side::Database } else { Side::Broker };
        let length = Duration::from_millis(rng.u64(LENGTH_MS));
        match kind {
            0 => Self::Kill(relay),
            1 => Self::Deploy(relay),
            2 => Self::Freeze(relay, length * 2),
            3 => Self::KillBroker(length / 4),
            4 => Self::CrashDatabase,
            5 => Self::Cut(relay, side),
            6 => Self::Silence(relay, side, length),
            7 => Self::LoseReplies(relay, side, length / 2),
            8 => Self::Slow(relay, side, length),
            9 => Self::LateCommit(length),
            10 => Self::LateRollback(length),
            _ => Self::Quiet(length),
        }
    }

    /// Returns the most duplicates that this fault may cause, in multiples of the in-flight window: one window for each
    /// relay that it can leave with unacknowledged events.
    pub(crate) const fn duplicate_windows(self, relays: usize) -> usize {
        match self {
            Self::Kill(_) | Self::Freeze(..) | Self::Cut(..) | Self::Silence(..) | Self::LoseReplies(..) => 1,
            // A shutdown that exceeds its grace period leaves events unacknowledged.
            Self::Deploy(_) | Self::Slow(..) => 1,
            Self::KillBroker(_) | Self::CrashDatabase => relays,
            Self::LateCommit(_) | Self::LateRollback(_) | Self::Quiet(_) => 0,
        }
    }
}

/// A sequence of faults, each preceded by a pause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Schedule(Vec<(Duration, Fault)>);

impl Schedule {
    /// Generates faults for about `length`. Every kind occurs once, in random order, before any kind repeats.
    pub(crate) fn new(seed: u64, length: Duration, relays: usize) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (mut faults, mut total, mut deck) = (Vec::new(), Duration::ZERO, Vec::new());
        while total < length {
            if deck.is_empty() {
                deck.extend(0..Fault::KINDS);
                rng.shuffle(&mut deck);
            }
            let pause = Duration::from_millis(rng.u64(PAUSE_MS));
            let fault = Fault::random(deck.pop().unwrap_or_default(), &mut rng, relays);
            total += pause
                + match fault {
                    Fault::Freeze(_, length)
                    | Fault::Silence(_, _, length)
                    | Fault::LoseReplies(_, _, length)
                    | Fault::Slow(_, _, length)
                    | Fault::KillBroker(length)
                    | Fault::LateCommit(length)
                    | Fault::LateRollback(length)
                    | Fault::Quiet(length) => length,
                    Fault::Kill(_) | Fault::Deploy(_) | Fault::CrashDatabase | Fault::Cut(..) => Duration::ZERO,
                };
            faults.push((pause, fault));
        }
        Self(faults)
    }

    pub(crate) fn steps(&self) -> &[(Duration, Fault)] {
        &self.0
    }

    /// Returns the maximum number of duplicates that the schedule may cause, in multiples of the in-flight window.
    pub(crate) fn duplicate_windows(&self, relays: usize) -> usize {
        self.0.iter().map(|(_, fault)| fault.duplicate_windows(relays)).sum()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (pause, fault) in &self.0 {
            writeln!(f, "  +{pause:>7.1?} {fault:?}")?;
        }
        Ok(())
    }
}

#[test]
fn schedule_is_determined_by_seed() {
    let schedule = |seed| Schedule::new(seed, Duration::from_secs(60), 3);
    assert_eq!(schedule(7), schedule(7));
    assert_ne!(schedule(7), schedule(8));
    assert!(schedule(7).steps().len() > 10);
}

#[test]
fn default_schedule_contains_every_fault_kind() {
    let schedule = Schedule::new(super::SEED, super::LENGTH, super::RELAYS);
    let kinds: HashSet<_> = schedule.steps().iter().map(|(_, fault)| discriminant(fault)).collect();
    assert_eq!(kinds.len(), usize::from(Fault::KINDS), "{schedule}");
    let outlives_its_lease =
        |fault: &Fault| matches!(fault, Fault::Freeze(_, length) if *length > Duration::from_secs(4));
    assert!(schedule.steps().iter().any(|(_, fault)| outlives_its_lease(fault)), "{schedule}");
}
