//! Decides where a promotion call starts to look for due events. No I/O.
//!
//! While an old snapshot blocks vacuum, every promoted event stays at the beginning of the index. A full scan, from
//! that beginning, is then repeated only as often as its cost allows. The other calls start where the previous one
//! found nothing due, which is at least a minute back. They therefore miss only an event that was already overdue by
//! more than a minute when it committed. `promote_unseen` keeps other events from overtaking it.

use std::time::Duration;

use tokio::time::Instant;

use crate::store::promote_batch::Position;

/// A full scan that accesses fewer pages than this is repeated in every call.
const CHEAP_PAGES: u32 = 200;

/// Other full scans use this many pages per second on average.
const PAGES_PER_SECOND: u32 = 250;

/// The longest time between full scans, whatever they cost.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct ScanStart {
    /// `None` before the first full scan.
    known: Option<Known>,
}

#[derive(Debug)]
struct Known {
    /// No event was due before this at the last check.
    none_before: Position,
    last_full_scan_pages: u32,
    next_full_scan: Instant,
}

impl ScanStart {
    /// Returns where to start, or `None` if a full scan is due.
    pub(super) fn position(&self, now: Instant) -> Option<Position> {
        let known = self.known.as_ref()?;
        (now < known.next_full_scan).then(|| known.none_before.clone())
    }

    pub(super) fn require_full_scan(&mut self, now: Instant) {
        if let Some(known) = &mut self.known {
            known.next_full_scan = now;
        }
    }

    pub(super) fn record_partial_scan(&mut self, none_before: Position) {
        if let Some(known) = &mut self.known {
            known.none_before = none_before;
        }
    }

    pub(super) fn record_full_scan(&mut self, none_before: Position, pages: u32, started: Instant) {
        // On a healthy table, a scan marks the deleted rows in the index. After a burst, only one is therefore costly.
        let previous_pages = self.known.as_ref().map_or(0, |known| known.last_full_scan_pages);
        let lasting_pages = pages.min(previous_pages);

        let interval = match lasting_pages {
            ..CHEAP_PAGES => Duration::ZERO,
            _ => (Duration::from_secs(lasting_pages.into()) / PAGES_PER_SECOND).min(MAX_INTERVAL),
        };
        self.known = Some(Known { none_before, last_full_scan_pages: pages, next_full_scan: started + interval });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds until the next full scan, after full scans of these costs.
    fn interval_after(scans: &[u32]) -> u64 {
        let (mut start, now) = (ScanStart::default(), Instant::now());
        for &pages in scans {
            start.record_full_scan(Position::before("2027-01-01"), pages, now);
        }
        (0..).find(|seconds| start.position(now + Duration::from_secs(*seconds)).is_none()).unwrap()
    }

    #[test]
    fn only_lasting_cost_delays_the_next_full_scan_and_never_beyond_a_minute() {
        assert_eq!(interval_after(&[]), 0);
        assert_eq!(interval_after(&[199, 199]), 0);
        assert_eq!(interval_after(&[3, 50_000]), 0);
        assert_eq!(interval_after(&[50_000, 50_000, 3]), 0);
        assert_eq!(interval_after(&[7_500, 7_600]), 30);
        assert_eq!(interval_after(&[u32::MAX, u32::MAX]), 60);
    }
}
