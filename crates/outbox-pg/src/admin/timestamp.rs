//! Converts times and durations, which statements take and return as microseconds.

use std::time::{Duration, SystemTime};

/// Converts a time to microseconds since the Unix epoch, clamped to `0..=i64::MAX`.
pub(crate) fn micros(time: SystemTime) -> i64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}

/// Converts microseconds since the Unix epoch to a time. Manually edited rows can hold negative values, or values that
/// `SystemTime` cannot represent; the latter become the epoch.
pub(crate) fn system_time(micros: i64) -> SystemTime {
    let epoch = SystemTime::UNIX_EPOCH;
    let distance = Duration::from_micros(micros.unsigned_abs());
    let time = if micros < 0 { epoch.checked_sub(distance) } else { epoch.checked_add(distance) };
    time.unwrap_or(epoch)
}

/// Converts microseconds to a duration. Negative values, such as the time left on an expired lease, become zero.
pub(super) fn duration(micros: i64) -> Duration {
    Duration::from_micros(u64::try_from(micros).unwrap_or(0))
}

/// A column of microseconds. With `#[sqlx(try_from = "Micros")]`, a derived `FromRow` reads it as a time or a duration.
#[derive(sqlx::Type)]
#[sqlx(transparent)]
pub(crate) struct Micros(i64);

impl From<Micros> for SystemTime {
    fn from(micros: Micros) -> Self {
        system_time(micros.0)
    }
}

impl From<Micros> for Duration {
    fn from(micros: Micros) -> Self {
        duration(micros.0)
    }
}

/// Like [`Micros`], for a column that can be NULL.
#[derive(sqlx::Type)]
#[sqlx(transparent, no_pg_array)]
pub(super) struct OptionalMicros(Option<i64>);

impl From<OptionalMicros> for Option<SystemTime> {
    fn from(micros: OptionalMicros) -> Self {
        micros.0.map(system_time)
    }
}

impl From<OptionalMicros> for Option<Duration> {
    fn from(micros: OptionalMicros) -> Self {
        micros.0.map(duration)
    }
}
