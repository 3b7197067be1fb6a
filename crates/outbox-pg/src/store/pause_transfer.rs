//! Keeps paused events paused when a change of routes gives them to another route. Pure.
//!
//! A pause is stored by route name. When new routes become active, each route that may receive events of a paused route
//! *inherits* the pause. That can hold more events than the operator did, but never fewer.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::{Filter, Pattern, Routes};
use serde::{Deserialize, Serialize};

/// The value of `config_in_force.paused_routes`.
pub(super) type StoredPauses = BTreeMap<String, StoredPause>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredPause {
    #[serde(default)]
    reason: String,
    /// The routes whose pauses this one inherits. It ends when all of those are resumed. Empty if an operator set it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    from: BTreeSet<String>,
    /// The routes under which the pause first applied. They identify its events while no route matches them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    routes: Option<Routes>,
    /// The actor, the time, and any field of a newer release.
    #[serde(flatten)]
    other: serde_json::Map<String, serde_json::Value>,
}

/// Updates `pauses` for a change from the `old` routes to the `new` ones. Returns the routes that became paused.
pub(super) fn transfer(pauses: &mut StoredPauses, old: &Routes, new: &Routes) -> Vec<String> {
    let mut inherited = Vec::new();
    for (paused, pause) in pauses.clone() {
        for (heir, _) in new.iter().filter(|(heir, _)| *heir != paused) {
            let takes_routed = may_share((old, &paused), (new, heir), None);
            let takes_unrouted =
                pause.routes.as_ref().is_some_and(|first| may_share((first, &paused), (new, heir), Some(old)));
            if !takes_routed && !takes_unrouted {
                continue;
            }
            let origins = if pause.from.is_empty() { BTreeSet::from([paused.clone()]) } else { pause.from.clone() };
            match pauses.get_mut(heir) {
                Some(existing) if existing.from.is_empty() => {}
                Some(existing) => existing.from.extend(origins),
                None => {
                    let reason = format!("has events of the paused route `{paused}`: {}", pause.reason);
                    let other = pause.other.clone();
                    pauses.insert(heir.to_owned(), StoredPause { reason, from: origins, routes: None, other });
                    inherited.push(heir.to_owned());
                }
            }
        }
        if let Some(stored) = pauses.get_mut(&paused).filter(|_| old.selection(&paused).is_some()) {
            stored.routes.get_or_insert_with(|| old.clone());
        }
    }
    inherited
}

/// Whether some event could go to both routes, each within its own list, without matching any route of `except`.
///
/// An event that only several other routes exclude together still counts as shared.
fn may_share(one: (&Routes, &str), other: (&Routes, &str), except: Option<&Routes>) -> bool {
    let (Some((ours, mut excluded)), Some((theirs, earlier))) = (filters(one), filters(other)) else { return false };
    excluded.extend(earlier);
    excluded.extend(except.iter().flat_map(|routes| routes.iter()).map(|(_, filter)| filter));
    let aggregate_types = exclusions(ours, theirs, &excluded, |filter| &filter.aggregate_type);
    let event_types = exclusions(ours, theirs, &excluded, |filter| &filter.event_type);
    // A filter excludes an event only if it covers both of its types.
    aggregate_types.iter().any(|by_aggregate| event_types.iter().any(|by_event| by_aggregate.is_disjoint(by_event)))
}

/// Returns the filter of a route, and those of the routes before it.
fn filters<'r>((routes, name): (&'r Routes, &str)) -> Option<(&'r Filter, Vec<&'r Filter>)> {
    let (_, own) = routes.iter().find(|(route, _)| *route == name)?;
    Some((own, routes.iter().take_while(|(route, _)| *route != name).map(|(_, filter)| filter).collect()))
}

/// For each pair of overlapping patterns of `ours` and `theirs`, returns the positions of the `excluded` filters that
/// cover the overlap. `list` selects the patterns for aggregate types or for event types.
fn exclusions(
    ours: &Filter,
    theirs: &Filter,
    excluded: &[&Filter],
    list: fn(&Filter) -> &[Pattern],
) -> BTreeSet<BTreeSet<usize>> {
    let everything = Vec::from_iter(Pattern::new("*"));
    let patterns = |filter| if list(filter).is_empty() { everything.as_slice() } else { list(filter) };
    let covering = |pattern: &Pattern| -> BTreeSet<usize> {
        let covers = |place: &usize| patterns(excluded[*place]).iter().any(|wider| wider.covers(pattern));
        (0..excluded.len()).filter(covers).collect()
    };
    let mut found = BTreeSet::new();
    for our in patterns(ours) {
        for their in patterns(theirs).iter().filter(|their| our.overlaps(their)) {
            found.insert(&covering(our) | &covering(their));
        }
    }
    found
}

#[cfg(test)]
mod tests {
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
                let route = |routes: &Routes| routes.place_of(aggregate_type, event_type).map(|at| ["x", "y", "z"][at]);
                if let (Some("y"), Some(heir)) = (route(&old), route(&new)) {
                    assert!(pauses.contains_key(heir), "{aggregate_type} {event_type}: {old:?} to {new:?}");
                }
            }
        }
    }
}
