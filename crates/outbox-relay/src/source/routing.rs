//! Gives every event of a `[[consumer]]` a route to wait in, even if no configured route matches it.
//!
//! Order holds only within a route. An event that matches none must therefore be read by the route that delivers the
//! other events of its aggregate. So the relay runs wider routes than the configured ones, and the `Interceptor` keeps
//! the additional events from their publishers.
//!
//! A handler's route also reads the other event types of its aggregate types, unless a later route shares those. The
//! last handler's route reads every event that remains. If a route has no `match`, none is widened, and a handler's
//! route reads only the type `undecodable` in addition.

use std::sync::Arc;

use outbox_core::unstable::UNDECODABLE;
use outbox_core::{Filter, Pattern};

/// A `[[consumer.route]]`.
#[derive(Debug, Clone)]
pub struct ConfiguredRoute {
    pub name: String,
    pub filter: Filter,
    /// Whether it drops its events.
    pub discards: bool,
}

/// A consumer's routes, in the order of the configuration.
#[derive(Debug, Clone)]
pub struct Routing(Arc<[ConfiguredRoute]>);

impl Routing {
    pub fn new(routes: impl IntoIterator<Item = ConfiguredRoute>) -> Self {
        Self(routes.into_iter().collect())
    }

    pub fn iter(&self) -> impl Iterator<Item = &ConfiguredRoute> {
        self.0.iter()
    }

    /// Returns the first route that matches these types.
    #[must_use]
    pub fn route_of(&self, aggregate_type: &str, event_type: &str) -> Option<&ConfiguredRoute> {
        self.iter().find(|route| route.filter.matches(aggregate_type, event_type))
    }

    /// Returns the routes that the relay runs, in order: the index of a configured route, and the events that it reads.
    ///
    /// A delivering route reads every event type of its aggregate types, unless a later one shares them. The last reads
    /// all that remains. They would leave nothing for a discard route behind them, so that moves to the front. If it
    /// would take their events there, it does not run, and they drop its events instead.
    #[must_use]
    pub fn routes_to_run(&self) -> Vec<(usize, Filter)> {
        let matches_all = self.iter().any(|route| route.filter.matches_all());
        let mut front = Vec::new();
        let mut routes = Vec::new();

        for (index, route) in self.iter().enumerate() {
            let mut filter = route.filter.clone();
            if !route.discards && self.is_last_for_its_aggregates(index) {
                if !matches_all {
                    filter.event_type.clear();
                } else if !filter.event_type.is_empty() {
                    // Only a message whose type cannot be read has no route of its own.
                    filter.event_type.extend(Pattern::new(UNDECODABLE));
                }
            }

            if matches_all || !route.discards {
                routes.push((index, filter));
            } else if !self.0[..index].iter().any(|earlier| !earlier.discards && earlier.filter.overlaps(&filter)) {
                front.push((index, filter));
            }
        }

        front.append(&mut routes);
        if !matches_all && let Some((_, last)) = front.last_mut() {
            *last = Filter::default();
        }
        front
    }

    /// Whether no later route delivers events of the same aggregate types.
    fn is_last_for_its_aggregates(&self, index: usize) -> bool {
        let mut aggregates = self.0[index].filter.clone();
        aggregates.event_type.clear();
        !self.0[index + 1..].iter().any(|later| !later.discards && later.filter.overlaps(&aggregates))
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::Routes;

    use super::*;

    /// Parses routes such as `a=order/placed,paid -b=/viewed`, in which a name with `-` discards.
    fn routing(text: &str) -> Routing {
        Routing::new(text.split(' ').map(|route| {
            let (name, lists) = route.split_once('=').unwrap();
            let (aggregate_types, event_types) = lists.split_once('/').unwrap();
            let filter = Filter::default().aggregate_types(aggregate_types.split_terminator(',')).unwrap();
            let filter = filter.event_types(event_types.split_terminator(',')).unwrap();
            ConfiguredRoute { name: name.to_owned(), filter, discards: name.starts_with('-') }
        }))
    }

    fn to_run(routing: &Routing) -> Routes {
        let routes = routing.routes_to_run().into_iter().map(|(index, filter)| (&routing.0[index].name, filter));
        Routes::new(routes).unwrap()
    }

    fn reader<'a>(routes: &'a Routes, aggregate_type: &str, event_type: &str) -> &'a str {
        routes.iter().nth(routes.index_of(aggregate_type, event_type).unwrap()).unwrap().0
    }

    #[test]
    fn event_without_a_route_is_read_by_the_route_of_its_aggregate() {
        // The routes that read `placed`, `viewed`, `new` and `undecodable` of an order, and `new` of a user.
        for (configured, expected) in [
            ("a=/", "a a a a a"),
            ("a=order/placed", "a a a a a"),
            ("a=/placed -x=/viewed", "a -x a a a"),
            ("-x=/viewed a=/placed", "a -x a a a"),
            ("a=/placed -x=/*ed", "a a a a a"),
            ("a=/placed -x=/", "a -x -x a -x"),
            ("a=order/placed b=user/created -x=order/viewed", "a -x a a b"),
            ("b=user/created a=order/placed", "a a a a b"),
            ("a=order/placed b=order/viewed", "a b b b b"),
            ("-x=/viewed", "-x -x -x -x -x"),
        ] {
            let routes = to_run(&routing(configured));

            let of_order = ["placed", "viewed", "new", UNDECODABLE].map(|name| reader(&routes, "order", name));
            assert_eq!(format!("{} {}", of_order.join(" "), reader(&routes, "user", "new")), expected, "{configured}");
        }
    }

    #[test]
    fn every_event_for_a_handler_is_read_by_its_configured_route() {
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..2_000 {
            let mut texts = Vec::new();
            for name in 0..rng.u8(1..=4) {
                let [aggregate_types, event_types] = [0; 2].map(|_| ["", "a", "b", "a*", "ab,b"][rng.usize(..5)]);
                texts.push(format!("{}{name}={aggregate_types}/{event_types}", if rng.bool() { "-" } else { "" }));
            }
            let routing = routing(&texts.join(" "));
            if Routes::new(routing.iter().map(|route| (&route.name, route.filter.clone()))).is_err() {
                continue;
            }

            let routes = to_run(&routing);
            for aggregate_type in ["a", "ab", "b", "c"] {
                for event_type in ["a", "ab", "b", "c"] {
                    let reader = reader(&routes, aggregate_type, event_type);
                    if let Some(route) = routing.route_of(aggregate_type, event_type) {
                        assert!(route.discards || route.name == reader, "{texts:?} {aggregate_type} {event_type}");
                    }
                }
            }
        }
    }
}
