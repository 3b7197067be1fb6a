//! Tests of the decisions for one outbox.

use outbox_core::{Activity, WakeCause};

use super::entry::BUSY_BACKOFF;
use super::state::REVISIT;
use super::*;
use crate::outboxes::pollers::PollerCount;
use crate::outboxes::probe::WorkFingerprint;

const INTERVAL: Duration = Duration::from_secs(1);
const CHANNEL: Channel = Channel { table_oid: 7 };

struct Case {
    scheduler: Scheduler,
    now: Instant,
}

impl Case {
    fn listening() -> Self {
        let now = Instant::now();
        let mut scheduler = Scheduler::new(INTERVAL, Mode::Wake, now);
        scheduler.add(SchemaName::default(), now);
        scheduler.on_session_opened(10, now);
        Self { scheduler, now }
    }

    /// Returns an empty outbox whose lock is held as `holder` says.
    fn asleep(holder: Holder) -> Self {
        let mut case = Self::listening();
        assert_eq!(case.probe(None, false), (Duration::ZERO, vec![CHANNEL], false));
        case.scheduler.on_lock_attempts(&[(CHANNEL, holder)], case.now);
        assert_eq!(case.probe(None, false).0, Duration::ZERO, "one more probe must follow the lock");
        case
    }

    /// Advances to the next probe. Returns the wait, the locks to try and whether the outbox was reported as ready.
    fn probe(&mut self, work: Option<&str>, is_leased: bool) -> (Duration, Vec<Channel>, bool) {
        let waited = self.scheduler.next_probe_at().unwrap().saturating_duration_since(self.now);
        self.now += waited;
        let work = work.map_or(Work::Nothing, |work| Work::Found(WorkFingerprint(work.to_owned())));
        let probe = Probe { channel: Some(CHANNEL), has_owner: is_leased, work, ..Probe::default() };
        let locks = self.scheduler.on_probed(self.scheduler.next_batch(self.now), vec![Ok(probe)], self.now);
        (waited, locks, self.is_ready())
    }

    fn is_ready(&mut self) -> bool {
        self.scheduler.take_notices().any(|(_, notice)| notice == Notice::Ready)
    }
}

#[tokio::test(start_paused = true)]
async fn commit_wakes_the_lock_holder_once_and_later_ones_reach_its_relay() {
    let mut case = Case::asleep(Holder::ThisProcess);
    case.scheduler.on_notification(CHANNEL, Notification::Commit, case.now);
    assert!(case.is_ready());
    let bell = Bell::new(PollerCount::default(), INTERVAL);
    let mut route = bell.route(Duration::from_millis(50));
    case.scheduler.on_relay_started(&SchemaName::default(), bell);
    let mut next = async |act: &mut dyn FnMut()| {
        route.note(Activity::Reading);
        act();
        tokio::time::timeout(INTERVAL, route.wait()).await.ok()
    };
    assert_eq!(next(&mut || {}).await, None, "an outbox whose commits notify is not polled");
    assert_eq!(
        next(&mut || case.scheduler.on_notification(CHANNEL, Notification::Commit, case.now)).await,
        Some(WakeCause::Doorbell)
    );
    assert_eq!(next(&mut || assert!(!case.probe(Some("a"), true).2)).await, Some(WakeCause::Doorbell));
    assert_eq!(case.scheduler.releases.to_unlock, [CHANNEL; 0]);

    assert_eq!(next(&mut || case.scheduler.suspend_notifications(CHANNEL, case.now)).await, Some(WakeCause::Doorbell));
    assert_eq!(case.scheduler.releases.to_unlock, [CHANNEL]);
    assert_eq!(next(&mut || {}).await, Some(WakeCause::Poll));
    assert_eq!(case.probe(None, true), (SUSPENSION, vec![CHANNEL], false));
    let mut lock = || case.scheduler.on_lock_attempts(&[(CHANNEL, Holder::ThisProcess)], case.now);
    assert_eq!(next(&mut lock).await, Some(WakeCause::Doorbell), "one more read must follow the lock");
}

#[test]
fn other_process_wakes_an_outbox_only_if_the_lock_holder_has_not_or_hands_it_over() {
    let mut case = Case::asleep(Holder::OtherProcess);
    case.scheduler.on_notification(CHANNEL, Notification::Commit, case.now);
    assert_eq!(case.probe(Some("a"), true), (HEAD_START, vec![CHANNEL], false));
    case.scheduler.on_notification(CHANNEL, Notification::Commit, case.now);
    assert!(case.probe(Some("a"), true).0 > INTERVAL, "the owner's commits cause no probes");
    case.scheduler.on_notification(CHANNEL, Notification::Handoff, case.now);
    assert_eq!(case.probe(Some("a"), false), (HEAD_START, vec![CHANNEL], true));
}

#[test]
fn outbox_is_polled_while_a_producer_holds_the_lock() {
    let mut case = Case::listening();
    case.probe(None, false);
    case.scheduler.on_lock_attempts(&[(CHANNEL, Holder::None)], case.now);
    assert_eq!(case.probe(None, false), (BUSY_BACKOFF.delay(1), vec![CHANNEL], false));
}

#[test]
fn events_left_by_an_idle_relay_wake_the_outbox_only_after_a_change_or_a_minute() {
    let mut case = Case::listening();
    for (is_complete, work, expected) in [(false, "a", true), (false, "a", true), (true, "b", true), (true, "b", false)]
    {
        let end = if is_complete { RelayEnd::Complete } else { RelayEnd::Interrupted };
        case.scheduler.on_relay_stopped(&SchemaName::default(), end, case.now);
        assert_eq!(case.probe(Some(work), false).2, expected, "{is_complete} {work}");
    }
    let parked = case.now;
    while !case.probe(Some("b"), false).2 {}
    assert_eq!(case.now - parked, REVISIT);
}

#[test]
fn locks_stay_within_the_servers_limit() {
    let mut case = Case::listening();
    case.scheduler.on_session_opened(2, case.now);
    (0..4).for_each(|number| case.scheduler.add(format!("s{number}").parse().unwrap(), case.now));
    let results =
        (0..5).map(|table_oid| Ok(Probe { channel: Some(Channel { table_oid }), ..Probe::default() })).collect();
    assert_eq!(case.scheduler.on_probed(case.scheduler.next_batch(case.now), results, case.now).len(), 2);
}
