//! Paths of configuration values, such as `relay.window`, or `route[1].rabbitmq.url` in the second `[[route]]`.

use std::fmt;

/// The keys of a `[[route.destination]]`, besides a broker table.
pub(crate) const DESTINATION_KEYS: [&str; 4] = ["name", "format", "cloudevents_source", QUEUE_KEY];

/// The one key that a destination has and a `[[route]]` does not. A custom publisher's table may have this name too.
pub(crate) const QUEUE_KEY: &str = "queue";

/// A table that can hold a broker table: a `[[route]]` or one of its `[[route.destination]]` tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    pub(crate) route: usize,
    pub(crate) destination: Option<usize>,
}

impl Scope {
    pub(crate) const fn of_route(route: usize) -> Self {
        Self { route, destination: None }
    }

    /// The path of a key within the table.
    pub(crate) fn path(self, below: &str) -> Path {
        Path { route: Some(self.route), destination: self.destination, key: format!("route.{below}") }
    }

    /// The table's name in a TOML header.
    pub(crate) const fn header(self) -> &'static str {
        if self.destination.is_some() { "route.destination" } else { "route" }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "route[{}]", self.route)?;
        self.destination.map_or(Ok(()), |destination| write!(f, ".destination[{destination}]"))
    }
}

/// The path of a configuration value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    /// The zero-based index of the `[[route]]`; `None` for keys outside routes.
    pub(crate) route: Option<usize>,
    /// The zero-based index of the `[[route.destination]]`; `None` for keys outside destinations.
    pub(crate) destination: Option<usize>,
    /// The path without the route index and the destination, such as `route.window`. A destination's keys therefore
    /// have the same definitions as a route's.
    pub(crate) key: String,
}

impl Path {
    pub(crate) fn new(route: Option<usize>, key: impl Into<String>) -> Self {
        Self { route, destination: None, key: key.into() }
    }

    /// The path of a key within a route.
    pub(crate) fn of_route(route: usize, below: &str) -> Self {
        Scope::of_route(route).path(below)
    }

    /// The path of another key with the same indexes.
    pub(crate) fn sibling(&self, key: impl Into<String>) -> Self {
        Self { route: self.route, destination: self.destination, key: key.into() }
    }

    /// The route or destination that the key belongs to.
    pub(crate) fn scope(&self) -> Option<Scope> {
        Some(Scope { route: self.route?, destination: self.destination })
    }

    /// Parses `relay.window`, `route[1].window` or `route.1.window`. `route.window` yields no route index.
    pub(crate) fn parse(text: &str) -> Self {
        indexed(text, "route").map_or_else(|| Self::new(None, text), |(route, below)| Self::parse_in(route, below))
    }

    /// Parses a path within a route: `window`, `destination[1].name` or `destination.1.name`.
    pub(crate) fn parse_in(route: usize, text: &str) -> Self {
        match indexed(text, "destination") {
            Some((index, below)) => Scope { route, destination: Some(index) }.path(below),
            None => Self::of_route(route, text),
        }
    }

    /// The name of the environment variable for this path.
    pub(crate) fn variable(&self) -> String {
        let upper = self.key.to_uppercase().replace('.', "__");
        let destination = self.destination.map(|index| format!("DESTINATION__{index}__")).unwrap_or_default();
        match upper.strip_prefix("ROUTE__") {
            Some(below) => format!("OUTBOX__ROUTE__{}__{destination}{below}", self.route.unwrap_or(0)),
            None => format!("OUTBOX__{upper}"),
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
pub(crate) fn parse_index(text: &str) -> Option<usize> {
    text.parse().ok().filter(|number: &usize| number.to_string() == text)
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.scope(), self.key.strip_prefix("route")) {
            (Some(scope), Some(below)) => write!(f, "{scope}{below}"),
            _ => f.write_str(&self.key),
        }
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
        check("route[01].window", "route[01].window", "OUTBOX__ROUTE[01]__WINDOW");
        check("route[x].window", "route[x].window", "OUTBOX__ROUTE[X]__WINDOW");
    }
}
