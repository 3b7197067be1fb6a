//! Prints a mapping as the TOML of a `[[capture.table]]` entry, for the user to paste into the configuration file.

use outbox_core::units::format_duration;

use crate::wal::{Epoch, Field, FieldSource, RowFilter, TableMapping};

/// Returns a `[[capture.table]]` entry that parses back to the same mapping.
#[must_use]
pub fn to_toml(mapping: &TableMapping) -> String {
    entry(mapping, &[])
}

/// Like [`to_toml`], but the `unresolved` keys, for which no column could be inferred, are printed as comments for the
/// user to fill in.
pub(super) fn entry(mapping: &TableMapping, unresolved: &[&str]) -> String {
    let mut lines = vec!["[[capture.table]]".to_owned(), pair("name", &quoted(&mapping.name))];
    lines.extend(field_lines(mapping, unresolved));
    lines.extend(option_lines(mapping));

    for &key in unresolved {
        lines.push(match key {
            "filter" => "# filter = { column = \"COLUMN\", equals = \"VALUE\" }".to_owned(),
            "time_zone" => "# time_zone = \"ZONE\"".to_owned(),
            _ => format!("# {key} = \"COLUMN\""),
        });
    }

    lines.join("\n") + "\n"
}

fn field_lines(mapping: &TableMapping, unresolved: &[&str]) -> Vec<String> {
    let mut lines = Vec::new();
    for field in Field::ALL {
        if field == Field::AggregateId && mapping.unordered {
            lines.push(pair("unordered", "true"));
        } else if !unresolved.contains(&field.name())
            && let Some(source) = mapping.source(field)
        {
            lines.push(pair(field.name(), &field_source(&source)));
        }
    }

    let headers = mapping.all_headers();
    if !headers.is_empty() {
        let pairs: Vec<_> = headers.iter().map(|(name, source)| pair(&quoted(name), &field_source(source))).collect();
        lines.push(pair("header_columns", &inline_table(&pairs)));
    }
    lines
}

/// Returns a line for each option that differs from its default.
fn option_lines(mapping: &TableMapping) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(filter) = &mapping.filter {
        lines.push(pair("filter", &row_filter(filter)));
    }
    if let Some(zone) = &mapping.time_zone {
        lines.push(pair("time_zone", &quoted(zone)));
    }

    if let Some(scope) = &mapping.id_scope {
        lines.push(pair("id_scope", &quoted(scope)));
    }
    if let Some(column) = &mapping.id_salt {
        lines.push(pair("id_salt", &quoted(column)));
    }

    if mapping.large_object {
        lines.push(pair("large_object", "true"));
    }
    if mapping.tombstone_on_null {
        lines.push(pair("tombstone_on_null", "true"));
    }
    if mapping.tombstone_on_empty {
        lines.push(pair("tombstone_on_empty", "true"));
    }

    if let Some(retention) = mapping.retention {
        lines.push(pair("retention", &quoted(&format_duration(retention))));
    }
    if !mapping.retention_key.is_empty() {
        lines.push(pair("retention_key", &list(&mapping.retention_key, quoted)));
    }
    lines
}

/// Prints a source as a column name if that says everything, and otherwise as an inline table.
fn field_source(source: &FieldSource) -> String {
    if let Some(column) = source.plain_column() {
        return quoted(column);
    }

    let mut pairs = Vec::new();
    if let Some(column) = &source.column {
        pairs.push(pair("column", &quoted(column)));
    }
    if !source.path.is_empty() {
        pairs.push(pair("path", &list(&source.path, path_step)));
    }
    if let Some(value) = &source.value {
        pairs.push(pair("value", &quoted(value)));
    }
    if let Some(epoch) = source.epoch {
        pairs.push(pair("epoch", &quoted(unit(epoch))));
    }
    if let Some(fallback) = &source.fallback {
        pairs.push(pair("fallback", &field_source(fallback)));
    }
    inline_table(&pairs)
}

fn row_filter(filter: &RowFilter) -> String {
    let mut pairs = vec![pair("column", &quoted(&filter.column))];
    if !filter.path.is_empty() {
        pairs.push(pair("path", &list(&filter.path, path_step)));
    }

    let equals = match filter.equals.as_slice() {
        [only] => quoted(only),
        all => list(all, quoted),
    };
    pairs.push(pair("equals", &equals));
    inline_table(&pairs)
}

const fn unit(epoch: Epoch) -> &'static str {
    match epoch {
        Epoch::Seconds => "seconds",
        Epoch::Milliseconds => "milliseconds",
        Epoch::Microseconds => "microseconds",
    }
}

/// Prints an array index as a number, and any other step as a string. `01` is not an index.
fn path_step(step: &str) -> String {
    let is_index = step.parse::<u16>().is_ok_and(|index| index.to_string() == step);
    if is_index { step.to_owned() } else { quoted(step) }
}

fn pair(key: &str, value: &str) -> String {
    format!("{key} = {value}")
}

fn list(items: &[String], print: impl Fn(&str) -> String) -> String {
    format!("[{}]", items.iter().map(String::as_str).map(print).collect::<Vec<_>>().join(", "))
}

fn inline_table(pairs: &[String]) -> String {
    format!("{{ {} }}", pairs.join(", "))
}

/// Quotes text. Control and invisible formatting characters are escaped, so that a terminal does not interpret them.
fn quoted(text: &str) -> String {
    let mut output = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => output.extend(['\\', c]),
            '\0'..='\u{1f}'
            | '\u{7f}'..='\u{9f}'
            | '\u{61c}'
            | '\u{200e}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => output += &format!("\\u{:04x}", u32::from(c)),
            _ => output.push(c),
        }
    }
    output + "\""
}
