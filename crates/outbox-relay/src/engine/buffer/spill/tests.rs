use super::*;

fn reading(spill: &mut SpillTracker) -> Reload {
    spill.begin_reload(|_, _| i64::MAX).expect("a requested key")
}

#[test]
fn aggregate_is_no_longer_spilled_once_all_its_events_are_reloaded() {
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    spill.add(1, 10);
    spill.add(1, 30);
    assert!(spill.begin_reload(|_, _| i64::MAX).is_none(), "no refill starts until the key is requested");
    spill.request_reload(1);
    let reload = reading(&mut spill);
    assert_eq!(reload, Reload { aggregates: vec![1], after: 9, through: 30, max_events: 64 });
    assert_eq!(spill.end_reload(&reload, 20), [1]);
    assert!(!spill.covers(1, 20) && spill.covers(1, 21));
    spill.request_reload(1);
    let reload = reading(&mut spill);
    spill.add(1, 25);
    spill.add(1, 28);
    assert_eq!(spill.end_reload(&reload, 30), [1]);
    assert!(!spill.covers(1, 24) && spill.covers(1, 25) && !spill.covers(1, 29));
    spill.request_reload(1);
    let reload = reading(&mut spill);
    assert!(spill.end_reload(&reload, 30).is_empty());
    assert_eq!(spill.aggregate_count(), 0);
}

#[test]
fn events_stay_spilled_if_their_reload_is_abandoned() {
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    spill.add(1, 10);
    spill.request_reload(1);
    let reload = reading(&mut spill);
    assert_eq!(spill.end_reload(&reload, reload.after), [1]);
    assert!(spill.covers(1, 10));
}

#[test]
fn delayed_event_spilled_during_a_refill_stays_spilled_until_it_is_due() {
    let now = Instant::now();
    let later = now + std::time::Duration::from_secs(1);
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    spill.add(1, 100);
    spill.request_reload(1);
    let reload = reading(&mut spill);
    spill.add(1, 50);
    spill.postpone_reload(1, later);
    assert!(spill.has_spilled_during_reload(1) && spill.has_spilled_before(1, 51));
    assert_eq!(spill.end_reload(&reload, 100), [1]);
    assert!(spill.covers(1, 50) && !spill.covers(1, 100) && !spill.has_spilled_during_reload(1));
    spill.request_reload(1);
    spill.request_due_reloads(now);
    assert!(spill.begin_reload(|_, _| i64::MAX).is_none(), "gated");
    spill.request_due_reloads(later);
    assert_eq!(reading(&mut spill), Reload { aggregates: vec![1], after: 49, through: 50, max_events: 128 });
}

#[test]
fn postponed_refill_starts_at_the_earliest_of_its_deadlines_or_sooner_on_request() {
    let now = Instant::now();
    let later = |seconds| now + std::time::Duration::from_secs(seconds);
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    for key in [1, 2] {
        spill.add(key, 10);
        spill.postpone_reload(key, later(2));
    }
    spill.postpone_reload(1, later(1));
    spill.postpone_reload(1, later(3));
    spill.request_due_reloads(later(1));
    assert_eq!(reading(&mut spill).aggregates, [1]);
    spill.reload_early(2, now);
    assert_eq!(reading(&mut spill).aggregates, [2]);
}

#[test]
fn spilled_aggregate_is_not_reloaded_while_its_first_event_is_delayed() {
    let now = Instant::now();
    let later = now + std::time::Duration::from_secs(1);
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    spill.add(1, 10);
    spill.add(1, 20);
    spill.request_reload(1);
    let reload = reading(&mut spill);
    // The read stops between the key's two events. The second is requested, and then the first is spilled again.
    assert_eq!(spill.end_reload(&reload, 10), [1]);
    spill.request_reload(1);
    spill.add(1, 10);
    spill.postpone_reload(1, later);
    assert!(spill.begin_reload(|_, _| i64::MAX).is_none());
    spill.request_due_reloads(later);
    assert_eq!(reading(&mut spill), Reload { aggregates: vec![1], after: 9, through: 20, max_events: 64 });
    assert!(spill.begin_reload(|_, _| i64::MAX).is_none(), "the key is refilled only once");
}

#[test]
fn several_spilled_aggregates_are_reloaded_in_one_read() {
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    for key in 0..5 {
        spill.add(key, 100 + i64::try_from(key).unwrap());
        spill.request_reload(key);
        spill.request_reload(key);
    }
    let reload = reading(&mut spill);
    assert_eq!(reload, Reload { aggregates: vec![0, 1, 2, 3, 4], after: 99, through: 104, max_events: 320 });
    assert!(spill.begin_reload(|_, _| i64::MAX).is_none());
}

#[test]
fn refills_of_an_aggregate_with_a_large_backlog_double_in_size_up_to_the_batch_size() {
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    (1..=1_000).for_each(|id| spill.add(1, id));
    assert_eq!(spill.unwanted(), Unwanted { keys: vec![1], above: 1 });
    let mut rooms = Vec::new();
    for covered in [64, 192, 448, 900] {
        spill.request_reload(1);
        let reload = reading(&mut spill);
        assert_eq!(spill.end_reload(&reload, covered), [1]);
        rooms.push(reload.max_events);
    }
    assert_eq!(rooms, [64, 128, 256, 512]);
    assert_eq!((spill.event_limit(1), spill.event_limit(2)), (1_000, 64));
    spill.record_skipped(1, 5_000);
    assert!(spill.covers(1, 5_000) && spill.unwanted().above == 901);
    spill.add(2, 6_000);
    assert_eq!(spill.event_limit(1), 500, "two keys share one batch");
    spill.request_reload(1);
    let reload = reading(&mut spill);
    assert_eq!((reload.after, reload.through), (900, 5_000));
    assert!(spill.end_reload(&reload, 5_000).is_empty());
    assert_eq!(spill.unwanted().keys, [0; 0]);
}

#[test]
fn delayed_aggregate_is_not_reloaded_before_its_deadline() {
    let now = Instant::now();
    let later = now + std::time::Duration::from_secs(1);
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 1_000);
    spill.add(1, 10);
    spill.postpone_reload(1, later);
    spill.request_reload(1);
    spill.request_due_reloads(now);
    assert!(spill.begin_reload(|_, _| i64::MAX).is_none());
    assert_eq!(spill.next_due(), Some(later));
    spill.request_due_reloads(later);
    assert_eq!(reading(&mut spill).aggregates, [1]);
}

#[test]
fn aggregate_published_in_ordered_batches_may_buffer_five_batches_up_to_a_limit() {
    let mut spill = SpillTracker::new(Ordering::Aggregate, 1_000, 4_000);
    spill.add(1, 1);
    spill.add(1, 1_000_000);
    let reload_after = |spill: &mut SpillTracker, run| {
        spill.record_batch(1, run, None);
        spill.request_reload(1);
        let reload = reading(spill);
        spill.end_reload(&reload, reload.after + 1);
        (spill.event_limit(1), reload.max_events)
    };
    for _ in 0..8 {
        reload_after(&mut spill, 1);
    }
    assert_eq!(reload_after(&mut spill, 1), (1_000, 1_000));
    assert_eq!(reload_after(&mut spill, 500), (2_500, 1_500));
    assert_eq!(reload_after(&mut spill, 1_000), (4_000, 2_000));
    spill.forget_ordered_batches();
    assert_eq!((spill.event_limit(1), spill.reload_threshold(1)), (1_000, 0));
}
