//! Formats numbers, durations and JSON as text. Pure.

use std::str::Chars;

use crate::admin::response::Count;
pub(super) use crate::problems::delays::duration;

/// Deeper JSON is not indented further, which bounds the size of the result.
const MAX_INDENT: usize = 12;

/// Rounds to an integer and adds thousands separators.
pub(super) fn rounded(value: f64) -> String {
    let mut text = format!("{value:.0}");
    let mut position = text.len();
    while position > 3 {
        position -= 3;
        text.insert(position, ',');
    }
    text
}

pub(super) fn number(value: u64) -> String {
    rounded(value as f64)
}

/// Formats a count with `+` if it is only a lower bound.
pub(super) fn count(count: &Count) -> String {
    let rows = number(count.rows);
    if count.exact { rows } else { format!("{rows}+") }
}

/// For example `1 event` or `10,000+ events`.
pub(super) fn counted(amount: &Count, noun: &str) -> String {
    let plural = if amount.rows == 1 && amount.exact { "" } else { "s" };
    format!("{} {noun}{plural}", count(amount))
}

/// Formats a count with `~` if it is inexact. Use it for estimates, not for lower bounds.
pub(super) fn estimate(count: &Count) -> String {
    let rows = number(count.rows);
    if count.exact { rows } else { format!("~{rows}") }
}

pub(super) fn rate(per_second: f64) -> String {
    if per_second < 10.0 { format!("{per_second:.1}/s") } else { rounded(per_second) + "/s" }
}

pub(super) fn bytes(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} B"),
        1_024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1_024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

/// Formats a value with `format`, or returns a dash if there is none.
pub(super) fn or_dash<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    match value {
        Some(value) => format(value),
        None => "–".to_owned(),
    }
}

/// Indents JSON without parsing it, so numbers, key order and duplicate keys are preserved and truncated input works.
///
/// It copies one character at a time. A line break goes before a character that follows an opening bracket or a comma,
/// and before a closing bracket.
pub(super) fn json(source: &str) -> String {
    let mut text = String::new();
    let mut depth = 0_usize;

    let mut chars = source.chars();
    while let Some(character) = chars.next() {
        if character.is_ascii_whitespace() {
            continue;
        }

        // The depth increases at the first character inside a bracket, not at the bracket itself.
        let follows_opening = text.ends_with(['{', '[']);
        let is_closing = matches!(character, '}' | ']');
        if follows_opening {
            depth += 1;
        }
        if is_closing {
            depth = depth.saturating_sub(1);
        }

        // An empty object or array stays on one line.
        let closes_empty = follows_opening && is_closing;
        if !closes_empty && (follows_opening || is_closing || text.ends_with(',')) {
            text.push('\n');
            text += &"  ".repeat(depth.min(MAX_INDENT));
        }

        text.push(character);
        match character {
            ':' => text.push(' '),
            '"' => copy_rest_of_string(&mut chars, &mut text),
            _ => {}
        }
    }

    text
}

/// Copies a JSON string up to and including its closing quote.
fn copy_rest_of_string(chars: &mut Chars<'_>, text: &mut String) {
    while let Some(character) = chars.next() {
        text.push(character);
        match character {
            '"' => return,
            // The escaped character may be a quote.
            '\\' => text.extend(chars.next()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_thousands_separators() {
        assert_eq!([0, 999, 1_000, 100_000, 1_234_567].map(number), ["0", "999", "1,000", "100,000", "1,234,567"]);
    }

    #[test]
    fn json_is_indented_without_changing_values() {
        let expected = "{\n  \"b\": 1.10,\n  \"a\": [\n    {},\n    \"x\\\", {\"\n  ]\n}";
        assert_eq!(json(r#"{"b" :1.10, "a":[{ },"x\", {"]}"#), expected);
        assert_eq!(json(r#"["cut o"#), "[\n  \"cut o");
        assert!(json(&"[".repeat(1_000)).len() < 30_000);
    }
}
