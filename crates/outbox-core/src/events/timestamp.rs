//! Wire timestamps: RFC 3339 in UTC with six fractional digits.
//!
//! PostgreSQL stores years from -4713 to 294276, but `jiff` stops at 9999. The Gregorian calendar repeats after an era
//! of 400 years, so both directions move a time by whole eras, which changes only its year.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::fmt::temporal::DateTimePrinter;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

const YEARS_PER_ERA: i64 = 400;
const SECONDS_PER_ERA: i64 = 146_097 * 86_400;
const MICROS_PER_ERA: i128 = SECONDS_PER_ERA as i128 * 1_000_000;

const PRINTER: DateTimePrinter = DateTimePrinter::new().precision(Some(6));

/// Writes a time as `2026-11-30T17:17:57.000001Z`.
///
/// Never fails. As in ISO 8601, years after 9999 get a plus sign and extra digits, and years before 0 a minus sign.
#[must_use]
pub fn rfc3339_micros(time: SystemTime) -> String {
    let micros = unix_nanos(time) / 1000;

    let eras = micros.div_euclid(MICROS_PER_ERA);
    let moved = Timestamp::UNIX_EPOCH + SignedDuration::from_micros_i128(micros.rem_euclid(MICROS_PER_ERA));
    let mut text = PRINTER.timestamp_to_string(&moved);

    if eras != 0 {
        let year = i128::from(Offset::UTC.to_datetime(moved).year()) + eras * i128::from(YEARS_PER_ERA);
        let written = if (0..=9999).contains(&year) { format!("{year:04}") } else { format!("{year:+05}") };
        text.replace_range(.."YYYY".len(), &written);
    }
    text
}

/// Parses the output of [`rfc3339_micros`] or any RFC 3339 timestamp with up to nine fractional digits. It also accepts
/// ISO 8601's other offsets, such as `+02` and `+0530`. Returns `None` for a timestamp without seconds or an offset.
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    let (year, rest) = split_year(text)?;

    // `jiff` would also accept a time without seconds or colons.
    let clock = rest.as_bytes().get("-MM-DDT".len()..)?;
    let [_, _, b':', _, _, b':', from_seconds @ ..] = clock else { return None };

    let eras = year.div_euclid(YEARS_PER_ERA);
    let moved: Timestamp = format!("{:04}{rest}", year.rem_euclid(YEARS_PER_ERA)).parse().ok()?;

    // `jiff` reads a leap second as the second before it. PostgreSQL reads it as the one after it.
    let leap_second = i64::from(from_seconds.starts_with(b"60"));
    let since_epoch = moved.as_duration() + SignedDuration::from_secs(eras * SECONDS_PER_ERA + leap_second);

    let distance = since_epoch.unsigned_abs();
    if since_epoch.is_negative() { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) }
}

/// Returns the year and the text after it. A year has four digits, or up to six after a sign.
fn split_year(text: &str) -> Option<(i64, &str)> {
    let lengths = if text.starts_with(['+', '-']) { 5..=7 } else { 4..=4 };
    let length = 1 + text.get(1..)?.find('-')?;
    if !lengths.contains(&length) {
        return None;
    }

    let (year, rest) = text.split_at(length);
    Some((year.parse().ok()?, rest))
}

/// Returns the nanoseconds since 1970, which are negative for an earlier time.
pub(super) fn unix_nanos(time: SystemTime) -> i128 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        check(-62_167_219_200_000_000, "0000-01-01T00:00:00.000000Z");
        check(-62_167_219_200_000_001, "-0001-12-31T23:59:59.999999Z");
        check(12_622_780_799_999_999, "2369-12-31T23:59:59.999999Z");
        check(12_622_780_800_000_000, "2370-01-01T00:00:00.000000Z");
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
        check("1990-12-31T15:59:60.5-08:00", "1991-01-01T00:00:00.500000Z");
        check("9999-12-31T23:59:59-23:59", "+10000-01-01T23:58:59.000000Z");
        check("0000-01-01T00:00:00+23:59", "-0001-12-31T00:01:00.000000Z");
        check("+002024-01-01T00:00:00-00:00", "2024-01-01T00:00:00.000000Z");
        check("+10000-02-29T00:00:00Z", "+10000-02-29T00:00:00.000000Z");
        check("2024-01-01T05:30:00+0530", "2024-01-01T00:00:00.000000Z");
        for text in [
            "",
            "+10100-02-29T00:00:00Z",
            "2024-01-01T00:00Z",
            "2024-01-01T00+01:00",
            "2024-01-01T000000Z",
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
