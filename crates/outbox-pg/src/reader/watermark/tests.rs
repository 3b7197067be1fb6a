//! Tests of snapshot parsing, transaction ID wraparound and watermark advancement.

use std::time::Duration;

use super::writers::LONG_WRITER_AGE;
use super::*;

fn holder(vxid: &str, xid: Option<u32>) -> LockHolder {
    LockHolder { vxid: vxid.to_owned(), xid }
}

#[test]
fn parse_accepts_valid_snapshots_and_rejects_malformed_ones() {
    let snapshot = |xmin, xmax, in_progress: &[u64]| {
        Some(Snapshot { xmin, xmax, in_progress: in_progress.iter().copied().collect() })
    };
    let check = |text, expected| assert_eq!(Snapshot::parse(text), expected, "{text}");
    check("5:5:", snapshot(5, 5, &[]));
    check("5:9:5,7", snapshot(5, 9, &[5, 7]));
    check("4294967297:4294967299:4294967297", snapshot(4_294_967_297, 4_294_967_299, &[4_294_967_297]));
    check("", None);
    check("5", None);
    check("5:9", None);
    check("5:x:", None);
    check("5:9:7;8", None);
}

#[test]
fn check_for_ended_transactions_handles_transaction_id_wraparound() {
    const EPOCH: u64 = 1 << 32;
    let check = |text: &str, xid: u64, ended: bool| {
        let short = u32::try_from(xid % EPOCH).unwrap();
        assert_eq!(Snapshot::parse(text).unwrap().has_ended(short), ended, "{xid} in {text}");
    };
    check("10:20:10,15", 9, true);
    check("10:20:10,15", 10, false);
    check("10:20:10,15", 12, true);
    check("10:20:10,15", 15, false);
    check("10:20:10,15", 20, false);
    check("10:20:10,15", 1_000_000, false);
    // The snapshot's `xmax` is in a new epoch, and its `xmin` is in the previous one.
    let old = EPOCH - 5;
    check(&format!("{old}:{}:{old}", EPOCH + 9), old, false);
    check(&format!("{}:{}:{old}", old - 1, EPOCH + 9), old + 1, true);
    check(&format!("{old}:{}:{old}", EPOCH + 9), EPOCH + 3, true);
    // The snapshot is at the end of an epoch, and the transaction began in the next one.
    check(&format!("{old}:{}:", old), EPOCH + 3, false);
}

#[test]
fn watermark_advances_after_sampled_lock_holders_end() {
    let mut watermark = Watermark::default();
    let (now, snapshot) = (Instant::now(), Snapshot::parse("100:100:").unwrap());
    let mut read = |sequence, holders| {
        watermark.add_sample(sequence, holders, now);
        watermark.advance(&snapshot);
        watermark.get()
    };
    assert_eq!(read(10, vec![holder("3/1", Some(200))]), 0);
    assert_eq!(read(12, vec![holder("3/1", Some(200)), holder("4/1", None)]), 0);
    assert_eq!(read(14, vec![holder("4/1", None)]), 10, "the first sample's holder has ended");
    assert_eq!(read(15, vec![holder("5/1", None)]), 14, "the holders of later samples have ended");
    assert_eq!(read(15, vec![]), 15);
    assert_eq!(read(17, vec![]), 17, "a sample without holders advances the watermark immediately");
}

#[test]
fn long_running_writer_stops_holding_back_the_watermark_once_its_transaction_id_is_known() {
    let start = Instant::now();
    let writer = |xid| vec![holder("3/1", xid)];
    let open = Snapshot::parse("50:60:50").unwrap();
    let mut watermark = Watermark::default();
    let read = |watermark: &mut Watermark, sequence, holders, after, snapshot: &Snapshot| {
        watermark.add_sample(sequence, holders, start + after);
        let start_id = watermark.effective(snapshot);
        watermark.advance(snapshot);
        (start_id, watermark.get())
    };
    assert_eq!(read(&mut watermark, 5, vec![], Duration::ZERO, &open), (0, 5));
    assert_eq!(read(&mut watermark, 7, vec![], Duration::ZERO, &open), (5, 7));
    assert_eq!(read(&mut watermark, 8, writer(None), Duration::ZERO, &open), (7, 7));
    let long = LONG_WRITER_AGE * 2;
    assert_eq!(read(&mut watermark, 9, writer(None), long, &open), (7, 7), "the writer has no transaction ID yet");
    assert_eq!(read(&mut watermark, 10, writer(Some(50)), long, &open), (7, 10));
    assert_eq!(read(&mut watermark, 20, writer(Some(50)), long, &open), (10, 20));
    assert_eq!(watermark.below_long_writers(), 7, "the long writer can still commit IDs above its floor");
    let ended = Snapshot::parse("60:60:").unwrap();
    assert_eq!(read(&mut watermark, 21, writer(Some(50)), long, &ended).0, 7, "committed after the sample");
    let low = watermark.get();
    assert_eq!(read(&mut watermark, 22, vec![], long, &ended), (low, 22), "the look-back runs only once");
    assert_eq!(watermark.below_long_writers(), watermark.get());
}

#[test]
fn watermark_keeps_a_bounded_number_of_samples_while_a_transaction_stays_open() {
    let mut watermark = Watermark::default();
    let snapshot = Snapshot::parse("1:1:").unwrap();
    let now = Instant::now();
    for sequence in 0..5_000 {
        watermark.add_sample(sequence, vec![holder("3/1", None)], now);
        // Each call visits every sample.
        if sequence % 500 == 499 {
            watermark.advance(&snapshot);
        }
    }
    assert_eq!((watermark.sample_count(), watermark.get()), (MAX_SAMPLES, 0));
    watermark.add_sample(6_000, vec![], now);
    watermark.advance(&snapshot);
    assert_eq!(watermark.get(), 6_000);
}
