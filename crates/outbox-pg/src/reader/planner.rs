//! Decides how a route's reader fetches its next new events. No I/O.
//!
//! The reader asks for a plan before each such read, and records the outcome afterwards. Plans affect only speed:
//! `Cursor` decides which IDs a read must cover.
//!
//! - Taking a sample is slow, but without it the watermark cannot advance.
//! - A quick read takes one round trip and returns few events. It is used while the event rate is low.
//! - A sampled read may skip unwanted events, for which the relay has no room in memory. The relay loads them later.
//! - Rows that are skipped or deleted do not count towards `LIMIT`, so a read that may meet many of them gets a *scan
//!   range*: a limit on the number of IDs. Its width doubles after a fast read, and halves after a slow one.

use std::time::Duration;

use outbox_core::Unwanted;
use tokio::time::Instant;

use super::cursor::{QuickBounds, ReadEnd};
use super::limits::{ReadLimit, ScanRange};
use super::plans::QuickLimits;

/// The event rate counts as low after a read that catches up and returns fewer events than this.
const LOW_RATE_EVENTS: usize = 50;

/// The row and byte limits of a quick read. They are low because the server buffers the whole result of `EXECUTE`.
const QUICK_EVENTS: usize = 64;
const QUICK_BYTES: usize = 4 * 1024 * 1024;

/// While the watermark is behind the newest ID, a read is sampled at least this often.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// Replaces [`SAMPLE_INTERVAL`] while the watermark is far behind.
const SHORT_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of IDs that counts as far behind. Without this threshold, an outbox whose events are more than
/// [`SHORT_SAMPLE_INTERVAL`] apart would pay for a sample with each of them.
const LARGE_LAG: i64 = 32;

/// A read is sampled once the relay has spilled this many events since the last sample, as it does behind a blocked
/// event. Unlike delivered events they stay in the table, so each read fetches them until the watermark passes them.
const MAX_SPILLED_PER_SAMPLE: usize = 32;

/// Plans the reads of one reader, from the outcomes of its earlier ones.
#[derive(Debug)]
pub(super) struct Planner {
    last_read: LastRead,
    /// A sampled read has failed, and none has caught up since. Deleted rows that are not yet vacuumed may be slowing
    /// the scan, so even unfiltered reads get a scan range.
    is_recovering: bool,
    /// When the last sample was taken.
    sampled_at: Instant,
    spilled_since_sample: usize,
    normal_range: ScanRange,
    /// A narrower range, which keeps a read that skips unwanted events brief. The relay cannot load the skipped events
    /// while that read runs.
    short_range: ScanRange,
}

impl Planner {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_read: LastRead::Inconclusive,
            is_recovering: false,
            sampled_at: now,
            spilled_since_sample: 0,
            normal_range: ScanRange::default(),
            short_range: ScanRange::short(),
        }
    }

    /// Plans the next read.
    ///
    /// `read_limit` reduces the bytes of each read after reads have timed out. `quick_bounds` returns `None` if the
    /// cursor does not allow a quick read.
    pub(super) fn plan<'a>(
        &self,
        inputs: ReadInputs<'a>,
        read_limit: &ReadLimit,
        quick_bounds: impl FnOnce() -> Option<QuickBounds>,
        now: Instant,
    ) -> Plan<'a> {
        let may_be_quick = self.last_read == LastRead::LowRate
            && !read_limit.is_reduced()
            && !self.is_sample_due(inputs.watermark_lag, now);

        if may_be_quick && let Some(bounds) = quick_bounds() {
            let events = inputs.max_events.clamp(1, QUICK_EVENTS);
            let row_bytes = inputs.max_bytes.min(QUICK_BYTES) / events;
            return Plan::Quick(bounds, QuickLimits { events, row_bytes });
        }

        Plan::Sampled(self.plan_sampled(inputs, read_limit))
    }

    fn is_sample_due(&self, watermark_lag: i64, now: Instant) -> bool {
        let interval = if watermark_lag >= LARGE_LAG { SHORT_SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
        let is_old = now - self.sampled_at >= interval;
        watermark_lag > 0 && (is_old || self.spilled_since_sample >= MAX_SPILLED_PER_SAMPLE)
    }

    pub(super) fn plan_sampled<'a>(&self, inputs: ReadInputs<'a>, read_limit: &ReadLimit) -> SampledPlan<'a> {
        let rows = self.choose_rows(inputs);
        let range = self.choose_range(rows);
        let max_ids = match range {
            RangeKind::Unlimited => None,
            RangeKind::Normal => Some(self.normal_range.width()),
            RangeKind::Short => Some(self.short_range.width()),
        };

        SampledPlan {
            max_events: inputs.max_events,
            max_bytes: read_limit.bytes(inputs.max_bytes),
            max_ids,
            rows,
            unwanted: inputs.unwanted,
            range,
        }
    }

    fn choose_rows(&self, inputs: ReadInputs<'_>) -> RowSelection {
        let has_unwanted = !inputs.unwanted.keys.is_empty();
        // Skipping needs a filter. If the read has none yet and events are few, adding one costs more than it saves.
        let is_cheaper_to_read = !inputs.is_filtered && self.last_read == LastRead::LowRate;

        if has_unwanted && !is_cheaper_to_read {
            RowSelection::OwnExceptUnwanted
        } else if inputs.is_filtered {
            RowSelection::Own
        } else {
            RowSelection::All
        }
    }

    fn choose_range(&self, rows: RowSelection) -> RangeKind {
        match rows {
            RowSelection::All => {
                if self.is_recovering {
                    RangeKind::Normal
                } else {
                    RangeKind::Unlimited
                }
            }
            RowSelection::Own => RangeKind::Normal,
            // Cross a hole in the IDs with the normal range. On a slow link the short one never grows, so it would take
            // very many reads.
            RowSelection::OwnExceptUnwanted if self.last_read == LastRead::PossibleGap => RangeKind::Normal,
            RowSelection::OwnExceptUnwanted => RangeKind::Short,
        }
    }

    /// A quick read can be cancelled without a further call here, so it counts as failed until it has succeeded.
    pub(super) fn record_quick_start(&mut self) {
        self.last_read = LastRead::Inconclusive;
    }

    pub(super) fn record_quick_success(&mut self, events: usize) {
        self.last_read = LastRead::caught_up_with(events);
    }

    pub(super) fn record_sample(&mut self, now: Instant) {
        self.sampled_at = now;
        self.spilled_since_sample = 0;
    }

    pub(super) fn record_spilled(&mut self, events: usize) {
        self.spilled_since_sample = self.spilled_since_sample.saturating_add(events);
    }

    pub(super) fn record_sampled_success(&mut self, plan: SampledPlan<'_>, outcome: SampledOutcome) {
        match outcome.end {
            ReadEnd::PageLimit => self.last_read = LastRead::Inconclusive,
            ReadEnd::RangeLimit(_) => {
                self.adapt_range(plan.range, outcome.elapsed);

                // Skipped events show that the range has rows, and so is no hole.
                self.last_read =
                    if outcome.has_skipped_unwanted { LastRead::Inconclusive } else { LastRead::PossibleGap };
            }
            // The read has caught up as far as the cursor allows, which is sometimes only the look-back.
            ReadEnd::EndOfLookBack | ReadEnd::EndOfTable => {
                self.reset_ranges();
                self.is_recovering = false;
                self.last_read = LastRead::caught_up_with(outcome.events);
            }
        }
    }

    pub(super) fn record_sampled_failure(&mut self) {
        self.reset_ranges();
        self.is_recovering = true;
        self.last_read = LastRead::Inconclusive;
    }

    /// Adapts the width of a range to the time that it took to scan all of it.
    fn adapt_range(&mut self, range: RangeKind, elapsed: Duration) {
        match range {
            RangeKind::Unlimited => {}
            RangeKind::Normal => self.normal_range.adapt(elapsed),
            RangeKind::Short => self.short_range.adapt(elapsed),
        }
    }

    pub(super) fn reset_ranges(&mut self) {
        self.normal_range.reset();
        self.short_range.reset();
    }
}

/// How the last read went. Each read replaces this, and only `LowRate` allows a quick read next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LastRead {
    /// It caught up, and returned few events.
    LowRate,
    /// It scanned its whole range without skipping an unwanted event, so it may be crossing a large hole in the IDs.
    PossibleGap,
    /// It allows no shortcut: it found many events, skipped unwanted ones or has not succeeded. Also the initial value.
    Inconclusive,
}

impl LastRead {
    const fn caught_up_with(events: usize) -> Self {
        if events < LOW_RATE_EVENTS { Self::LowRate } else { Self::Inconclusive }
    }
}

/// What the relay asks of a read, and what the reader knows before it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadInputs<'a> {
    pub(super) max_events: usize,
    pub(super) max_bytes: usize,
    pub(super) unwanted: &'a Unwanted,
    /// Whether some rows belong to other routes or other relays.
    pub(super) is_filtered: bool,
    /// How far the watermark is behind the newest ID.
    pub(super) watermark_lag: i64,
}

/// The next read.
#[derive(Debug)]
pub(super) enum Plan<'a> {
    Quick(QuickBounds, QuickLimits),
    Sampled(SampledPlan<'a>),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SampledPlan<'a> {
    pub(super) max_events: usize,
    pub(super) max_bytes: usize,
    /// The most IDs to scan, or `None` for no limit.
    pub(super) max_ids: Option<i64>,
    pub(super) rows: RowSelection,
    pub(super) unwanted: &'a Unwanted,
    /// The scan range whose width is `max_ids`.
    range: RangeKind,
}

impl SampledPlan<'_> {
    /// Each row's part of the byte limit, if the page is full.
    pub(super) fn max_row_bytes(&self) -> usize {
        self.max_bytes / self.max_events.max(1)
    }
}

/// The rows that a sampled read returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowSelection {
    /// Every row, so the read needs no filter.
    All,
    /// Those of this route and relay.
    Own,
    OwnExceptUnwanted,
}

/// Which of the planner's scan ranges limits a sampled read.
#[derive(Debug, Clone, Copy)]
enum RangeKind {
    Unlimited,
    Normal,
    Short,
}

/// What a successful sampled read has found.
#[derive(Debug, Clone, Copy)]
pub(super) struct SampledOutcome {
    pub(super) end: ReadEnd,
    /// The number of events returned.
    pub(super) events: usize,
    pub(super) has_skipped_unwanted: bool,
    pub(super) elapsed: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(1);

    fn plan<'a>(
        planner: &Planner,
        unwanted: &'a Unwanted,
        watermark_lag: i64,
        now: Instant,
    ) -> Option<SampledPlan<'a>> {
        let inputs = ReadInputs { max_events: 100, max_bytes: 1_000, unwanted, is_filtered: false, watermark_lag };
        let bounds = QuickBounds { after: 0, excluded: Vec::new(), max_sequence: 1_000, needs_snapshot: false };
        match planner.plan(inputs, &ReadLimit::default(), || Some(bounds), now) {
            Plan::Quick(..) => None,
            Plan::Sampled(read) => Some(read),
        }
    }

    fn outcome(end: ReadEnd, has_skipped_unwanted: bool) -> SampledOutcome {
        SampledOutcome { end, events: 0, has_skipped_unwanted, elapsed: FAST }
    }

    #[test]
    fn reads_are_quick_after_catching_up_until_a_sample_is_due_or_one_fails() {
        let (now, none) = (Instant::now(), Unwanted::default());
        let mut planner = Planner::new(now);
        let first = plan(&planner, &none, 0, now).unwrap();
        assert_eq!(first.max_ids, None);
        planner.record_sampled_success(first, outcome(ReadEnd::EndOfLookBack, false));
        for (lag, seconds, is_quick) in [(0, 600, true), (1, 59, true), (1, 60, false), (32, 4, true), (32, 5, false)] {
            let read = plan(&planner, &none, lag, now + Duration::from_secs(seconds));
            assert_eq!(read.is_none(), is_quick, "{lag} IDs behind after {seconds} s");
        }
        planner.record_quick_start();
        assert!(plan(&planner, &none, 0, now).is_some());
        planner.record_sampled_failure();
        assert!(plan(&planner, &none, 0, now).unwrap().max_ids.is_some(), "dead rows may have caused the failure");
    }

    #[test]
    fn spilled_events_bring_the_next_sample_forward() {
        let now = Instant::now();
        let none = Unwanted::default();
        let mut planner = Planner::new(now);
        planner.record_quick_success(1);

        planner.record_spilled(MAX_SPILLED_PER_SAMPLE - 1);
        assert!(plan(&planner, &none, 100, now).is_none());
        planner.record_spilled(1);
        assert!(plan(&planner, &none, 100, now).is_some());
        assert!(plan(&planner, &none, 0, now).is_none(), "the watermark has passed them");

        planner.record_sample(now);
        assert!(plan(&planner, &none, 100, now).is_none());
    }

    /// A range that grew over a hole may hold too many rows to scan within the timeout, however often it is tried.
    #[test]
    fn failed_read_is_repeated_with_the_narrowest_range() {
        let now = Instant::now();
        let none = Unwanted::default();
        let mut planner = Planner::new(now);
        planner.record_sampled_failure();
        let narrowest = plan(&planner, &none, 0, now).unwrap();

        planner.record_sampled_success(narrowest, outcome(ReadEnd::RangeLimit(1), false));
        assert!(plan(&planner, &none, 0, now).unwrap().max_ids > narrowest.max_ids);

        planner.record_sampled_failure();
        assert_eq!(plan(&planner, &none, 0, now).unwrap().max_ids, narrowest.max_ids);
    }

    #[test]
    fn skipping_reads_use_the_long_range_only_to_cross_unused_ids() {
        let now = Instant::now();
        let unwanted = Unwanted { keys: vec![7], above: 0 };
        let mut planner = Planner::new(now);
        let mut ranges = Vec::new();
        for has_skipped in [true, false, true, true] {
            let read = plan(&planner, &unwanted, 0, now).unwrap();
            ranges.extend(read.max_ids);
            planner.record_sampled_success(read, outcome(ReadEnd::RangeLimit(1), has_skipped));
        }
        assert_eq!(ranges, [10_000, 20_000, 100_000, 40_000]);
    }
}
