//! Paths of configuration values, such as `relay.window`, or `route[1].rabbitmq.url` in the second `[[route]]`.

use std::fmt;

/// The keys of a `[[route.destination]]`, besides a broker table.
pub(crate) const DESTINATION_KEYS: [&str; 9] =
    ["name", "url", "url_file", "format", "cloudevents_source", "headers", "body", "content_type", QUEUE_KEY];

/// Keys of a route that a custom publisher may have as its name, because they are newer than custom publishers.
pub(crate) const REPLACEABLE_KEYS: [&str; 5] = ["url", "url_file", "headers", "body", "content_type"];

/// The keys of `[source]` that a `[[consumer]]` has for all its sources.
pub(crate) const CONSUMER_KEYS: [&str; 3] = ["name", "max_backlog", "inbox_retention"];

/// The one key that a destination has and a `[[route]]` does not. A custom publisher's table may have this name too.
pub(crate) const QUEUE_KEY: &str = "queue";

/// A table that can hold a broker table: a `[[route]]` or one of its `[[route.destination]]` tables.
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

    /// The route, or the destination's route.
    pub(crate) const fn whole_route(self) -> Self {
        Self { destination: None, ..self }
    }

    /// The path of a key within the table.
    pub(crate) fn path(self, below: &str) -> Path {
        self.table().sibling(format!("route.{below}"))
    }

    /// The path of the table itself.
    pub(crate) fn table(self) -> Path {
        Path { route: Some(self.route), destination: self.destination, ..Path::within(self.consumer, "route") }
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

/// The path of a configuration value. Each index is zero-based, and `None` for a key outside such a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    pub(crate) consumer: Option<usize>,
    pub(crate) source: Option<usize>,
    pub(crate) route: Option<usize>,
    pub(crate) destination: Option<usize>,
    /// The path of the key's definition, such as `route.window`. Destinations and consumers' routes have the
    /// definitions of `[[route]]`, and consumers' sources have those of `[source]`.
    pub(crate) key: String,
}

impl Path {
    /// The path of a key within a route, or else outside all lists.
    pub(crate) fn new(route: Option<Scope>, key: impl Into<String>) -> Self {
        route.map(Scope::table).unwrap_or_default().sibling(key)
    }

    /// The path of a key within a consumer, or else outside all lists.
    pub(crate) fn within(consumer: Option<usize>, key: impl Into<String>) -> Self {
        Self { consumer, key: key.into(), ..Self::default() }
    }

    /// The path of another key with the same indexes.
    pub(crate) fn sibling(&self, key: impl Into<String>) -> Self {
        Self { key: key.into(), ..*self }
    }

    /// The path of a key in this table.
    pub(crate) fn child(&self, name: &str) -> Self {
        self.sibling(format!("{}.{name}", self.key))
    }

    /// The route or destination that the key belongs to.
    pub(crate) fn scope(&self) -> Option<Scope> {
        Some(Scope { consumer: self.consumer, route: self.route?, destination: self.destination })
    }

    /// Parses `relay.window`, `route[1].window` or `consumer.0.route.1.window`. `route.window` yields no route index.
    pub(crate) fn parse(text: &str) -> Self {
        let (consumer, text) = indexed(text, "consumer").map_or((None, text), |(index, below)| (Some(index), below));
        if let Some((route, below)) = indexed(text, "route") {
            return Self::parse_in(Scope::of_route(consumer, route), below);
        }
        match (consumer, indexed(text, "source")) {
            (None, _) => Self::new(None, text),
            (_, Some((source, below))) => {
                Self { source: Some(source), ..Self::within(consumer, "source").child(below) }
            }
            (_, None) => Self::within(consumer, "consumer").child(text),
        }
    }

    /// Parses a path within a route: `window`, `destination[1].name` or `destination.1.name`.
    pub(crate) fn parse_in(route: Scope, text: &str) -> Self {
        match indexed(text, "destination") {
            Some((index, below)) => Scope { destination: Some(index), ..route }.path(below),
            None => route.path(text),
        }
    }

    /// The name of the environment variable for this path. A missing index is 0.
    pub(crate) fn variable(&self) -> String {
        let complete = Self {
            consumer: self.consumer.or(self.key.starts_with("consumer.").then_some(0)),
            source: self.consumer.map(|_| self.source.unwrap_or(0)),
            route: self.route.or(Some(0)),
            ..self.clone()
        };
        format!("OUTBOX__{}", complete.written(|index| format!(".{index}")).to_uppercase().replace('.', "__"))
    }

    /// Writes the path with the indexes that apply to its key.
    fn written(&self, index: fn(usize) -> String) -> String {
        let (table, below) = self.key.split_at(self.key.find('.').unwrap_or(self.key.len()));
        let list = |name: &str, place: Option<usize>| format!("{name}{}", place.map(index).unwrap_or_default());
        let own = match (table, self.destination) {
            ("route", None) => list(table, self.route),
            ("route", Some(_)) => format!("{}.{}", list(table, self.route), list("destination", self.destination)),
            ("source", _) => list(table, self.source),
            ("consumer", _) => return list(table, self.consumer) + below,
            _ => return self.key.clone(),
        };
        match self.consumer {
            Some(_) => format!("{}.{own}{below}", list("consumer", self.consumer)),
            None => own + below,
        }
    }
}

/// Splits `list[1].rest` or `list.1.rest` into the index and the rest.
fn indexed<'a>(text: &'a str, list: &str) -> Option<(usize, &'a str)> {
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

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.written(|index| format!("[{index}]")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_paths_are_parsed_displayed_and_mapped_to_environment_variables() {
        let check = |text: &str, shown: &str, variable: &str| {
            let path = Path::parse(text);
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
        check("source.url", "source.url", "OUTBOX__SOURCE__URL");
        check("route[01].window", "route[01].window", "OUTBOX__ROUTE[01]__WINDOW");
        check("route[x].window", "route[x].window", "OUTBOX__ROUTE[X]__WINDOW");
    }
}
