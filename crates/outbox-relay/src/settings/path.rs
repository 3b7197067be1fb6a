//! Paths of configuration values, such as `relay.window`, or `route[1].rabbitmq.url` in the second `[[route]]`.

use std::fmt;

/// The path of a configuration value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    /// The zero-based index of the `[[route]]`; `None` for keys outside routes.
    pub(crate) route: Option<usize>,
    /// The path without the route index, such as `route.window`.
    pub(crate) key: String,
}

impl Path {
    pub(crate) fn new(route: Option<usize>, key: impl Into<String>) -> Self {
        Self { route, key: key.into() }
    }

    /// The path of a key within a route.
    pub(crate) fn of_route(route: usize, below: &str) -> Self {
        Self { route: Some(route), key: format!("route.{below}") }
    }

    /// The path of another key with the same route index.
    pub(crate) fn sibling(&self, key: impl Into<String>) -> Self {
        Self { route: self.route, key: key.into() }
    }

    /// Parses `relay.window`, `route[1].window` or `route.1.window`. `route.window` yields no route index.
    pub(crate) fn parse(text: &str) -> Self {
        let of = |text: &str| {
            let rest = text.strip_prefix("route")?;
            let (index, below) = match rest.strip_prefix('[') {
                Some(rest) => rest.split_once("].")?,
                None => rest.strip_prefix('.')?.split_once('.')?,
            };
            Some(Self::of_route(parse_index(index)?, below))
        };
        of(text).unwrap_or_else(|| Self::new(None, text))
    }

    /// The name of the environment variable for this path.
    pub(crate) fn variable(&self) -> String {
        let upper = self.key.to_uppercase().replace('.', "__");
        match upper.strip_prefix("ROUTE__") {
            Some(below) => format!("OUTBOX__ROUTE__{}__{below}", self.route.unwrap_or(0)),
            None => format!("OUTBOX__{upper}"),
        }
    }
}

/// Parses a route index in canonical form only, so that `00` and `+0` are not aliases of `0`.
pub(crate) fn parse_index(text: &str) -> Option<usize> {
    text.parse().ok().filter(|number: &usize| number.to_string() == text)
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.route, self.key.strip_prefix("route")) {
            (Some(route), Some(below)) => write!(f, "route[{route}]{below}"),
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
        check("route[01].window", "route[01].window", "OUTBOX__ROUTE[01]__WINDOW");
        check("route[x].window", "route[x].window", "OUTBOX__ROUTE[X]__WINDOW");
    }
}
