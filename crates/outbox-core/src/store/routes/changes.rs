//! Describes the changes between two lists of routes, for operators.

use super::{Filter, Named};

/// Describes in one line how `routes` differ from those `in_force`. They must not be equal.
pub(super) fn describe_changes(routes: &[Named], in_force: &[Named]) -> String {
    let mut changes = Vec::new();
    for Named { name, filter } in routes {
        match filter_of(in_force, name) {
            None => changes.push(format!("`{name}` is new ({filter})")),
            Some(theirs) if theirs != filter => changes.push(format!("`{name}` matches {filter} instead of {theirs}")),
            Some(_) => {}
        }
    }

    for Named { name, filter } in in_force {
        if filter_of(routes, name).is_none() {
            changes.push(format!("`{name}` was removed ({filter})"));
        }
    }

    if changes.is_empty() { "the same routes in a different order".to_owned() } else { changes.join("; ") }
}

fn filter_of<'a>(routes: &'a [Named], name: &str) -> Option<&'a Filter> {
    routes.iter().find(|route| route.name == name).map(|route| &route.filter)
}
