//! Paths of configuration values, such as `relay.window`, or `route[1].rabbitmq.url` in the second `[[route]]`.
//!
//! A [`KeyPath`] has two parts. Its `key` is the full, dotted name under which the setting is defined, without indexes.
//! Its index fields say which item of each list holds the value:
//!
//! - `route[1].rabbitmq.url` has the key `route.rabbitmq.url` and route 1.
//! - `route[1].destination[0].format` has the key `route.format`, route 1 and destination 0.
//! - `consumer[2].source[0].url` has the key `source.url`, consumer 2 and source 0.
//!
//! So a destination or a consumer's route shares the definitions of `[[route]]`. A [`Scope`] is the indexes of one
//! route or destination, without a key.

use std::fmt;

/// The limit on the indexes of a list in the input. It exceeds the route limit, so that excess routes are reported as
/// too many routes instead of as unknown keys.
pub(super) const MAX_LIST_ITEMS: usize = 1000;

/// The path of a configuration value. Each index is zero-based, and `None` for a key outside such a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyPath {
    pub(crate) consumer: Option<usize>,
    pub(crate) source: Option<usize>,
    pub(crate) route: Option<usize>,
    pub(crate) destination: Option<usize>,
    /// The full name of the key's definition, without indexes, such as `route.window`.
    pub(crate) key: String,
}

impl KeyPath {
    /// The path of a key outside all lists, such as `relay.window`.
    pub(crate) fn top_level(full_key: impl Into<String>) -> Self {
        Self { key: full_key.into(), ..Self::default() }
    }

    /// The path of a `[[consumer]]` table.
    pub(crate) fn of_consumer(index: usize) -> Self {
        Self { consumer: Some(index), key: "consumer".to_owned(), ..Self::default() }
    }

    /// The path of a `[[consumer.source]]` table.
    pub(crate) fn of_source(consumer: usize, source: usize) -> Self {
        Self { consumer: Some(consumer), source: Some(source), key: "source".to_owned(), ..Self::default() }
    }

    /// The path of a whole list of routes: `consumer[1].route`, or `route` if they belong to no consumer.
    pub(crate) fn of_route_list(consumer: Option<usize>) -> Self {
        Self { consumer, key: "route".to_owned(), ..Self::default() }
    }

    /// Replaces the whole key and keeps the indexes: `route[1].window` with `route.url` becomes `route[1].url`.
    pub(crate) fn with_full_key(&self, full_key: impl Into<String>) -> Self {
        Self { key: full_key.into(), ..*self }
    }

    /// Appends to the key: `route[1].kafka` with `topic` becomes `route[1].kafka.topic`.
    pub(crate) fn child(&self, relative_key: &str) -> Self {
        self.with_full_key(format!("{}.{relative_key}", self.key))
    }

    pub(crate) fn with_file_suffix(&self) -> Self {
        self.with_full_key(format!("{}_file", self.key))
    }

    pub(crate) fn without_file_suffix(&self) -> Self {
        self.with_full_key(self.key.strip_suffix("_file").unwrap_or(&self.key))
    }

    /// The consumer's index, if this is the path of a `[[consumer]]` table itself.
    pub(crate) fn as_consumer_index(&self) -> Option<usize> {
        if self.key == "consumer" { self.consumer } else { None }
    }

    /// Whether this is the path of a `[[route.destination]]`, or of a key in one.
    pub(crate) const fn is_in_destination(&self) -> bool {
        self.destination.is_some()
    }

    /// Whether this is a path such as `source.url`, which is invalid because every source belongs to a consumer.
    pub(crate) fn is_source_without_consumer(&self) -> bool {
        self.first_segment() == "source" && self.consumer.is_none()
    }

    /// The route or destination that the key belongs to.
    pub(crate) fn scope(&self) -> Option<Scope> {
        Some(Scope { consumer: self.consumer, route: self.route?, destination: self.destination })
    }

    /// Parses `relay.window`, `route[1].window` or `consumer.0.route.1.window`. If the first segment has no index, as
    /// in `route.window`, the whole text becomes the key of a path without indexes.
    pub(crate) fn parse(text: &str) -> Self {
        if let Some((consumer, below)) = split_index(text, "consumer") {
            Self::parse_in_consumer(consumer, below)
        } else if let Some((route, below)) = split_index(text, "route") {
            Self::parse_in_route(Scope::of_route(None, route), below)
        } else {
            Self::top_level(text)
        }
    }

    /// Parses a path within a consumer: `name`, `route[1].window` or `source.0.url`.
    fn parse_in_consumer(consumer: usize, text: &str) -> Self {
        if let Some((route, below)) = split_index(text, "route") {
            Self::parse_in_route(Scope::of_route(Some(consumer), route), below)
        } else if let Some((source, below)) = split_index(text, "source") {
            Self::of_source(consumer, source).child(below)
        } else {
            Self::of_consumer(consumer).child(text)
        }
    }

    /// Parses a path within a route: `window`, `destination[1].name` or `destination.1.name`.
    pub(crate) fn parse_in_route(route: Scope, text: &str) -> Self {
        match split_index(text, "destination") {
            Some((index, below)) => Scope { destination: Some(index), ..route }.path(below),
            None => route.path(text),
        }
    }

    /// The name of the environment variable for this path, such as `OUTBOX__ROUTE__0__WINDOW`. A variable needs an
    /// index for each list, so a missing index becomes 0.
    pub(crate) fn variable(&self) -> String {
        let mut complete = self.clone();
        match self.first_segment() {
            "consumer" => complete.consumer = self.consumer.or(Some(0)),
            "route" => complete.route = self.route.or(Some(0)),
            "source" => {
                complete.consumer = self.consumer.or(Some(0));
                complete.source = self.source.or(Some(0));
            }
            _ => {}
        }

        let dotted = complete.render(Notation::Dots);
        format!("OUTBOX__{}", dotted.to_uppercase().replace('.', "__"))
    }

    /// Writes the path as a user would, by putting the indexes into the key. The key `route.format` with route 1 and
    /// destination 0 becomes `route[1].destination[0].format`. Indexes that do not apply to the key are left out.
    fn render(&self, notation: Notation) -> String {
        let first = self.first_segment();
        if !matches!(first, "consumer" | "source" | "route") {
            return self.key.clone();
        }

        let mut segments = Vec::new();
        if first != "route" || self.consumer.is_some() {
            segments.push(notation.item("consumer", self.consumer));
        }
        if first == "source" {
            segments.push(notation.item("source", self.source));
        }
        if first == "route" {
            segments.push(notation.item("route", self.route));
            if self.is_in_destination() {
                segments.push(notation.item("destination", self.destination));
            }
        }

        segments.extend(self.key.split('.').skip(1).map(str::to_owned));
        segments.join(".")
    }

    /// The key up to its first dot, such as `route` for `route.kafka.topic`.
    fn first_segment(&self) -> &str {
        self.key.split_once('.').map_or(&self.key, |(first, _)| first)
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(Notation::Brackets))
    }
}

/// A table that says where events are published: a `[[route]]` or one of its `[[route.destination]]` tables. Each has a
/// broker table, such as `[route.kafka]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    pub(crate) consumer: Option<usize>,
    pub(crate) route: usize,
    pub(crate) destination: Option<usize>,
}

impl Scope {
    pub(crate) const fn of_route(consumer: Option<usize>, route: usize) -> Self {
        Self { consumer, route, destination: None }
    }

    pub(crate) const fn is_destination(self) -> bool {
        self.destination.is_some()
    }

    /// The route, or the destination's route.
    pub(crate) const fn whole_route(self) -> Self {
        Self { destination: None, ..self }
    }

    /// The path of a key within the table: `kafka.topic` in route 1 becomes `route[1].kafka.topic`.
    pub(crate) fn path(self, relative_key: &str) -> KeyPath {
        self.table().child(relative_key)
    }

    /// The path of the table itself.
    pub(crate) fn table(self) -> KeyPath {
        KeyPath { route: Some(self.route), destination: self.destination, ..KeyPath::of_route_list(self.consumer) }
    }

    /// The table's name in a TOML header.
    pub(crate) const fn header(self) -> &'static str {
        match (self.consumer, self.destination) {
            (None, None) => "route",
            (None, Some(_)) => "route.destination",
            (Some(_), None) => "consumer.route",
            (Some(_), Some(_)) => "consumer.route.destination",
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.table().fmt(f)
    }
}

/// How an index is written.
#[derive(Clone, Copy)]
enum Notation {
    /// `route[1]`
    Brackets,
    /// `route.1`
    Dots,
}

impl Notation {
    fn item(self, list: &str, index: Option<usize>) -> String {
        let Some(index) = index else { return list.to_owned() };
        match self {
            Self::Brackets => format!("{list}[{index}]"),
            Self::Dots => format!("{list}.{index}"),
        }
    }
}

/// Splits `list[1].rest` or `list.1.rest` into the index and the rest.
fn split_index<'a>(text: &'a str, list: &str) -> Option<(usize, &'a str)> {
    let rest = text.strip_prefix(list)?;
    let (index, below) = match rest.strip_prefix('[') {
        Some(rest) => rest.split_once("].")?,
        None => rest.strip_prefix('.')?.split_once('.')?,
    };
    Some((parse_index(index)?, below))
}

/// Parses an index in canonical form only, so that `00` and `+0` are not aliases of `0`.
fn parse_index(text: &str) -> Option<usize> {
    text.parse().ok().filter(|number: &usize| number.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_paths_are_parsed_displayed_and_mapped_to_environment_variables() {
        let check = |text: &str, shown: &str, variable: &str| {
            let path = KeyPath::parse(text);
            assert_eq!((path.to_string().as_str(), path.variable().as_str()), (shown, variable));
        };
        check("relay.window", "relay.window", "OUTBOX__RELAY__WINDOW");
        check("route[1].window", "route[1].window", "OUTBOX__ROUTE__1__WINDOW");
        check("route.1.window", "route[1].window", "OUTBOX__ROUTE__1__WINDOW");
        check("route[12].rabbitmq.url", "route[12].rabbitmq.url", "OUTBOX__ROUTE__12__RABBITMQ__URL");
        check("route.rabbitmq.url", "route.rabbitmq.url", "OUTBOX__ROUTE__0__RABBITMQ__URL");
        check("route.1.destination.2.name", "route[1].destination[2].name", "OUTBOX__ROUTE__1__DESTINATION__2__NAME");
        check("consumer.1.name", "consumer[1].name", "OUTBOX__CONSUMER__1__NAME");
        check("consumer.1.source.2.url", "consumer[1].source[2].url", "OUTBOX__CONSUMER__1__SOURCE__2__URL");
        check("consumer[1].route[2].name", "consumer[1].route[2].name", "OUTBOX__CONSUMER__1__ROUTE__2__NAME");
        check("source.url", "consumer.source.url", "OUTBOX__CONSUMER__0__SOURCE__0__URL");
        check("route[01].window", "route[01].window", "OUTBOX__ROUTE[01]__WINDOW");
        check("route[x].window", "route[x].window", "OUTBOX__ROUTE[X]__WINDOW");
    }
}
