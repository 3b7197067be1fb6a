//! Adds the values of a TOML file to the configuration.
//!
//! [`FileReader`] walks the document and gives `MergedValues` each value under its path, with the line on which it was
//! set. It checks only the shape of the top-level tables and of lists such as `[[route]]`. Unknown keys and invalid
//! values are reported later, in the same way as for environment variables and flags.
//!
//! A path keeps the list indexes apart from the dotted name, and a destination uses the same names as a route:
//!
//! ```text
//! route[1].kafka.topic            KeyPath { route: 1, key: "route.kafka.topic" }
//! route[1].destination[0].format  KeyPath { route: 1, destination: 0, key: "route.format" }
//! ```

use toml::de::{DeArray, DeTable, DeValue};

use super::merged::MergedValues;
use super::path::{KeyPath, MAX_LIST_ITEMS};
use super::raw::{Raw, RawEntry};
use super::{layers, placement, source_keys, toml_value};
use crate::admin::failure::problem::{InvalidInput, MAX_PROBLEMS, Origin};

/// Parses a configuration file. Errors never quote its text, which may contain secrets.
pub(super) fn add(merged: &mut MergedValues, file_name: &str, text: &str) {
    let line_breaks = text.match_indices('\n').map(|(offset, _)| offset).collect();
    let mut reader = FileReader { merged, file_name, text, line_breaks };

    let (document, errors) = DeTable::parse_recoverable(text);
    if errors.is_empty() {
        reader.add_document(document.get_ref());
    }
    for error in &errors {
        reader.report_syntax_error(error);
    }
}

/// Walks a document, and records the line of each value.
struct FileReader<'a> {
    merged: &'a mut MergedValues,
    file_name: &'a str,
    text: &'a str,
    /// The offset of each `\n` in `text`.
    line_breaks: Vec<usize>,
}

impl FileReader<'_> {
    fn add_document(&mut self, document: &DeTable<'_>) {
        for (name, content) in document {
            if self.merged.problems.len() > MAX_PROBLEMS {
                break;
            }

            let origin = self.origin(name.span().start);
            if name.get_ref() == "source" {
                self.merged.report_fatal(placement::source_without_consumer(&KeyPath::top_level("source"), &origin));
            } else if let Err(problem) = self.add_section(name.get_ref(), content.get_ref()) {
                self.merged.problems.push(problem.at(&origin));
            }
        }
    }

    /// Adds a top-level table, or a top-level list of tables.
    fn add_section(&mut self, name: &str, content: &DeValue<'_>) -> Result<(), InvalidInput> {
        if !self.merged.registry.table_names().any(|known| known == name) {
            return Err(self.unknown_section(name, content));
        }

        let path = KeyPath::top_level(name);
        let must_be_list = matches!(name, "route" | "consumer");
        match content {
            DeValue::Array(items) if name == "route" => self.add_list(List::Routes, &path, items),
            DeValue::Array(items) if name == "consumer" => self.add_list(List::Consumers, &path, items),
            DeValue::Table(entries) if !must_be_list => self.add_table(&path, entries),
            _ => return Err(wrong_shape(name, content)),
        }
        Ok(())
    }

    /// Adds each table of a list such as `[[route]]`, under a path that has the table's index.
    fn add_list(&mut self, list: List, path: &KeyPath, items: &DeArray<'_>) {
        // The excess tables are dropped silently, because later validation rejects a list that is this long anyway.
        for (index, item) in items.iter().enumerate().take(MAX_LIST_ITEMS) {
            let table = list.item(path, index);
            let origin = self.origin(item.span().start);

            match item.get_ref() {
                DeValue::Table(entries) => {
                    self.merged.array_tables.insert(table.clone(), origin);
                    self.add_table(&table, entries);
                }
                _ => self.merged.problems.push(InvalidInput::new(table.to_string(), "is not a table").at(&origin)),
            }
        }
    }

    /// Adds the entries of one table, and descends into its lists and subtables.
    ///
    /// The table's own entries are added together, as one layer, so that `MergedValues` can find keys that contradict
    /// each other, such as `url` and `url_file`.
    fn add_table(&mut self, table: &KeyPath, entries: &DeTable<'_>) {
        let mut layer = Vec::new();
        for (name, value) in entries {
            let path = table.child(name.get_ref());
            let origin = self.origin(name.span().start);

            match self.classify(&path, value.get_ref()) {
                Content::List(list, items) => self.add_list(list, &path, items),
                Content::Subtable(subtable) => {
                    self.add_table(&path, subtable);
                    // Record the table itself too, because even an empty one selects a broker.
                    layer.push((path, RawEntry { raw: Raw::Table, origin }));
                }
                Content::Value(raw) => layer.push((path, RawEntry { raw, origin })),
            }
        }

        layers::add(self.merged, layer);
    }

    fn classify<'v, 'i>(&self, path: &KeyPath, value: &'v DeValue<'i>) -> Content<'v, 'i> {
        if let DeValue::Array(items) = value
            && let Some(list) = List::nested_at(path)
        {
            return Content::List(list, items);
        }

        // A key such as `headers` takes a whole table or array as its value. That is passed on as text, without a TOML
        // type to check, just as if an environment variable had set it.
        if let Some(definition) = self.merged.registry.find(&path.key)
            && let Some(text) = toml_value::to_variable_text(definition.key.kind, value)
        {
            return Content::Value(Raw::Untyped(text));
        }

        match value {
            DeValue::Table(subtable) if self.is_subtable(path) => Content::Subtable(subtable),
            _ => Content::Value(toml_value::to_raw(value)),
        }
    }

    /// Whether the path is that of a table whose entries are keys of their own: a route's `match` filter, or the broker
    /// table of a source, route or destination.
    fn is_subtable(&self, path: &KeyPath) -> bool {
        // A destination has no filter of its own.
        let is_filter = path.key == "route.match" && !path.is_in_destination();
        is_filter || source_keys::is_table(&path.key) || self.merged.registry.broker_named_by(&path.key).is_some()
    }

    /// Returns the error for an unknown top-level name, which suggests the nearest known one.
    fn unknown_section(&self, name: &str, content: &DeValue<'_>) -> InvalidInput {
        let registry = &self.merged.registry;
        if matches!(content, DeValue::Table(_) | DeValue::Array(_)) {
            return InvalidInput::new(name, "unknown table").nearest(name, registry.table_names());
        }

        let problem = InvalidInput::new(name, "is outside any table");
        match registry.keys().find(|key| key.name == name) {
            Some(key) => problem.remedy(format!("did you mean `{}`?", KeyPath::top_level(key.full_name()))),
            None => problem.nearest(name, registry.keys().map(|key| key.name)),
        }
    }

    fn report_syntax_error(&mut self, error: &toml::de::Error) {
        let mut problem = format!("invalid TOML: {}", error.message());
        if error.message() == "duplicate key"
            && let Some(span) = error.span()
            && let Some(key) = self.text.get(span)
        {
            problem = format!("{problem} `{}`", key.escape_debug());
        }

        let origin = self.origin(error.span().map_or(0, |span| span.start));
        self.merged.report_fatal(InvalidInput::new("syntax", problem).at(&origin));
    }

    /// Returns the file and line of a byte offset.
    fn origin(&self, offset: usize) -> Origin {
        let line = self.line_breaks.partition_point(|line_break| *line_break < offset) + 1;
        Origin::File(self.file_name.to_owned(), line)
    }
}

/// Returns the error for a known top-level name whose content has the wrong shape. Each message states the shape that
/// the name must have, and not the one that was found.
fn wrong_shape(name: &str, found: &DeValue<'_>) -> InvalidInput {
    match (name, found) {
        ("route" | "consumer", DeValue::Table(_)) => {
            InvalidInput::new(name, "is a list").remedy(format!("write `[[{name}]]`"))
        }
        _ => InvalidInput::new(name, "is a table, not a value"),
    }
}

/// What an entry of a table is.
enum Content<'v, 'i> {
    /// A list of tables, such as `[[route.destination]]`.
    List(List, &'v DeArray<'i>),
    /// A table whose entries are keys of their own, such as `[route.kafka]`.
    Subtable(&'v DeTable<'i>),
    /// The value of one key. That can be a table too, as for `headers`.
    Value(Raw),
}

/// An array of tables whose indexes are part of a [`KeyPath`].
#[derive(Clone, Copy)]
enum List {
    Consumers,
    Sources,
    Routes,
    Destinations,
}

impl List {
    /// The list that a consumer or route has at this path.
    fn nested_at(path: &KeyPath) -> Option<Self> {
        match path.key.as_str() {
            "consumer.source" => Some(Self::Sources),
            "consumer.route" => Some(Self::Routes),
            // A destination has no destinations of its own.
            "route.destination" if !path.is_in_destination() => Some(Self::Destinations),
            _ => None,
        }
    }

    /// The path of one table of the list at `path`. It has the indexes of the enclosing lists, and its own.
    fn item(self, path: &KeyPath, index: usize) -> KeyPath {
        match self {
            Self::Consumers => KeyPath { consumer: Some(index), ..path.with_full_key("consumer") },
            // The keys of a consumer's sources and routes have no `consumer.` prefix, only the consumer's index.
            Self::Sources => KeyPath { source: Some(index), ..path.with_full_key("source") },
            Self::Routes => KeyPath { route: Some(index), ..path.with_full_key("route") },
            // A destination uses the keys of a route. Only the index tells it apart.
            Self::Destinations => KeyPath { destination: Some(index), ..path.with_full_key("route") },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::settings::registry::Registry;

    #[test]
    fn every_known_section_is_accepted_in_the_config_file() {
        let registry = || Registry::new(crate::cli::brokers::ALL, &[]);
        for path in registry().known_keys() {
            let (table, _) = path.split_once('.').unwrap();
            let text = match table {
                "route" | "consumer" => format!("[[{table}]]"),
                "source" => "[[consumer]]\n[[consumer.source]]".to_owned(),
                _ => format!("[{table}]"),
            };
            let mut merged = MergedValues { registry: registry(), ..MergedValues::default() };
            add(&mut merged, "outbox.toml", &text);
            assert!(merged.problems.is_empty(), "{path}: {:?}", merged.problems);
        }
    }
}
