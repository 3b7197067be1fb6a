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

/// Returns a string literal that holds the name of a database object, such as `'"schema"."table"'`.
pub(super) fn name_literal(parts: &[&str]) -> String {
    // Inside a string, PostgreSQL does not accept the Unicode escapes that `identifier` may produce.
    let quoted: Vec<String> = parts.iter().map(|part| format!("\"{}\"", part.replace('"', "\"\""))).collect();
    literal(&quoted.join("."))
}

/// Returns a JSON object as a string literal, with one member on each line.
pub(super) fn json_literal(object: &Map<String, Value>) -> String {
    let lines: Vec<String> =
        object.iter().map(|(key, value)| literal_body(&format!("  {}: {value}", Value::from(key.as_str())))).collect();
    format!("E'{{\n{}\n}}'", lines.join(",\n"))
}

fn literal_body(text: &str) -> String {
    escaped(&text.replace('\'', "''"), "\\u")
}

/// Doubles backslashes, and writes each control character as `prefix` and four hexadecimal digits.
fn escaped(text: &str, prefix: &str) -> String {
    let mut result = String::new();
    for c in text.chars() {
        match c {
            '\\' => result.push_str("\\\\"),
            c if c.is_control() => result.push_str(&format!("{prefix}{:04X}", u32::from(c))),
            c => result.push(c),
        }
    }
    result
}

/// Removes a template's header and replaces each `{name}` that has a value. Values are not scanned, so a name that
/// looks like a placeholder stays as it is.
pub(super) fn render(template: &str, values: &[(&str, String)]) -> String {
    let body = match template.split_once("\n\n") {
        Some((_header, body)) => body,
        None => template,
    };

    let mut parts = body.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if let Some((name, rest)) = part.split_once('}')
            && let Some((_, value)) = values.iter().find(|(known, _)| *known == name)
        {
            text.push_str(value);
            text.push_str(rest);
        } else {
            text.push('{');
            text.push_str(part);
        }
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
