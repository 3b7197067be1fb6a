//! Quotes names and values, and substitutes them into the script templates.
//!
//! Control characters are written as escapes. User text therefore never starts a new line, where it could leave a
//! comment, and never reaches a terminal as a control sequence.

use serde_json::{Map, Value};

/// Returns `name` as a quoted identifier.
pub(super) fn identifier(name: &str) -> String {
    let doubled = name.replace('"', "\"\"");
    if name.contains(char::is_control) {
        format!("U&\"{}\"", escaped(&doubled, "\\"))
    } else {
        format!("\"{doubled}\"")
    }
}

/// Returns `text` as a string literal that does not depend on `standard_conforming_strings`.
pub(super) fn literal(text: &str) -> String {
    let prefix = if text.contains(|c: char| c == '\\' || c.is_control()) { "E" } else { "" };
    format!("{prefix}'{}'", literal_body(text))
}

/// Returns a JSON object as a string literal, with one member on each line.
pub(super) fn json_literal(object: &Map<String, Value>) -> String {
    let member = |(key, value): (&String, &Value)| literal_body(&format!("  {}: {value}", Value::from(key.as_str())));
    format!("E'{{\n{}\n}}'", object.iter().map(member).collect::<Vec<_>>().join(",\n"))
}

fn literal_body(text: &str) -> String {
    escaped(&text.replace('\'', "''"), "\\u")
}

/// Doubles backslashes, and writes each control character as `prefix` and four hexadecimal digits.
fn escaped(text: &str, prefix: &str) -> String {
    let escape = |c: char| match c {
        '\\' => "\\\\".to_owned(),
        c if c.is_control() => format!("{prefix}{:04X}", u32::from(c)),
        c => c.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Removes a template's header and replaces each `{name}` that has a value. Values are not scanned, so a name that
/// looks like a placeholder stays as it is.
pub(super) fn render(template: &str, values: &[(&str, String)]) -> String {
    let body = template.split_once("\n\n").map_or(template, |(_, body)| body);
    let mut parts = body.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let known =
            |(name, value): &(&str, String)| Some(format!("{value}{}", part.strip_prefix(*name)?.strip_prefix('}')?));
        text.push_str(&values.iter().find_map(known).unwrap_or_else(|| format!("{{{part}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{identifier, literal, render};

    #[test]
    fn quoted_text_stays_on_one_line() {
        assert_eq!(identifier("a\"$$\\"), r#""a""$$\""#);
        assert_eq!(identifier("a\"\n\\"), r#"U&"a""\000A\\""#);
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literal("'\r\\"), r"E'''\u000D\\'");
    }

    #[test]
    fn values_are_not_scanned_for_placeholders() {
        let values = [("a", "{b}".to_owned()), ("b", "{a}".to_owned())];
        assert_eq!(render("-- Header.\n\n{a} '{}' {b} {ab}", &values), "{b} '{}' {a} {ab}");
    }
}
