use std::time::Duration;

use outbox_core::{Confirmed, EventId};
use uuid::Uuid;

use super::super::locked::STALE_AFTER;
use super::history::HISTORY_TIMEOUT;
use super::*;
use crate::engine::window::Window;

const SECOND: Duration = Duration::from_secs(1);

fn unsettled(id: i64) -> Acked {
    let confirmed = Confirmed { id, event_id: EventId::from_uuid(Uuid::nil()), retried: false, locked: false };
    Acked {
        confirmed,
        permit: Window::new(1, 10).acquire(u16::from(id % 2 == 1), 10),
        timer: None,
        was_history_rejected: false,
        stuck_since: None,
    }
}

/// A fake outbox whose history table rejects some events. Counts statements and records which events got a history row.
#[derive(Debug, Default)]
struct Table {
    statements: usize,
    copied: Vec<i64>,
    lost: Vec<i64>,
}

impl Table {
    /// Executes settle statements until none is due.
    fn settle(&mut self, queue: &mut SettleQueue, now: Instant, urgent: bool, refuses: impl Fn(i64) -> bool) {
        while let Some((events, history)) = queue.begin(now, |_| urgent) {
            self.statements += 1;
            assert!(queue.begin(now, |_| urgent).is_none(), "only one statement runs at a time");
            let ids: Vec<i64> = events.iter().map(|unsettled| unsettled.confirmed.id).collect();
            match history {
                History::Skip => self.lost.extend(ids),
                History::Record if ids.iter().any(|id| refuses(*id)) => {
                    queue.on_history_rejected(events, now);
                    continue;
                }
                History::Record => self.copied.extend(ids),
            }
            queue.on_deleted(&events, history);
        }
    }
}

#[test]
fn rejected_history_rows_do_not_affect_other_events() {
    for (refused, most) in [(300..301, 40), (300..305, 60)] {
        let (mut queue, mut table, begun) = (SettleQueue::new(), Table::default(), Instant::now());
        let (count, refuses) = (refused.clone().count(), |id: i64| refused.contains(&id));
        (0..1_000).for_each(|id| queue.push(unsettled(id)));
        table.settle(&mut queue, begun, false, refuses);
        assert_eq!((table.copied.len(), queue.history_retry.rejected_count()), (1_000 - count, count));
        assert!(table.statements < most, "{} statements", table.statements);
        // The rejected events are retried every second without delaying newer ones.
        for second in 1..30 {
            queue.push(unsettled(1_000 + i64::from(second)));
            table.settle(&mut queue, begun + second * SECOND, false, refuses);
        }
        assert_eq!((table.copied.len(), table.lost.len()), (1_029 - count, 0));
        assert!(queue.next_due().is_some_and(|due| due <= begun + HISTORY_TIMEOUT));
        table.settle(&mut queue, begun + HISTORY_TIMEOUT, false, refuses);
        assert_eq!((table.lost.len(), queue.is_drained_except_stuck(), queue.next_due()), (count, true, None));
    }
}

#[test]
fn failed_history_insert_is_retried_once_per_second() {
    let (mut queue, mut table, begun) = (SettleQueue::new(), Table::default(), Instant::now());
    for tenth in 0..290 {
        (0..10).for_each(|id| queue.push(unsettled(10 * i64::from(tenth) + id)));
        table.settle(&mut queue, begun + tenth * SECOND / 10, false, |_| true);
    }
    assert_eq!((table.copied.len(), table.lost.len()), (0, 0));
    assert!(table.statements < 60, "{} statements", table.statements);
    // The history table recovers before the timeout, so every event gets its history row.
    table.settle(&mut queue, begun + 29 * SECOND, false, |_| false);
    assert_eq!((table.copied.len(), table.lost.len(), queue.is_drained_except_stuck()), (2_900, 0, true));
    // A later rejection starts a new timeout, so its event is retried instead of being deleted without a history row.
    queue.push(unsettled(0));
    table.settle(&mut queue, begun + 40 * SECOND, false, |_| true);
    assert_eq!((queue.history_retry.rejected_count(), table.lost.len()), (1, 0));
}

#[test]
fn urgent_settle_deletes_events_without_copying_them_to_history_if_the_copy_fails() {
    let (mut queue, mut table, now) = (SettleQueue::new(), Table::default(), Instant::now());
    (0..20_000).for_each(|id| queue.push(unsettled(id)));
    table.settle(&mut queue, now, true, |_| true);
    assert_eq!((table.lost.len(), queue.is_drained_except_stuck()), (20_000, true));
    assert!(table.statements < 60, "{} statements", table.statements);
    // Once one insert into the history table succeeds, later events get history rows again.
    for tenth in 0..20 {
        queue.push(unsettled(i64::from(tenth)));
        table.settle(&mut queue, now + tenth * SECOND / 10, true, |_| false);
    }
    assert_eq!((table.copied.len(), queue.is_drained_except_stuck()), (10, true));
}

/// Other events keep being acknowledged and settled meanwhile.
#[test]
fn event_whose_delete_fails_is_identified_while_other_events_keep_settling() {
    let (mut queue, now, mut refused) = (SettleQueue::new(), Instant::now(), 0);
    (0..1_000).for_each(|id| queue.push(unsettled(id)));
    for id in 1_000.. {
        let (events, history) = queue.begin(now, |_| false).unwrap();
        queue.push(unsettled(id));
        if !events.iter().any(|event| event.confirmed.id == 300) {
            queue.on_deleted(&events, history);
            continue;
        }
        refused += 1;
        if let Some(event) = queue.on_delete_rejected(events, history) {
            assert_eq!(event.confirmed.id, 300);
            break;
        }
        assert!(refused < 30, "the event was not isolated");
    }
    while let Some((events, history)) = queue.begin(now, |_| false) {
        queue.on_deleted(&events, history);
    }
    assert!(queue.is_drained_except_stuck());
}

/// A database outage is no evidence that the history is failing.
#[test]
fn settle_retried_after_a_database_outage_still_writes_history() {
    let (mut queue, now) = (SettleQueue::new(), Instant::now());
    queue.push(unsettled(1));
    let (events, _) = queue.begin(now, |_| false).unwrap();
    queue.on_history_rejected(events, now);
    let (events, history) = queue.begin(now, |_| true).unwrap();
    assert_eq!(history, History::Skip);
    queue.on_outage(events);
    let (events, history) = queue.begin(now, |_| false).unwrap();
    assert_eq!((events.len(), history, events[0].was_history_rejected), (1, History::Record, false));
}

/// Executes one settle statement that skips locked rows. Returns the IDs that it attempted.
fn settle_past(queue: &mut SettleQueue, now: Instant, is_locked: impl Fn(i64) -> bool) -> Option<Vec<i64>> {
    let (events, history) = queue.begin(now, |_| false)?;
    let mut ids: Vec<i64> = events.iter().map(|unsettled| unsettled.confirmed.id).collect();
    ids.sort_unstable();
    let (locked, deleted): (Vec<_>, Vec<_>) = events.into_iter().partition(|event| is_locked(event.confirmed.id));
    queue.mark_stuck(locked, now);
    queue.on_deleted(&deleted, history);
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
    let (events, _) = queue.begin(now, |_| false).unwrap();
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
