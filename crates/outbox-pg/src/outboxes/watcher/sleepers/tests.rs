//! Tests of the decisions for one sleeping outbox.

use super::*;

const INTERVAL: Duration = Duration::from_secs(1);
const DOORBELL: i64 = 7;

struct Case {
    sleepers: Sleepers,
    now: Instant,
}

impl Case {
    fn listening() -> Self {
        let now = Instant::now();
        let mut sleepers = Sleepers::new(INTERVAL, true, now);
        sleepers.add(SchemaName::default(), now);
        sleepers.set_listening(10, now);
        Self { sleepers, now }
    }

    /// Returns an empty outbox whose lock is held as `cover` says.
    fn asleep(cover: Cover) -> Self {
        let mut case = Self::listening();
        assert_eq!(case.probe(None, false), (Duration::ZERO, vec![DOORBELL], false));
        case.sleepers.on_locked(&[(DOORBELL, cover)], case.now);
        assert_eq!(case.probe(None, false).0, Duration::ZERO, "one more probe must follow the lock");
        case
    }

    /// Advances to the next probe. Returns the wait, the locks to try and whether the outbox was reported as ready.
    fn probe(&mut self, work: Option<&str>, is_leased: bool) -> (Duration, Vec<i64>, bool) {
        let waited = self.sleepers.next_due().unwrap().saturating_duration_since(self.now);
        self.now += waited;
        let probe = Probe { doorbell: Some(DOORBELL), is_leased, work: work.map(str::to_owned), ..Probe::default() };
        let locks = self.sleepers.on_probed(self.sleepers.due(self.now), vec![Ok(probe)], self.now);
        (waited, locks, self.is_ready())
    }

    fn is_ready(&mut self) -> bool {
        self.sleepers.notices.drain(..).any(|(_, notice)| notice == Notice::Ready)
    }
}

#[test]
fn commit_wakes_the_lock_holder_once_and_releases_the_lock() {
    let mut case = Case::asleep(Cover::Ours);
    case.sleepers.on_ring(DOORBELL, Ring::Commit, case.now);
    assert!(case.is_ready());
    assert_eq!(case.sleepers.unlock, [DOORBELL]);
    case.sleepers.on_ring(DOORBELL, Ring::Commit, case.now);
    assert!(!case.is_ready());
    assert!(!case.probe(Some("a"), false).2, "it is already waiting for its turn");
}

#[test]
fn other_process_takes_the_turn_only_if_the_lock_holder_has_not() {
    for ring in [Ring::Commit, Ring::Release] {
        let mut case = Case::asleep(Cover::Theirs);
        case.sleepers.on_ring(DOORBELL, ring, case.now);
        assert_eq!(case.probe(Some("a"), true), (HEAD_START, vec![], false));
        assert_eq!(case.probe(Some("a"), false), (INTERVAL, vec![], true));
    }
}

#[test]
fn outbox_is_polled_while_a_producer_holds_the_lock() {
    let mut case = Case::listening();
    case.probe(None, false);
    case.sleepers.on_locked(&[(DOORBELL, Cover::None)], case.now);
    assert_eq!(case.probe(None, false), (BUSY_BACKOFF.delay(1), vec![DOORBELL], false));
}

#[test]
fn events_left_by_a_complete_turn_get_another_only_after_a_change_or_a_minute() {
    let mut case = Case::listening();
    for (is_complete, work, expected) in [(false, "a", true), (false, "a", true), (true, "b", true), (true, "b", false)]
    {
        case.sleepers.resume(&SchemaName::default(), is_complete, case.now);
        assert_eq!(case.probe(Some(work), false).2, expected, "{is_complete} {work}");
    }
    let parked = case.now;
    while !case.probe(Some("b"), false).2 {}
    assert_eq!(case.now - parked, REVISIT);
}

#[test]
fn locks_stay_within_the_servers_limit() {
    let mut case = Case::listening();
    case.sleepers.set_listening(2, case.now);
    (0..4).for_each(|number| case.sleepers.add(format!("s{number}").parse().unwrap(), case.now));
    let results = (0..5).map(|doorbell| Ok(Probe { doorbell: Some(doorbell), ..Probe::default() })).collect();
    assert_eq!(case.sleepers.on_probed(case.sleepers.due(case.now), results, case.now).len(), 2);
}
