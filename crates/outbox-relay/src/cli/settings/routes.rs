//! Reads a list of routes, and validates them as a set.
//!
//! In each function, `consumer` is the index of the `[[consumer]]` that has the list, or `None` for `[[route]]`.

use std::collections::BTreeMap;

use outbox_core::{InvalidRoutes, MAX_ROUTES, Routes};

use super::lookup::Lookup;
use super::path::{KeyPath, Scope};
use super::{RouteSettings, destinations, route_config};
use crate::admin::failure::problem::InvalidInput;

/// One route more than the limit is enough to report that there are too many.
const MAX_READ_ROUTES: usize = MAX_ROUTES + 1;

/// Returns the routes whose destinations are usable.
pub(super) fn read(
    lookup: &Lookup<'_>,
    consumer: Option<usize>,
    problems: &mut Vec<InvalidInput>,
) -> Vec<RouteSettings> {
    if lookup.merged.routes_of(consumer).next().is_none() {
        // Validate `[relay]` even without routes.
        route_config::read(lookup, None, problems);
    }

    let mut routes = Vec::new();
    let mut first_by_name = BTreeMap::new();
    for scope in lookup.merged.routes_of(consumer).take(MAX_READ_ROUTES) {
        let config = route_config::read(lookup, Some(scope), problems);

        let first = *first_by_name.entry(config.name.clone()).or_insert(scope);
        if first != scope {
            let problem = format!("`{}` is the name of an earlier route", config.name);
            let remedy = format!("use a different name from {first}");
            problems.push(lookup.problem(&scope.path("name"), problem).remedy(remedy));
        }

        if let Some(destinations) = destinations::read(lookup, scope, &config, problems) {
            routes.push(RouteSettings { scope, config, destinations });
        }
    }
    routes
}

/// Reports an empty list.
pub(super) fn require(lookup: &Lookup<'_>, consumer: Option<usize>, problems: &mut Vec<InvalidInput>) {
    if lookup.merged.routes_of(consumer).next().is_some() {
        return;
    }

    let path = KeyPath::of_route_list(consumer);
    if consumer.is_some() {
        problems.push(lookup.missing(&path, "a `[[consumer.route]]` with a table `[consumer.route.webhook]`"));
        return;
    }

    // Also suggest `console`: a user who only wants the console must not add a route, which would publish and delete
    // events.
    let problem = lookup.missing(&path, "a `[[route]]` with a table `[route.stdout]`");
    let example = problem.remedy.as_deref().unwrap_or_default();
    let remedy = format!(
        "{example}; for a Rust service, set OUTBOX__ROUTE__0__NAME and OUTBOX__ROUTE__0__URL to its route's; to \
         inspect an outbox without publishing, run `outbox-relay console`"
    );
    problems.push(problem.remedy(remedy));
}

/// Combines the routes' `match` filters, and validates them as a set: for example, an earlier route must not make a
/// later one unreachable. Returns `None` if there is no route, or if any is invalid.
///
/// `routes` is the result of [`read`], which leaves out the invalid routes.
pub(super) fn combine_filters(
    lookup: &Lookup<'_>,
    consumer: Option<usize>,
    routes: &[RouteSettings],
    problems: &mut Vec<InvalidInput>,
) -> Option<Routes> {
    // Skip the check if a filter or route is invalid, because it would report misleading follow-up errors. A filter is
    // invalid if it was set (in `merged`) but has no parsed value.
    let has_invalid_route = routes.len() < lookup.merged.routes_of(consumer).take(MAX_READ_ROUTES).count();
    let has_invalid_filter =
        lookup.merged.values.keys().any(|path| is_filter(path) && !lookup.values.contains_key(path));
    if routes.is_empty() || has_invalid_route || has_invalid_filter {
        return None;
    }

    let filters = routes.iter().map(|route| (&route.config.name, route.config.filter.clone()));
    let errors = match Routes::new(filters) {
        Ok(combined) => return Some(combined),
        Err(errors) => errors,
    };

    for error in errors {
        let scope = error.route().and_then(|index| routes.get(index)).map(|route| route.scope);
        problems.extend(filter_problem(lookup, consumer, scope, &error));
    }
    None
}

/// Attributes an error to the filter of the route at `scope`, or else to the whole list.
fn filter_problem(
    lookup: &Lookup<'_>,
    consumer: Option<usize>,
    scope: Option<Scope>,
    error: &InvalidRoutes,
) -> Option<InvalidInput> {
    let table = match scope {
        Some(scope) => scope.path("match"),
        None => KeyPath::of_route_list(consumer),
    };
    let first_key = lookup.values.keys().find(|path| path.scope() == scope && is_filter(path)).unwrap_or(&table);

    let (path, remedy) = match error {
        InvalidRoutes::Name { .. } => return None, // already reported
        InvalidRoutes::Unreachable { .. } => (first_key, "narrow the earlier routes, or put it first"),
        InvalidRoutes::Patterns { .. } => (first_key, "use `*`"),
        _ => (&table, "combine several event types in one route"),
    };
    Some(lookup.problem(path, error.to_string()).remedy(remedy))
}

fn is_filter(path: &KeyPath) -> bool {
    path.key.starts_with("route.match.")
}
