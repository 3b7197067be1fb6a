//! Single steps of a lane's memory: what is full, what holds `low` back, what another route's backlog costs.

use super::*;

#[test]
fn a_full_memory_reads_late_events_only_until_low_has_moved() {
    let mut cursor = Cursor::default();
    let snapshot = Snapshot::parse("10:10:").unwrap();
    let holder = || vec![LockHolder { vxid: "3/1".into(), xid: None }];
    let ids: Vec<i64> = (1..=i64::try_from(MAX_EXCLUDED).unwrap() + 1).collect();
    cursor.add_sample(0, holder(), Instant::now());
    assert_eq!(cursor.forward_bounds(&snapshot, None).through, i64::MAX);
    cursor.advance(&snapshot, &ids, ReadEnd::PageLimit);
    cursor.update_known(&[], &ids);
    cursor.add_sample(ids.len() as i64, holder(), Instant::now());
    let full = cursor.forward_bounds(&snapshot, None);
    assert_eq!((full.after, full.through), (0, cursor.position()));
    cursor.advance(&snapshot, &[], ReadEnd::NoMoreRows);
    for _ in 0..2 {
        cursor.add_sample(ids.len() as i64, Vec::new(), Instant::now());
        cursor.advance(&snapshot, &[], ReadEnd::NoMoreRows);
    }
    let free = cursor.forward_bounds(&snapshot, None);
    assert_eq!((free.after, free.through, free.excluded.len()), (cursor.position(), i64::MAX, 0));
}

/// A lock that is held without a transaction id, for as long as one likes.
fn holder_without_xid() -> Vec<LockHolder> {
    vec![LockHolder { vxid: "3/1".into(), xid: None }]
}

#[test]
fn another_routes_backlog_is_passed_once() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    let mut reads = Vec::new();
    for _ in 0..5 {
        cursor.add_sample(300_000, Vec::new(), Instant::now());
        let bounds = cursor.forward_bounds(&snapshot, Some(100_000));
        reads.push((bounds.after, bounds.through));
        let end = cursor.classify_end(&bounds);
        cursor.advance(&snapshot, &[], end);
    }
    let end = (300_000, i64::MAX);
    assert_eq!(reads, [(0, 100_000), (100_000, 200_000), (200_000, i64::MAX), end, end]);
}

#[test]
fn a_read_is_spared_only_when_it_could_find_nothing() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    let read = |cursor: &mut Cursor, sequence, holders, ids: &[i64], end| {
        cursor.add_sample(sequence, holders, Instant::now());
        cursor.advance(&snapshot, ids, end);
    };
    assert!(!cursor.can_skip_read(0), "nothing was read yet");
    read(&mut cursor, 3, Vec::new(), &[1, 2], ReadEnd::PageLimit);
    assert!(!cursor.can_skip_read(3), "there may be more");
    read(&mut cursor, 3, Vec::new(), &[3], ReadEnd::NoMoreRows);
    assert!(!cursor.is_idle(), "it is busy");
    read(&mut cursor, 3, Vec::new(), &[], ReadEnd::NoMoreRows);
    assert!(cursor.is_idle() && cursor.can_skip_read(3) && !cursor.can_skip_read(4));
    read(&mut cursor, 5, holder_without_xid(), &[5], ReadEnd::NoMoreRows);
    read(&mut cursor, 5, holder_without_xid(), &[], ReadEnd::NoMoreRows);
    assert!(!cursor.is_idle() && !cursor.can_skip_read(5), "the fourth may be committed yet");
    read(&mut cursor, 5, Vec::new(), &[], ReadEnd::NoMoreRows);
    for _ in 0..MAX_SKIPPED_READS {
        assert!(cursor.can_skip_read(5));
        cursor.record_skipped_read();
    }
    assert!(!cursor.can_skip_read(5), "somebody may have chosen an id above the sequence");
    read(&mut cursor, 5, Vec::new(), &[], ReadEnd::NoMoreRows);
    assert!(cursor.can_skip_read(5));
    cursor.rewind();
    assert!(!cursor.can_skip_read(5), "buckets were gained");
}

#[test]
fn a_filtered_lane_gets_on_while_low_is_held_back() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    for read in 1..=10 {
        cursor.add_sample(1_000_000, holder_without_xid(), Instant::now());
        let bounds = cursor.forward_bounds(&snapshot, Some(100_000));
        let through = if read == 10 { i64::MAX } else { read * 100_000 };
        assert_eq!((bounds.after, bounds.through), (0, through), "the look-back, and as much again");
        let end = cursor.classify_end(&bounds);
        assert_eq!(end == ReadEnd::EndOfTable, read == 10);
        cursor.advance(&snapshot, &[], end);
    }
}

#[test]
fn a_full_memory_of_a_filtered_lane_passes_nothing() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    let ids: Vec<i64> = (1..=i64::try_from(MAX_EXCLUDED).unwrap() + 1).collect();
    cursor.add_sample(0, holder_without_xid(), Instant::now());
    cursor.advance(&snapshot, &ids, ReadEnd::PageLimit);
    let position = cursor.position();
    cursor.add_sample(500_000, holder_without_xid(), Instant::now());
    let bounds = cursor.forward_bounds(&snapshot, Some(100_000));
    assert_eq!((bounds.through, cursor.classify_end(&bounds)), (position, ReadEnd::NoMoreRows));
    cursor.advance(&snapshot, &[], ReadEnd::NoMoreRows);
    // Once `low` has moved beyond the cursor, what lies between is read.
    for _ in 0..3 {
        cursor.add_sample(500_000, Vec::new(), Instant::now());
        let bounds = cursor.forward_bounds(&snapshot, Some(100_000));
        assert!(bounds.after <= position);
        cursor.advance(&snapshot, &[], ReadEnd::NoMoreRows);
    }
    assert_eq!(cursor.forward_bounds(&snapshot, Some(100_000)).after, position);
}
