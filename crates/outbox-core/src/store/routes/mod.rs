//! The ordered routes of a relay. Each event goes to the first route that matches it.
//!
//! [`Routes`] is the validated list, and a [`Selection`] is one route within it.

mod changes;
mod filter;
mod pattern;
mod validation;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::Errors;

use self::changes::describe_changes;
pub use self::filter::Filter;
use self::filter::lists_overlap;
pub use self::pattern::{InvalidPattern, Pattern};
pub use self::validation::InvalidRoutes;
use self::validation::validate;

/// The maximum number of routes per relay. It is limited because each route has its own reader, its own events in
/// flight and at least three database connections.
pub const MAX_ROUTES: usize = 32;

/// The maximum number of patterns in one list. PostgreSQL compares each row with them one by one.
pub const MAX_PATTERNS: usize = 100;

/// One route: a named filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: String,
    #[serde(default, rename = "match")]
    filter: Filter,
}

/// The ordered routes of a relay. An event goes only to the first route whose filter matches it.
///
/// Cheap to clone. Relays compare the serialized form to check that they have the same routes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Vec<Named>")]
pub struct Routes(Arc<[Named]>);

impl Routes {
    /// Creates an ordered list of routes.
    ///
    /// # Errors
    /// Returns all validation errors.
    pub fn new<T: Into<String>>(routes: impl IntoIterator<Item = (T, Filter)>) -> Result<Self, Errors<InvalidRoutes>> {
        let routes = routes.into_iter().map(|(name, filter)| Named { name: name.into(), filter }).collect();
        Ok(Self::checked(routes)?)
    }

    /// Creates a single route that receives every event.
    pub fn everything(name: impl Into<String>) -> Self {
        Self([Named { name: name.into(), filter: Filter::default() }].into())
    }

    fn checked(routes: Vec<Named>) -> Result<Self, Vec<InvalidRoutes>> {
        let errors = validate(&routes);
        if errors.is_empty() { Ok(Self(routes.into())) } else { Err(errors) }
    }

    /// The number of routes, at least one.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "there is always one")]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Names and filters, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &Filter)> {
        self.0.iter().map(|Named { name, filter }| (name.as_str(), filter))
    }

    /// Returns the set of events that the named route receives, or `None` if no route has that name.
    #[must_use]
    pub fn selection(&self, name: &str) -> Option<Selection> {
        let index = self.0.iter().position(|route| route.name == name)?;
        Some(Selection { routes: self.clone(), index })
    }

    /// Returns the index of the first route that matches events of these types, if any.
    #[must_use]
    pub fn index_of(&self, aggregate_type: &str, event_type: &str) -> Option<usize> {
        self.0.iter().position(|route| route.filter.matches(aggregate_type, event_type))
    }

    /// Whether there is a catch-all route, so that no event can be left without a route.
    #[must_use]
    pub fn match_all(&self) -> bool {
        self.0.iter().any(|route| route.filter.matches_all())
    }

    /// Returns the indices of each pair of routes that may split an aggregate, by receiving different event types of
    /// it. Such events can arrive out of order, because order is not preserved across routes.
    #[must_use]
    pub fn splits(&self) -> Vec<(usize, usize)> {
        let mut pairs = Vec::new();
        for (first, earlier) in self.0.iter().enumerate() {
            for (second, later) in self.0.iter().enumerate().skip(first + 1) {
                if may_split(&earlier.filter, &later.filter) {
                    pairs.push((first, second));
                }
            }
        }
        pairs
    }

    /// Describes in one line why a relay with these routes disagrees with the active relays, which have `in_force`.
    ///
    /// Relays must agree on two things: their routes, and which destinations have a queue of their own. Call this only
    /// for relays that are known to disagree.
    #[must_use]
    pub fn difference(&self, in_force: &Self) -> String {
        // If the routes are equal, the relays must disagree on the other thing.
        if self == in_force {
            "the queued destinations differ".to_owned()
        } else {
            describe_changes(&self.0, &in_force.0)
        }
    }
}

impl Serialize for Routes {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_ref().serialize(serializer)
    }
}

impl TryFrom<Vec<Named>> for Routes {
    type Error = String;

    fn try_from(routes: Vec<Named>) -> Result<Self, String> {
        // Serde reports a single error, so only the first is kept.
        Self::checked(routes).map_err(|errors| errors.first().map(ToString::to_string).unwrap_or_default())
    }
}

/// The events that one route receives: those that match its filter and no earlier route's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    routes: Routes,
    /// The index of this route in `routes`.
    index: usize,
}

impl Selection {
    /// Selects every event for the named route.
    pub fn everything(name: impl Into<String>) -> Self {
        Self { routes: Routes::everything(name), index: 0 }
    }

    /// The route's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.routes.0[self.index].name
    }

    /// All routes of the relay.
    #[must_use]
    pub const fn routes(&self) -> &Routes {
        &self.routes
    }

    /// The route's zero-based index in the list.
    #[must_use]
    pub const fn index(&self) -> usize {
        self.index
    }

    /// Whether this route is the first to match events of these types.
    #[must_use]
    pub fn matches(&self, aggregate_type: &str, event_type: &str) -> bool {
        self.routes.index_of(aggregate_type, event_type) == Some(self.index)
    }
}

/// Whether two routes with these filters may receive different event types of the same aggregate.
fn may_split(earlier: &Filter, later: &Filter) -> bool {
    // For any aggregate that both match, the earlier route then takes all events, and leaves none for the later one.
    if earlier.covers_event_types_of(later) {
        return false;
    }

    lists_overlap(&earlier.aggregate_type, &later.aggregate_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(aggregate_types: &[&str], event_types: &[&str]) -> Filter {
        let filter = Filter::default().aggregate_types(aggregate_types.iter().copied()).unwrap();
        filter.event_types(event_types.iter().copied()).unwrap()
    }

    fn routes(list: &[(&str, &[&str], &[&str])]) -> Result<Routes, Vec<String>> {
        let list =
            list.iter().map(|(name, aggregate_types, event_types)| (*name, filter(aggregate_types, event_types)));
        Routes::new(list).map_err(|errors| errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn first_matching_route_receives_event() {
        let routes =
            routes(&[("a", &["order"], &["order.*"]), ("b", &["order", "cart"], &[]), ("c", &[], &["*.late"])]);
        let routes = routes.unwrap();
        let check = |aggregate_type: &str, event_type: &str, place: Option<usize>| {
            assert_eq!(routes.index_of(aggregate_type, event_type), place, "{aggregate_type} {event_type}");
            for (at, (name, _)) in routes.iter().enumerate() {
                let selection = routes.selection(name).unwrap();
                assert_eq!((selection.index(), selection.name()), (at, name));
                assert_eq!(selection.matches(aggregate_type, event_type), place == Some(at));
            }
        };
        check("order", "order.placed", Some(0));
        check("order", "order.late", Some(0));
        check("order", "paid", Some(1));
        check("cart", "order.placed", Some(1));
        check("invoice", "invoice.late", Some(2));
        check("invoice", "invoice.sent", None);
        assert!(!routes.match_all() && Routes::everything("x").match_all());
        assert!(routes.selection("d").is_none());
    }

    #[test]
    fn validation_reports_all_route_errors() {
        let check = |list: &[(&str, &[&str], &[&str])], expected: &[&str]| {
            assert_eq!(routes(list).err().unwrap_or_default(), expected);
        };
        check(&[], &["at least one route is required"]);
        check(&[("a", &["x"], &[]), ("b", &[], &[])], &[]);
        check(
            &[("a", &[], &[]), ("b", &["x"], &[]), ("a", &["y"], &["z"])],
            &[
                "is unreachable: `a` takes everything that it matches",
                "`a` is the name of an earlier route",
                "is unreachable: `a` takes everything that it matches",
            ],
        );
        check(
            &[("a", &["x*"], &[]), ("b", &[], &["y"]), ("c", &["xz", "w"], &["y"])],
            &["is unreachable: `a` and `b` take everything that it matches"],
        );
        check(&[("a", &["x"], &["y"]), ("b", &["x"], &["y", "z"]), ("c", &["x"], &["*"])], &[]);
        check(&[("a", &["*"], &["**"]), ("b", &[], &[])], &["is unreachable: `a` takes everything that it matches"]);
        check(&[("a", &["x"; 101], &[])], &["too many patterns in one list: 101, at most 100"]);
        let many = Routes::new((0..33).map(|number| (format!("r{number}"), filter(&[&format!("t{number}")], &[]))));
        assert_eq!(many.unwrap_err(), vec![InvalidRoutes::TooMany { routes: 33 }].into());
    }

    #[test]
    fn detects_aggregate_type_split_across_routes() {
        let check = |list: &[(&str, &[&str], &[&str])], expected: &[(usize, usize)]| {
            assert_eq!(routes(list).unwrap().splits(), expected);
        };
        check(&[("a", &["order"], &[]), ("b", &[], &[])], &[]);
        check(&[("a", &["order"], &["order.*"]), ("b", &[], &[])], &[(0, 1)]);
        check(&[("a", &["order"], &["order.*"]), ("b", &["cart"], &[]), ("c", &["ord*"], &[])], &[(0, 2)]);
        check(&[("a", &[], &["a.*"]), ("b", &[], &["b.*"])], &[(0, 1)]);
        check(&[("a", &["x"], &["y.*"]), ("b", &["x", "z"], &["y.z"])], &[]);
    }

    #[test]
    fn difference_describes_added_removed_and_changed_routes() {
        let now = routes(&[("a", &["x"], &[]), ("b", &[], &[])]).unwrap();
        let check = |list: &[(&str, &[&str], &[&str])], expected: &str| {
            assert_eq!(routes(list).unwrap().difference(&now), expected);
        };
        check(
            &[("a", &["x"], &["y"]), ("b", &[], &[])],
            "`a` matches aggregate_type = [\"x\"], event_type = [\"y\"] instead of aggregate_type = [\"x\"]",
        );
        check(
            &[("c", &["x"], &[]), ("b", &[], &[])],
            "`c` is new (aggregate_type = [\"x\"]); `a` was removed (aggregate_type = [\"x\"])",
        );
        check(
            &[("b", &["x"], &[])],
            "`b` matches aggregate_type = [\"x\"] instead of everything; `a` was removed (aggregate_type = [\"x\"])",
        );
        let (one, other) =
            (routes(&[("a", &["x"], &[]), ("b", &["y"], &[])]), routes(&[("b", &["y"], &[]), ("a", &["x"], &[])]));
        assert_eq!(one.unwrap().difference(&other.unwrap()), "the same routes in a different order");
    }

    #[test]
    fn routes_round_trip_through_json() {
        let some = routes(&[("a", &["x\"\\"], &["y"]), ("b", &[], &[])]).unwrap();
        let text = serde_json::to_string(&some).unwrap();
        assert_eq!(
            text,
            r#"[{"name":"a","match":{"aggregate_type":["x\"\\"],"event_type":["y"]}},{"name":"b","match":{}}]"#
        );
        assert_eq!(serde_json::from_str::<Routes>(&text).unwrap(), some);
        for bad in ["[]", r#"[{"name":"a","match":{"age":"1"}}]"#, r#"[{"name":"a","match":{"event_type":[""]}}]"#] {
            assert!(serde_json::from_str::<Routes>(bad).is_err(), "{bad}");
        }
    }
}
