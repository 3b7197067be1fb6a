//! Wire timestamps: RFC 3339 in UTC with six fractional digits.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SECONDS_PER_DAY: i128 = 86_400;
const MICROS_PER_DAY: i128 = SECONDS_PER_DAY * 1_000_000;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// The Gregorian calendar repeats after an *era* of 400 years.
const DAYS_PER_ERA: i128 = 146_097;

/// The days from 0000-03-01, when an era began, to 1970-01-01.
const DAYS_BEFORE_UNIX_EPOCH: i128 = 719_468;

/// Writes a time as `2026-11-30T17:17:57.000001Z`.
///
/// Never fails. As in ISO 8601, years after 9999 get a plus sign and extra digits, and years before 0 a minus sign.
/// PostgreSQL stores years from -4713 to 294276.
#[must_use]
pub fn rfc3339_micros(time: SystemTime) -> String {
    let micros = unix_micros(time);
    let date = Date::from_unix_days(micros.div_euclid(MICROS_PER_DAY));
    let micros_of_day = saturating_abs(micros.rem_euclid(MICROS_PER_DAY));
    let seconds_of_day = micros_of_day / 1_000_000;

    // This runs once per event, and `format!` with padding is several times slower.
    let mut text = String::with_capacity(30);
    if date.year < 0 {
        text.push('-');
    } else if date.year > 9999 {
        text.push('+');
    }

    push_field(&mut text, saturating_abs(date.year), 4, '-');
    push_field(&mut text, saturating_abs(date.month), 2, '-');
    push_field(&mut text, saturating_abs(date.day), 2, 'T');

    push_field(&mut text, seconds_of_day / 3600, 2, ':');
    push_field(&mut text, seconds_of_day / 60 % 60, 2, ':');
    push_field(&mut text, seconds_of_day % 60, 2, '.');
    push_field(&mut text, micros_of_day % 1_000_000, 6, 'Z');

    text
}

/// Parses the output of [`rfc3339_micros`] or any RFC 3339 timestamp with up to nine fractional digits. Returns `None`
/// for anything else, including a timestamp without an offset.
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let offset_start = time.find(['Z', 'z', '+', '-'])?;
    let (clock, offset) = time.split_at(offset_start);

    let days = parse_date(date)?.to_unix_days();
    let nanos_of_day = parse_clock(clock)?;
    let offset_seconds = parse_offset(offset)?;

    let local_midnight_unix_seconds = days * SECONDS_PER_DAY - offset_seconds;
    from_unix_nanos(local_midnight_unix_seconds * NANOS_PER_SECOND + nanos_of_day)
}

/// Appends a number with at least `width` digits, and the character that follows it.
fn push_field(text: &mut String, number: u64, width: u32, terminator: char) {
    push_padded(text, number, width);
    text.push(terminator);
}

/// Appends a decimal number with at least `width` digits. Recursion writes all digits but the last.
fn push_padded(text: &mut String, number: u64, width: u32) {
    if number >= 10 || width > 1 {
        push_padded(text, number / 10, width.saturating_sub(1));
    }
    text.push(char::from(b'0' + (number % 10) as u8));
}

/// Returns the absolute value, or `u64::MAX` if that is too large.
fn saturating_abs(number: i128) -> u64 {
    u64::try_from(number.unsigned_abs()).unwrap_or(u64::MAX)
}

/// Parses a date such as `2026-11-30` or `-4713-11-24`.
fn parse_date(text: &str) -> Option<Date> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (year, rest) = unsigned.split_once('-')?;
    let (month, day) = rest.split_once('-')?;

    // A year may have more than four digits only if it has a sign.
    let max_year_digits = if text.starts_with(['+', '-']) { 6 } else { 4 };
    let year = parse_digits(year, 4..=max_year_digits)?;
    let date = Date {
        year: if text.starts_with('-') { -year } else { year },
        month: parse_two_digits(month, 1..=12)?,
        day: parse_two_digits(day, 1..=31)?,
    };

    // A date that does not exist, such as February 30, converts back to a different date.
    let exists = Date::from_unix_days(date.to_unix_days()) == date;
    if exists { Some(date) } else { None }
}

/// Parses a time of day such as `17:17:57.25` into nanoseconds since midnight.
fn parse_clock(text: &str) -> Option<i128> {
    let (hour, rest) = text.split_once(':')?;
    let (minute, rest) = rest.split_once(':')?;
    let (second, fraction) = rest.split_once('.').unwrap_or((rest, "0"));

    let hour = parse_two_digits(hour, 0..=23)?;
    let minute = parse_two_digits(minute, 0..=59)?;
    let second = parse_two_digits(second, 0..=60)?; // 60 is a leap second
    let nanos = parse_fraction(fraction)?;

    Some((hour * 3600 + minute * 60 + second) * NANOS_PER_SECOND + nanos)
}

/// Parses the digits after the decimal point into nanoseconds.
fn parse_fraction(digits: &str) -> Option<i128> {
    let number = parse_digits(digits, 1..=9)?;
    let omitted_zeros = u32::try_from(9 - digits.len()).ok()?;
    Some(number * 10_i128.pow(omitted_zeros))
}

/// Parses `Z`, or an offset such as `-08:00`, into seconds ahead of UTC.
fn parse_offset(text: &str) -> Option<i128> {
    if matches!(text, "Z" | "z") {
        return Some(0);
    }

    let (hours, minutes) = text.strip_prefix(['+', '-'])?.split_once(':')?;
    let seconds = parse_two_digits(hours, 0..=23)? * 3600 + parse_two_digits(minutes, 0..=59)? * 60;

    Some(if text.starts_with('-') { -seconds } else { seconds })
}

fn parse_two_digits(text: &str, values: RangeInclusive<i128>) -> Option<i128> {
    parse_digits(text, 2..=2).filter(|number| values.contains(number))
}

/// Parses a number that has no sign, and whose count of digits is among `lengths`.
fn parse_digits(text: &str, lengths: RangeInclusive<usize>) -> Option<i128> {
    if !lengths.contains(&text.len()) || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Returns the microseconds since the Unix epoch, which are negative for an earlier time.
fn unix_micros(time: SystemTime) -> i128 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => as_micros(after),
        Err(before) => -as_micros(before.duration()),
    }
}

fn as_micros(duration: Duration) -> i128 {
    i128::from(duration.as_secs()) * 1_000_000 + i128::from(duration.subsec_micros())
}

/// Returns `None` if `SystemTime` cannot represent the time.
fn from_unix_nanos(nanos: i128) -> Option<SystemTime> {
    let seconds = u64::try_from(nanos.abs() / NANOS_PER_SECOND).ok()?;
    let subsec_nanos = u32::try_from(nanos.abs() % NANOS_PER_SECOND).ok()?;
    let distance = Duration::new(seconds, subsec_nanos);

    if nanos < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) }
}

/// A date in the proleptic Gregorian calendar.
///
/// The conversions count years from March, so that the leap day is the last day of the year. From March on, every five
/// months have 153 days. The formulas are Howard Hinnant's `civil_from_days` and `days_from_civil`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Date {
    year: i128,
    month: i128,
    day: i128,
}

impl Date {
    /// Converts days since 1970-01-01 to a date.
    const fn from_unix_days(unix_days: i128) -> Self {
        let days = unix_days + DAYS_BEFORE_UNIX_EPOCH;
        let era = days.div_euclid(DAYS_PER_ERA);
        let day_of_era = days.rem_euclid(DAYS_PER_ERA);

        // Subtract the leap days so far, so that every year has 365 days. A leap day comes every 4 years (1,460 other
        // days), except every 100 years (36,524 days), but again on the last day of the era.
        let leap_days = day_of_era / 1460 - day_of_era / 36_524 + day_of_era / 146_096;
        let year_of_era = (day_of_era - leap_days) / 365;
        let day_of_year = day_of_era - days_before_year(year_of_era);

        // This is the inverse of `days_before_month`. March is month 0.
        let month_from_march = (5 * day_of_year + 2) / 153;
        let day = day_of_year - days_before_month(month_from_march) + 1;

        let year_from_march = era * 400 + year_of_era;
        let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
        let year = if month <= 2 { year_from_march + 1 } else { year_from_march };
        Self { year, month, day }
    }

    /// Converts the date to days since 1970-01-01.
    const fn to_unix_days(self) -> i128 {
        let year_from_march = if self.month <= 2 { self.year - 1 } else { self.year };
        let month_from_march = (self.month + 9) % 12;

        let era = year_from_march.div_euclid(400);
        let year_of_era = year_from_march.rem_euclid(400);
        let day_of_era = days_before_year(year_of_era) + days_before_month(month_from_march) + self.day - 1;

        era * DAYS_PER_ERA + day_of_era - DAYS_BEFORE_UNIX_EPOCH
    }
}

/// Counts the days from the start of an era to the start of one of its years.
const fn days_before_year(year_of_era: i128) -> i128 {
    365 * year_of_era + year_of_era / 4 - year_of_era / 100
}

/// Counts the days from March 1 to the start of a month. The formula gives the lengths 31, 30, 31, 30, 31, repeated.
const fn days_before_month(month_from_march: i128) -> i128 {
    (153 * month_from_march + 2) / 5
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_timestamps_round_trip() {
        let check = |micros: i128, text: &str| {
            let offset = Duration::from_micros(u64::try_from(micros.unsigned_abs()).unwrap());
            let time = if micros < 0 { UNIX_EPOCH - offset } else { UNIX_EPOCH + offset };
            assert_eq!(rfc3339_micros(time), text);
            assert_eq!(parse_rfc3339(text), Some(time), "{text}");
        };
        check(0, "1970-01-01T00:00:00.000000Z");
        check(-1, "1969-12-31T23:59:59.999999Z");
        check(951_782_400_000_000, "2000-02-29T00:00:00.000000Z");
        check(1_709_251_199_999_999, "2024-02-29T23:59:59.999999Z");
        check(4_107_542_400_000_000, "2100-03-01T00:00:00.000000Z");
        check(253_402_300_799_999_999, "9999-12-31T23:59:59.999999Z");
        check(253_402_300_800_000_000, "+10000-01-01T00:00:00.000000Z");
        check(9_224_318_015_999_999_999, "+294276-12-31T23:59:59.999999Z");
        check(-210_866_803_200_000_000, "-4713-11-24T00:00:00.000000Z");
    }

    #[test]
    fn parser_accepts_rfc3339_variants_and_rejects_invalid_input() {
        let check = |text: &str, expected: &str| {
            assert_eq!(parse_rfc3339(text).map(rfc3339_micros).as_deref(), Some(expected), "{text}");
        };
        check("1985-04-12T23:20:50.52Z", "1985-04-12T23:20:50.520000Z");
        check("1996-12-19T16:39:57-08:00", "1996-12-20T00:39:57.000000Z");
        check("1990-12-31t23:59:60z", "1991-01-01T00:00:00.000000Z");
        check("1937-01-01 12:00:27.87+00:20", "1937-01-01T11:40:27.870000Z");
        check("2024-02-29T00:00:00.123456789Z", "2024-02-29T00:00:00.123456Z");
        for text in [
            "",
            "Z",
            "2024",
            "2023-02-29T00:00:00Z",
            "2024-13-01T00:00:00Z",
            "2024-01-00T00:00:00Z",
            "2024-01-01T24:00:00Z",
            "2024-01-01T00:00:00",
            "2024-01-01T00:00:00+1",
            "2024-01-01T00:00:00+ü:00",
            "2024-01-01T00:00:00Zz",
            "2024-01-01T00:00:00Z01:00",
            "2024-01-01T00:00:00.Z",
            "2024-01-01T00:00:00.1234567890Z",
            "2024-01-01T0:00:00Z",
            "12024-01-01T00:00:00Z",
            "+1234567-01-01T00:00:00Z",
            "+-024-01-01T00:00:00Z",
            "--024-01-01T00:00:00Z",
            "２０２４-01-01T00:00:00Z",
        ] {
            assert_eq!(parse_rfc3339(text), None, "{text}");
        }
    }
}
