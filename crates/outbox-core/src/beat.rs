//! Periodic schedules with a phase offset, which keep many relays from polling at the same instant.

use std::time::Duration;

/// A periodic schedule with a fixed phase offset.
///
/// Timers that restart after each wakeup fall into step after a shared event, such as a notification, a VM pause or a
/// server restart. This schedule instead always fires at its own offset within the interval, and at most once per
/// interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Beat {
    interval: Duration,
    offset: Duration,
}

impl Beat {
    /// Creates a schedule that fires `random × interval` after the start of each interval. `random` is from 0 to 1.
    #[must_use]
    pub fn new(interval: Duration, random: f64) -> Self {
        Self { interval, offset: interval.mul_f64(random.clamp(0.0, 1.0)) }
    }

    /// Returns the time until the schedule next fires, given the time since the first interval began. The result is
    /// positive and at most one interval.
    #[must_use]
    pub fn pause(&self, elapsed: Duration) -> Duration {
        // Count from one interval before the first firing, so that the time is never negative.
        let shifted = elapsed + self.interval.saturating_sub(self.offset);
        let phase_nanos = shifted.as_nanos() % self.interval.as_nanos().max(1);
        let since_last_firing = Duration::from_nanos(u64::try_from(phase_nanos).unwrap_or(u64::MAX));

        self.interval.saturating_sub(since_last_firing)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn timer_fires_at_the_same_offset_in_every_interval() {
        let beat = Beat::new(SECOND, 0.3);
        let ms = Duration::from_millis;
        assert_eq!(beat.pause(ms(0)), ms(300));
        assert_eq!(beat.pause(ms(299)), ms(1));
        assert_eq!(beat.pause(ms(300)), SECOND);
        assert_eq!(beat.pause(ms(5_301)), ms(999));
        for random in [0.0, 1.0, -1.0, 7.0] {
            assert_eq!(Beat::new(SECOND, random).pause(ms(7_000)), SECOND, "{random}");
        }
        assert_eq!(Beat::new(Duration::ZERO, 0.5).pause(SECOND), Duration::ZERO);
    }

    #[test]
    fn timers_started_at_the_same_moment_fire_at_different_times_in_the_next_interval() {
        let woken = Duration::from_millis(12_345);
        let mut slots = HashMap::new();
        for number in 0..50 {
            let pause = Beat::new(SECOND, f64::from(number) / 50.0).pause(woken);
            assert!(pause > Duration::ZERO && pause <= SECOND, "{pause:?}");
            *slots.entry((woken + pause).as_millis() / 50).or_insert(0) += 1;
        }
        assert!(slots.values().all(|together| *together <= 3), "{slots:?}");
    }
}
