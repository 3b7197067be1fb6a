//! Keeps paused events paused when a change of routes gives them to another route. No I/O.
//!
//! An operator pauses a route by name. If a deploy then renames `orders` to `sales`, or changes the filters, the paused
//! events would be published by another route. When new routes become active, each route that may receive events of a
//! paused route therefore inherits the pause. That can pause more events than the operator did, but never fewer.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::Routes;
use serde::{Deserialize, Serialize};

use crate::store::route_overlap::{ListedRoute, may_share_events};

/// The pause of each paused route, by name. This is the value of `config_in_force.paused_routes`.
pub(super) type StoredPauses = BTreeMap<String, StoredPause>;

/// Updates `pauses` for a change from the `old` routes to the `new` ones. Returns the routes that became paused.
pub(super) fn transfer(pauses: &mut StoredPauses, old: &Routes, new: &Routes) -> Vec<String> {
    let before_change = pauses.clone();

    let mut newly_paused = Vec::new();
    for (paused, pause) in before_change {
        for new_route in inheriting_routes(&paused, &pause, old, new) {
            match pauses.get_mut(new_route) {
                // The operator has paused this route too. That pause must not end when `paused` is resumed.
                Some(existing) if existing.is_from_operator() => {}
                Some(existing) => existing.from.extend(pause.origins(&paused)),
                None => {
                    pauses.insert(new_route.to_owned(), pause.inherited(&paused));
                    newly_paused.push(new_route.to_owned());
                }
            }
        }

        // At the first change during the pause, remember the routes that define its events.
        let is_in_old_routes = old.selection(&paused).is_some();
        if is_in_old_routes
            && let Some(stored) = pauses.get_mut(&paused)
            && stored.routes.is_none()
        {
            stored.routes = Some(old.clone());
        }
    }

    newly_paused
}

/// The pause of one route.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredPause {
    #[serde(default)]
    reason: String,
    /// The routes whose pauses this one inherits. It ends when all of those are resumed. Empty if an operator set it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    from: BTreeSet<String>,
    /// The list of routes under which the pause first applied, or `None` if that list is still active.
    ///
    /// One deploy can remove the paused route, so that its events match no route, and a later one can add a route for
    /// them. Only this list then shows that those events are paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    routes: Option<Routes>,
    /// The actor, the time, and any field of a newer release.
    #[serde(flatten)]
    other: serde_json::Map<String, serde_json::Value>,
}

impl StoredPause {
    /// Whether a cut-over has set the pause, which then applies to every route.
    pub(super) fn is_cutover(&self) -> bool {
        self.other.contains_key("cutover")
    }

    fn is_from_operator(&self) -> bool {
        self.from.is_empty()
    }

    /// Returns the routes that an operator must resume to end this pause of the route `paused`.
    fn origins(&self, paused: &str) -> BTreeSet<String> {
        if self.is_from_operator() { BTreeSet::from([paused.to_owned()]) } else { self.from.clone() }
    }

    /// Returns the pause of a route that inherits this one from the route `paused`.
    fn inherited(&self, paused: &str) -> Self {
        Self {
            reason: format!("has events of the paused route `{paused}`: {}", self.reason),
            from: self.origins(paused),
            routes: None,
            other: self.other.clone(),
        }
    }
}

/// Returns the other routes in `new` that may receive events of the route `paused`.
fn inheriting_routes<'r>(paused: &str, pause: &StoredPause, old: &Routes, new: &'r Routes) -> Vec<&'r str> {
    let mut inheriting = Vec::new();
    for (name, _) in new.iter().filter(|(name, _)| *name != paused) {
        let route = ListedRoute { list: new, name };

        // The route may take events that have belonged to the paused route until this change.
        let takes_routed = may_share_events(ListedRoute { list: old, name: paused }, route, None);

        // It may also take events that belonged to the paused route when the pause began, and to no route in `old`.
        let takes_unrouted = match &pause.routes {
            Some(original) => may_share_events(ListedRoute { list: original, name: paused }, route, Some(old)),
            None => false,
        };

        if takes_routed || takes_unrouted {
            inheriting.push(name);
        }
    }
    inheriting
}

#[cfg(test)]
mod tests {
    use outbox_core::Filter;

    use super::*;

    /// Parses routes such as `orders=order/order.* rest`: a name, then aggregate types and event types.
    fn routes(text: &str) -> Routes {
        let route = |route: &str| {
            let (name, lists) = route.split_once('=').unwrap_or((route, ""));
            let (aggregates, events) = lists.split_once('/').unwrap_or((lists, ""));
            let filter = Filter::default().aggregate_types(aggregates.split_terminator(',')).unwrap();
            (name.to_owned(), filter.event_types(events.split_terminator(',')).unwrap())
        };
        Routes::new(text.split(' ').map(route)).unwrap()
    }

    fn paused(name: &str) -> StoredPauses {
        StoredPauses::from([(name.to_owned(), StoredPause::default())])
    }

    #[test]
    fn only_routes_that_take_paused_events_inherit_the_pause() {
        for (old, new, expected) in [
            ("orders", "sales", "sales"),
            ("orders=order rest", "sales=order rest", "sales"),
            ("orders=order rest", "placed=order/*.placed other=order rest", "placed other"),
            ("orders=order,cart rest", "orders=order rest", "rest"),
            ("orders=order rest", "rest", "rest"),
            ("orders=order rest", "users=user orders=order rest", ""),
            ("urgent=order/*.failed orders=order", "alerts=order/*.failed orders=order", ""),
            ("users=user orders", "users=user carts=cart orders", "carts"),
        ] {
            assert_eq!(
                transfer(&mut paused("orders"), &routes(old), &routes(new)).join(" "),
                expected,
                "{old} to {new}"
            );
        }
    }

    #[test]
    fn pause_outlasts_a_deploy_in_which_its_events_are_unrouted_but_not_a_resume() {
        let mut pauses = paused("orders");
        let [first, without, renamed, later] =
            ["orders=order users=user", "users=user", "sales=order users=user", "sales=order"].map(routes);
        assert!(transfer(&mut pauses, &first, &without).is_empty());
        assert_eq!(transfer(&mut pauses, &without, &renamed), ["sales"]);
        pauses.remove("sales");
        assert!(transfer(&mut pauses, &renamed, &later).is_empty());
    }

    #[test]
    fn no_paused_event_is_released_by_any_change_of_routes() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut random_routes = || loop {
            let count = random.usize(1..4);
            let mut list = || random.choose_multiple(["a", "b", "a*", "*b", "*"], 2).split_off(random.usize(..3));
            let route = |name| (name, Filter::default().aggregate_types(list()).unwrap().event_types(list()).unwrap());
            if let Ok(routes) = Routes::new(["x", "y", "z"].into_iter().take(count).map(route)) {
                return routes;
            }
        };
        let names = ["a", "b", "ab", "ac", "cb", "c"];
        for _ in 0..2_000 {
            let (old, new) = (random_routes(), random_routes());
            let mut pauses = paused("y");
            transfer(&mut pauses, &old, &new);
            for (aggregate_type, event_type) in names.iter().flat_map(|one| names.map(|other| (one, other))) {
                let route = |routes: &Routes| routes.index_of(aggregate_type, event_type).map(|at| ["x", "y", "z"][at]);
                if let (Some("y"), Some(new_route)) = (route(&old), route(&new)) {
                    assert!(pauses.contains_key(new_route), "{aggregate_type} {event_type}: {old:?} to {new:?}");
                }
            }
        }
    }
}
