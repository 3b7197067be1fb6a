use std::time::Duration;

use outbox_core::{Confirmed, EventId};
use uuid::Uuid;

use super::super::locked::STALE_AFTER;
use super::*;
use crate::engine::window::Window;

const SECOND: Duration = Duration::from_secs(1);

fn unsettled(id: i64) -> Acked {
    let confirmed = Confirmed { id, event_id: EventId::from_uuid(Uuid::nil()), retried: false, locked: false };
    Acked { confirmed, permit: Window::new(1, 10).acquire(u16::from(id % 2 == 1), 10), timer: None, stuck_since: None }
}

/// Other events keep being acknowledged and settled meanwhile.
#[test]
fn event_whose_delete_fails_is_identified_while_other_events_keep_settling() {
    let (mut queue, now, mut refused) = (SettleQueue::new(), Instant::now(), 0);
    (0..1_000).for_each(|id| queue.push(unsettled(id)));
    for id in 1_000.. {
        let events = queue.begin(now).unwrap();
        queue.push(unsettled(id));
        if !events.iter().any(|event| event.confirmed.id == 300) {
            queue.on_deleted();
            continue;
        }
        refused += 1;
        if let Some(event) = queue.on_delete_rejected(events) {
            assert_eq!(event.confirmed.id, 300);
            break;
        }
        assert!(refused < 30, "the event was not isolated");
    }
    while queue.begin(now).is_some() {
        queue.on_deleted();
    }
    assert!(queue.is_drained_except_stuck());
}

#[test]
fn oldest_events_are_deleted_first_even_after_an_outage() {
    let (mut queue, now) = (SettleQueue::new(), Instant::now());
    (0..12_000).for_each(|id| queue.push(unsettled(id)));
    let failed = queue.begin(now).unwrap();
    queue.on_outage(failed);

    for expected in [0..5_000, 5_000..10_000, 10_000..12_000] {
        assert_eq!(settle_past(&mut queue, now, |_| false), Some(expected.collect()));
    }
}

/// Executes one settle statement that skips locked rows. Returns the IDs that it attempted.
fn settle_past(queue: &mut SettleQueue, now: Instant, is_locked: impl Fn(i64) -> bool) -> Option<Vec<i64>> {
    let events = queue.begin(now)?;
    let mut ids: Vec<i64> = events.iter().map(|unsettled| unsettled.confirmed.id).collect();
    ids.sort_unstable();
    let locked = events.into_iter().filter(|event| is_locked(event.confirmed.id));
    locked.for_each(|event| queue.mark_stuck(event, now));
    queue.on_deleted();
    Some(ids)
}

#[test]
fn locked_events_are_retried_separately_once_per_second() {
    let (mut queue, begun) = (SettleQueue::new(), Instant::now());
    (0..10).for_each(|id| queue.push(unsettled(id)));
    assert_eq!(settle_past(&mut queue, begun, |id| id < 3), Some((0..10).collect()));
    assert_eq!(queue.next_due(), Some(begun + SECOND));
    assert!(queue.is_drained_except_stuck() && !queue.may_stop(begun), "the locks may be released soon");
    for second in 1..10 {
        let now = begun + second * SECOND;
        queue.push(unsettled(10));
        assert_eq!(settle_past(&mut queue, now, |id| id < 3), Some(vec![0, 1, 2]));
        assert_eq!(settle_past(&mut queue, now, |id| id < 3), Some(vec![10]));
        assert_eq!(settle_past(&mut queue, now, |id| id < 3), None);
        let stale = if now - begun < STALE_AFTER { 0 } else { 3 };
        assert_eq!((queue.stale_count(now), queue.may_stop(now)), (stale, stale == 3), "after {second} s");
    }
    // After a failed statement, locked events are still retried separately from the others.
    let now = begun + 10 * SECOND;
    queue.push(unsettled(10));
    let events = queue.begin(now).unwrap();
    assert!(queue.is_drained_except_stuck() == queue.waiting.is_empty() && !queue.may_stop(now));
    queue.on_outage(events);
    assert_eq!(settle_past(&mut queue, now, |_| false), Some(vec![10]));
    assert_eq!(settle_past(&mut queue, now + SECOND, |_| false), Some(vec![0, 1, 2]));
    assert!(queue.may_stop(now) && queue.next_due().is_none());
}

#[test]
fn releasing_a_bucket_abandons_the_deletion_of_its_rows_that_have_long_been_locked() {
    let (mut queue, begun) = (SettleQueue::new(), Instant::now());
    (0..4).for_each(|id| queue.push(unsettled(id)));
    settle_past(&mut queue, begun, |_| true);
    let leaving: Buckets = [1].into_iter().collect();
    assert!(queue.abandon(leaving, begun).is_empty());
    let abandoned: Vec<i64> =
        queue.abandon(leaving, begun + STALE_AFTER).iter().map(|event| event.confirmed.id).collect();
    assert_eq!((abandoned, queue.stale_count(begun + STALE_AFTER)), (vec![1, 3], 2));
}
