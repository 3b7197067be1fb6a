//! Finds the mistakes in a list of routes: exceeded limits, duplicate names and routes that no event can reach.

use thiserror::Error;

use super::filter::{list_covers, list_matches_all};
use super::{Filter, MAX_PATTERNS, MAX_ROUTES, Named, Pattern};

/// Returns every error in the list.
pub(super) fn validate(routes: &[Named]) -> Vec<InvalidRoutes> {
    let mut errors = Vec::new();
    if routes.is_empty() {
        errors.push(InvalidRoutes::None);
    } else if routes.len() > MAX_ROUTES {
        errors.push(InvalidRoutes::TooMany { routes: routes.len() });
    }

    // Check only the first `MAX_ROUTES` routes, because the comparisons take quadratic time.
    for (route, Named { name, filter }) in routes.iter().enumerate().take(MAX_ROUTES) {
        let earlier_routes = &routes[..route];
        if let Some(earlier) = earlier_routes.iter().position(|other| other.name == *name) {
            errors.push(InvalidRoutes::Name { route, earlier, name: name.clone() });
        }

        let patterns = filter.aggregate_type.len().max(filter.event_type.len());
        if patterns > MAX_PATTERNS {
            errors.push(InvalidRoutes::Patterns { route, patterns });
        } else if let Some(by) = shadowed_by(filter, earlier_routes) {
            errors.push(InvalidRoutes::Unreachable { route, by });
        }
    }

    errors
}

/// A validation error in a list of routes.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InvalidRoutes {
    /// The list is empty.
    #[error("at least one route is required")]
    None,
    /// More than [`MAX_ROUTES`].
    #[error("too many routes: {routes}, at most {MAX_ROUTES}")]
    TooMany {
        /// The number of routes.
        routes: usize,
    },
    /// Two routes have the same name.
    #[error("`{name}` is the name of an earlier route")]
    Name {
        /// The zero-based index of the later route.
        route: usize,
        /// The index of the earlier route.
        earlier: usize,
        /// The duplicate name.
        name: String,
    },
    /// More than [`MAX_PATTERNS`] in one list.
    #[error("too many patterns in one list: {patterns}, at most {MAX_PATTERNS}")]
    Patterns {
        /// The zero-based route index.
        route: usize,
        /// The number of patterns.
        patterns: usize,
    },
    /// Earlier routes match every event that this route matches.
    #[error("is unreachable: {} everything that it matches", subject_and_verb(.by))]
    Unreachable {
        /// The zero-based route index.
        route: usize,
        /// The names of the earlier routes that take all of its events.
        by: Vec<String>,
    },
}

impl InvalidRoutes {
    /// The zero-based route index, or `None` if the error concerns the whole list.
    #[must_use]
    pub const fn route(&self) -> Option<usize> {
        match self {
            Self::None | Self::TooMany { .. } => None,
            Self::Name { route, .. } | Self::Patterns { route, .. } | Self::Unreachable { route, .. } => Some(*route),
        }
    }
}

/// Writes "`a` takes" or "`a` and `b` take".
fn subject_and_verb(names: &[String]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    let verb = if names.len() == 1 { "takes" } else { "take" };
    format!("{} {verb}", quoted.join(" and "))
}

/// Returns the names of the earlier routes that together match every event that `filter` matches, or `None` if some
/// event can still reach the filter.
fn shadowed_by(filter: &Filter, earlier: &[Named]) -> Option<Vec<String>> {
    let shadows: Vec<Shadow<'_>> = earlier.iter().map(|route| Shadow::new(route, filter)).collect();

    // The filter matches each of its aggregate type patterns together with each of its event type patterns. It is
    // unreachable if, for every such pair, one earlier route covers both. An empty list counts as one pattern, `*`.
    let mut names = Vec::new();
    for aggregate_index in 0..filter.aggregate_type.len().max(1) {
        for event_index in 0..filter.event_type.len().max(1) {
            let shadow = shadows.iter().find(|shadow| shadow.covers(aggregate_index, event_index))?;
            if !names.contains(&shadow.route.name) {
                names.push(shadow.route.name.clone());
            }
        }
    }

    Some(names)
}

/// Which patterns of a filter an earlier route covers, by matching every name that the pattern matches.
///
/// Each list has one flag per pattern. An empty list of patterns matches everything, so it counts as the pattern `*`.
struct Shadow<'a> {
    route: &'a Named,
    aggregate_types: Vec<bool>,
    event_types: Vec<bool>,
}

impl<'a> Shadow<'a> {
    fn new(route: &'a Named, filter: &Filter) -> Self {
        Self {
            route,
            aggregate_types: covered_patterns(&route.filter.aggregate_type, &filter.aggregate_type),
            event_types: covered_patterns(&route.filter.event_type, &filter.event_type),
        }
    }

    /// Whether the route covers the filter's patterns at both of these indices.
    fn covers(&self, aggregate_index: usize, event_index: usize) -> bool {
        self.aggregate_types[aggregate_index] && self.event_types[event_index]
    }
}

/// Returns, for each of the `later` patterns, whether the `earlier` list covers it.
fn covered_patterns(earlier: &[Pattern], later: &[Pattern]) -> Vec<bool> {
    if later.is_empty() {
        return vec![list_matches_all(earlier)];
    }

    later.iter().map(|pattern| list_covers(earlier, pattern)).collect()
}
