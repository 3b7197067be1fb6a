//! Parsers for the durations, times, sizes and lists that operators write, with adapters for
//! `#[serde(deserialize_with = "…")]`.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::de::value::SeqAccessDeserializer;
use serde::de::{Deserialize as _, Deserializer, Error, SeqAccess, Unexpected, Visitor};

use crate::events::timestamp::parse_rfc3339;

// The lengths of the units of time, in milliseconds.
const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Durations, counted in milliseconds.
const DURATION: Quantity =
    Quantity { units: &[("ms", 1), ("s", SECOND), ("m", MINUTE), ("h", HOUR), ("d", DAY)], example: "50ms" };

/// Sizes, counted in bytes.
const SIZE: Quantity = Quantity {
    units: &[
        ("B", 1),
        ("KB", 1000),
        ("MB", 1_000_000),
        ("GB", 1_000_000_000),
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
    ],
    example: "64MiB",
};

/// Parses a duration such as `50ms`, `2s`, `5m`, `1h` or `7d`, or a sum such as `1h30m`.
///
/// # Errors
/// Returns a message if the number or unit is missing or invalid, or the value overflows.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_quantity(text, &DURATION).map(Duration::from_millis)
}

/// Formats a duration for [`parse_duration`], in the largest unit up to hours that gives an integer: `0s`, `90s`, `2m`,
/// `48h`. Values with sub-millisecond precision use the `Debug` format.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    if !duration.subsec_nanos().is_multiple_of(1_000_000) {
        return format!("{duration:?}");
    }

    let millis = duration.as_millis();
    if millis == 0 {
        return "0s".to_owned();
    }

    for (unit, factor) in [("h", HOUR), ("m", MINUTE), ("s", SECOND)] {
        let factor = u128::from(factor);
        if millis.is_multiple_of(factor) {
            return format!("{}{unit}", millis / factor);
        }
    }

    format!("{millis}ms")
}

/// Parses a size such as `512B`, `64KiB`, `16MiB` or `1GiB`. Also accepts the decimal units `KB`, `MB` and `GB`.
///
/// # Errors
/// Returns a message if the number or unit is missing or invalid, or the value overflows.
pub fn parse_size(text: &str) -> Result<usize, String> {
    let bytes = parse_quantity(text, &SIZE)?;
    usize::try_from(bytes).map_err(|_| "is too large".to_owned())
}

/// Formats a size for [`parse_size`].
#[must_use]
pub fn format_size(bytes: usize) -> String {
    for (unit, factor) in [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)] {
        if bytes > 0 && bytes.is_multiple_of(factor) {
            return format!("{}{unit}", bytes / factor);
        }
    }

    format!("{bytes}B")
}

/// Parses a date (`2026-12-01`), an RFC 3339 timestamp, or a timestamp as PostgreSQL prints it
/// (`2026-12-01 18:00:00+00`). Seconds are optional, and a value without an offset is UTC. Returns `None` for anything
/// else, including time zone names other than `UTC`.
#[must_use]
pub fn parse_time(text: &str) -> Option<SystemTime> {
    let text = text.trim();
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00"));
    let (clock, zone) = split_before(time, |c| !c.is_ascii_digit() && c != ':' && c != '.');

    let omitted_seconds = if clock.matches(':').count() == 1 { ":00" } else { "" };
    let offset = match zone.trim_start() {
        "" | "Z" | "z" | "UTC" => "Z",
        offset if offset.starts_with(['+', '-']) => offset,
        _ => return None,
    };
    parse_rfc3339(&format!("{date}T{clock}{omitted_seconds}{offset}"))
}

/// Splits a comma-separated list and trims each item. A blank string has no items. Empty items are kept so that
/// validation can report them.
#[must_use]
pub fn split(text: &str) -> Vec<String> {
    if text.trim().is_empty() {
        return Vec::new();
    }

    text.split(',').map(|part| part.trim().to_owned()).collect()
}

/// Deserializes a duration with [`parse_duration`].
///
/// # Errors
/// Fails unless the value is a string with an integer and a unit.
pub fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let expected = r#"a duration with its unit, such as "500ms", "5s", "2m" or "1h""#;
    deserializer.deserialize_str(QuantityVisitor { parse: parse_duration, expected })
}

/// Like [`duration`], for an optional field.
///
/// # Errors
/// As for [`duration`].
pub fn some_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    duration(deserializer).map(Some)
}

/// Deserializes a size with [`parse_size`], as a number of bytes.
///
/// # Errors
/// Fails unless the value is a string with an integer and a unit, and fits in a `usize`.
pub fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    let expected = r#"a size with its unit, such as "512B", "64KiB", "16MiB" or "1GiB""#;
    deserializer.deserialize_str(QuantityVisitor { parse: parse_size, expected })
}

/// Like [`bytes()`], for an optional field.
///
/// # Errors
/// As for [`bytes()`].
pub fn some_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<usize>, D::Error> {
    bytes(deserializer).map(Some)
}

/// Deserializes a list of strings or a comma-separated string.
///
/// # Errors
/// Fails on any other type.
pub fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    deserializer.deserialize_any(TextsVisitor)
}

/// A kind of value that is written with units.
struct Quantity {
    /// Each unit's name and its factor.
    units: &'static [(&'static str, u64)],
    /// A valid value, which error messages show.
    example: &'static str,
}

/// Parses one or more terms, each a whole number and a unit as in `1h30m`, and returns their sum.
fn parse_quantity(text: &str, quantity: &Quantity) -> Result<u64, String> {
    let Quantity { units, example } = *quantity;
    let text = text.trim();
    let mut rest = text;
    let mut total = 0;

    loop {
        let (number, after_number) = split_before(rest, |c| !c.is_ascii_digit() && c != '_');
        let (unit, after_unit) = split_before(after_number, |c| c.is_ascii_digit());
        let unit = unit.trim();

        if number.is_empty() {
            return Err(format!("`{text}` is not a whole number with a unit; write for example `{example}`"));
        }
        if unit.is_empty() {
            return Err(format!("`{text}` has no unit; use one of {}, for example `{example}`", unit_names(units)));
        }
        let Some(&(_, factor)) = units.iter().find(|(name, _)| *name == unit) else {
            return Err(format!("`{text}` has an unknown unit; use a whole number and one of {}", unit_names(units)));
        };

        total = add_term(total, number, factor).ok_or_else(|| format!("`{text}` is too large"))?;
        if after_unit.is_empty() {
            return Ok(total);
        }
        rest = after_unit;
    }
}

/// Returns `total + number × factor`, or `None` on overflow.
fn add_term(total: u64, number: &str, factor: u64) -> Option<u64> {
    let number: u64 = number.replace('_', "").parse().ok()?;
    number.checked_mul(factor)?.checked_add(total)
}

fn unit_names(units: &[(&str, u64)]) -> String {
    let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
    names.join(", ")
}

/// Splits the text before the first character that matches. If none does, the second part is empty.
fn split_before(text: &str, is_match: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(is_match).unwrap_or(text.len()))
}

struct QuantityVisitor<T> {
    parse: fn(&str) -> Result<T, String>,
    expected: &'static str,
}

impl<T> Visitor<'_> for QuantityVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        (self.parse)(text).map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
    }
}

struct TextsVisitor;

impl<'de> Visitor<'de> for TextsVisitor {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of strings, or a comma-separated string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<String>, E> {
        Ok(split(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Vec<String>, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_in_every_unit() {
        let check = |text: &str, millis: u64| assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
        check("50ms", 50);
        check("0s", 0);
        check(" 2 s ", 2000);
        check("5m", 300_000);
        check("1_0h", 36_000_000);
        check("7d", 604_800_000);
    }

    #[test]
    fn duration_terms_are_summed() {
        for (text, millis) in [("1h30m", 5_400_000), ("1d 12h", 129_600_000), ("1m1s1ms", 61_001)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for (text, problem) in [
            ("1h30", "no unit"),
            ("1 30m", "no unit"),
            ("1h-30m", "unknown unit"),
            ("1h30x", "unknown unit"),
            ("18446744073709551615ms1ms", "too large"),
        ] {
            assert!(parse_duration(text).unwrap_err().contains(problem), "{text}");
        }
    }

    #[test]
    fn parse_time_accepts_dates_and_postgresql_timestamps() {
        let midnight = parse_rfc3339("2026-12-01T00:00:00Z").unwrap();
        for text in [
            "2026-12-01",
            " 2026-12-01\n",
            "2026-12-01T00:00",
            "2026-12-01 00:00:00",
            "2026-12-01t00:00:00z",
            "2026-12-01 00:00:00 UTC",
            "2026-12-01 00:00:00+00",
            "2026-12-01 05:30:00.000000+05:30",
            "2026-12-01 05:30:00 +0530",
            "2026-11-30 16:00-08",
        ] {
            assert_eq!(parse_time(text), Some(midnight), "{text}");
        }
        for text in [
            "",
            "2026-12",
            "2026-02-30",
            "01/12/2026",
            "2026-12-01T",
            "2026-12-01 18",
            "2026-12-01 00:00:00 CET",
            "2026-12-01 00:00:00+1",
            "2026-12-01 00:00:00+01:",
            "2026-12-01 00:00:00+0ü",
            // An offset whose `+` has become a space, as happens to an unescaped `+` in a query string.
            "2026-12-01T00:00:00 02:00",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_parse_in_binary_and_decimal_units() {
        let check = |text: &str, bytes: usize| assert_eq!(parse_size(text), Ok(bytes));
        check("1B", 1);
        check("64MiB", 64 << 20);
        check("64MB", 64_000_000);
        check("1 GiB", 1 << 30);
    }

    #[test]
    fn parse_errors_describe_the_problem() {
        let check = |result: Result<String, String>, part: &str| {
            let error = result.unwrap_err();
            assert!(error.contains(part), "{error}");
        };
        let duration = |text: &str| parse_duration(text).map(format_duration);
        check(duration("50"), "`50` has no unit; use one of ms, s, m, h, d, for example `50ms`");
        check(duration(""), "not a whole number");
        check(duration("-5s"), "not a whole number");
        check(duration("5S"), "unknown unit");
        check(duration("18446744073709551615h"), "too large");
        check(duration("1.5s"), "unknown unit");
        check(duration("5 minutes"), "unknown unit");
        check(duration("99999999999999999999s"), "too large");
        check(parse_size("64").map(format_size), "no unit");
        check(parse_size("64mib").map(format_size), "unknown unit");
    }

    #[test]
    fn formatted_durations_and_sizes_round_trip() {
        for millis in [0, 1, 50, 1000, 1500, 60_000, 3_600_000, 86_400_000, 90_000_000] {
            let duration = Duration::from_millis(millis);
            assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }
        for bytes in [0, 1, 1023, 1024, 64 << 20, (1 << 30) + 1] {
            assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
        }
        assert_eq!(format_duration(Duration::from_secs(300)), "5m");
        assert_eq!(format_size(64 << 20), "64MiB");
    }

    #[test]
    fn format_duration_reproduces_canonical_input() {
        for text in ["0s", "1ms", "100ms", "1500ms", "30s", "90s", "2m", "36h", "48h", "18446744073709551615ms"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
        assert_eq!(format_duration(Duration::from_nanos(1500)), "1.5µs");
    }

    #[test]
    fn splitting_a_comma_separated_list_keeps_empty_items() {
        assert_eq!(split("a:1, b:2"), ["a:1", "b:2"]);
        assert_eq!(split("a:1,,b:2"), ["a:1", "", "b:2"]);
        assert_eq!(split("a:1,"), ["a:1", ""]);
        assert_eq!(split(" "), [""; 0]);
    }
}
