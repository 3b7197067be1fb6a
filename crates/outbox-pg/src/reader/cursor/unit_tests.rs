//! Example-based tests of the cursor: the limit on the row IDs that a read excludes, quick reads and filtered scans.

use super::bounds::MAX_EXCLUDED;
use super::*;

#[test]
fn cursor_that_remembers_too_many_row_ids_reads_only_late_commits_until_the_watermark_advances() {
    let mut cursor = Cursor::default();
    let snapshot = Snapshot::parse("10:10:").unwrap();
    let holder = || vec![LockHolder { vxid: "3/1".into(), xid: None }];
    let ids: Vec<i64> = (1..=i64::try_from(MAX_EXCLUDED).unwrap() + 1).collect();
    cursor.add_sample(0, holder(), Instant::now());
    assert_eq!(cursor.sampled_bounds(&snapshot, None).through, i64::MAX);
    cursor.advance_after_sampled_read(&snapshot, &ids, ReadEnd::PageLimit);
    cursor.mark_spilled(&ids);
    cursor.add_sample(ids.len() as i64, holder(), Instant::now());
    let full = cursor.sampled_bounds(&snapshot, None);
    assert_eq!((full.after, full.through), (0, cursor.position()));
    cursor.advance_after_sampled_read(&snapshot, &[], ReadEnd::EndOfLookBack);
    for _ in 0..2 {
        cursor.add_sample(ids.len() as i64, Vec::new(), Instant::now());
        cursor.advance_after_sampled_read(&snapshot, &[], ReadEnd::EndOfLookBack);
    }
    let free = cursor.sampled_bounds(&snapshot, None);
    assert_eq!((free.after, free.through, free.excluded.len()), (cursor.position(), i64::MAX, 0));
}

/// A lock holder without a transaction ID, which holds back the watermark indefinitely.
fn holder_without_xid() -> Vec<LockHolder> {
    vec![LockHolder { vxid: "3/1".into(), xid: None }]
}

#[test]
fn cursor_scans_the_backlog_of_another_route_only_once() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    let mut reads = Vec::new();
    for _ in 0..5 {
        cursor.add_sample(300_000, Vec::new(), Instant::now());
        let bounds = cursor.sampled_bounds(&snapshot, Some(100_000));
        reads.push((bounds.after, bounds.through));
        let end = bounds.end_if_exhausted();
        cursor.advance_after_sampled_read(&snapshot, &[], end);
    }
    let end = (300_000, i64::MAX);
    assert_eq!(reads, [(0, 100_000), (100_000, 200_000), (200_000, i64::MAX), end, end]);
}

#[test]
fn quick_read_follows_only_a_read_to_the_end_and_starts_at_the_watermark() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    assert_eq!(cursor.quick_bounds(), None, "no read has run yet");
    cursor.add_sample(3, Vec::new(), Instant::now());
    cursor.advance_after_sampled_read(&snapshot, &[1, 2], ReadEnd::PageLimit);
    assert_eq!(cursor.quick_bounds(), None, "the last page was full");
    cursor.add_sample(3, Vec::new(), Instant::now());
    cursor.advance_after_sampled_read(&snapshot, &[3], ReadEnd::EndOfTable);
    assert_eq!(cursor.advance_after_quick_read(&[5]), 0);
    let bounds = cursor.quick_bounds().unwrap();
    assert_eq!((bounds.after, bounds.excluded, bounds.max_sequence), (3, vec![5], 3 + MAX_UNSAMPLED_IDS));
    assert_eq!(cursor.advance_after_quick_read(&[4, 6]), 1, "ID 4 committed late");
    assert_eq!(cursor.sweep_limit(), 3);
    cursor.rewind();
    assert_eq!(cursor.quick_bounds(), None, "buckets were gained");
}

#[test]
fn cursor_of_filtered_route_advances_while_an_open_transaction_holds_back_the_watermark() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    for read in 1..=10 {
        cursor.add_sample(1_000_000, holder_without_xid(), Instant::now());
        let bounds = cursor.sampled_bounds(&snapshot, Some(100_000));
        let through = if read == 10 { i64::MAX } else { read * 100_000 };
        assert_eq!((bounds.after, bounds.through), (0, through), "the look-back plus one range");
        let end = bounds.end_if_exhausted();
        assert_eq!(end == ReadEnd::EndOfTable, read == 10);
        cursor.advance_after_sampled_read(&snapshot, &[], end);
    }
}

#[test]
fn cursor_of_filtered_route_skips_no_rows_after_pausing_at_its_limit_of_remembered_row_ids() {
    let (mut cursor, snapshot) = (Cursor::default(), Snapshot::parse("10:10:").unwrap());
    let ids: Vec<i64> = (1..=i64::try_from(MAX_EXCLUDED).unwrap() + 1).collect();
    cursor.add_sample(0, holder_without_xid(), Instant::now());
    cursor.advance_after_sampled_read(&snapshot, &ids, ReadEnd::PageLimit);
    let position = cursor.position();
    cursor.add_sample(500_000, holder_without_xid(), Instant::now());
    let bounds = cursor.sampled_bounds(&snapshot, Some(100_000));
    assert_eq!((bounds.through, bounds.end_if_exhausted()), (position, ReadEnd::EndOfLookBack));
    cursor.advance_after_sampled_read(&snapshot, &[], ReadEnd::EndOfLookBack);
    // After the watermark passes the cursor, reads must still start at the cursor, because the IDs between the two have
    // not been scanned.
    for _ in 0..3 {
        cursor.add_sample(500_000, Vec::new(), Instant::now());
        let bounds = cursor.sampled_bounds(&snapshot, Some(100_000));
        assert!(bounds.after <= position);
        cursor.advance_after_sampled_read(&snapshot, &[], ReadEnd::EndOfLookBack);
    }
    assert_eq!(cursor.sampled_bounds(&snapshot, Some(100_000)).after, position);
}
