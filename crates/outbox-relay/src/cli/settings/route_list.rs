//! The routes of one outbox: the top-level `[[route]]` tables, or the `[[consumer.route]]` tables of one consumer.

use outbox_core::Routes;

use super::layout::Layout;
use super::lookup::Lookup;
use super::path::{KeyPath, Scope};
use super::table::UNMATCHED;
use super::{Needs, RouteSettings, placement, routes, unmatched};
use crate::admin::failure::problem::{InvalidInput, Origin};

pub(super) struct RouteList {
    /// The index of the `[[consumer]]` that has the routes, or `None` if they are at the top level.
    consumer: Option<usize>,
    /// The routes, without the invalid ones.
    pub(super) valid: Vec<RouteSettings>,
    /// The `match` filters of all routes together. `None` if there is no route, or if any is invalid.
    pub(super) filters: Option<Routes>,
}

impl RouteList {
    /// Reads the `[[route]]` tables. `needs.route` says whether the command requires each outbox to have a route.
    pub(super) fn read_top_level(lookup: &Lookup<'_>, needs: Needs, problems: &mut Vec<InvalidInput>) -> Self {
        // A configuration that has only consumers does not serve the top-level outbox.
        let layout = Layout::of(lookup.merged);
        let needs = Needs { route: needs.route && layout.serves_main(), ..needs };

        let earlier_problems = problems.len();
        let list = Self::read(lookup, None, needs, problems);
        list.refuse_discard(problems);

        let first = Scope::of_route(None, 0);
        if problems.len() > earlier_problems
            && layout == Layout::MainAndConsumers
            && let Some(origin @ (Origin::Env(_) | Origin::Flag)) = lookup.merged.array_tables.get(&first.table())
        {
            problems.push(placement::route_beside_consumer(first, origin));
        }
        list
    }

    /// Like [`read_top_level`](Self::read_top_level), for the `[[consumer]]` with this index.
    pub(super) fn read_of_consumer(
        lookup: &Lookup<'_>,
        index: usize,
        needs: Needs,
        problems: &mut Vec<InvalidInput>,
    ) -> Self {
        Self::read(lookup, Some(index), needs, problems)
    }

    fn read(lookup: &Lookup<'_>, consumer: Option<usize>, needs: Needs, problems: &mut Vec<InvalidInput>) -> Self {
        let valid = routes::read(lookup, consumer, problems);
        if needs.route {
            routes::require(lookup, consumer, problems);
        }

        let filters = routes::combine_filters(lookup, consumer, &valid, problems);
        let mut list = Self { consumer, valid, filters };

        if consumer.is_some() && list.filters.as_ref().is_some_and(|filters| !filters.match_all()) {
            list.add_unmatched_route(lookup, problems);
        }
        list
    }

    fn add_unmatched_route(&mut self, lookup: &Lookup<'_>, problems: &mut Vec<InvalidInput>) {
        let scope = Scope::of_route(self.consumer, self.valid.len());
        self.valid.push(unmatched::route(lookup, scope, problems));

        match Routes::new(self.valid.iter().map(|route| (&route.config.name, route.config.filter.clone()))) {
            Ok(filters) => self.filters = Some(filters),
            Err(errors) => {
                let problem = format!("cannot add the route `{UNMATCHED}`, for events that match no other: {errors}");
                problems.push(InvalidInput::new(KeyPath::of_route_list(self.consumer).to_string(), problem));
            }
        }
    }

    /// For routes that publish the service's own events: reports each `[route.discard]`.
    fn refuse_discard(&self, problems: &mut Vec<InvalidInput>) {
        for destination in self.valid.iter().flat_map(|route| &route.destinations) {
            if destination.broker.discards() {
                let problem = "requires `[[consumer]]`, because it would delete produced events";
                let remedy = "remove single events with `events discard`";
                problems.push(InvalidInput::new(destination.broker.path(), problem).remedy(remedy));
            }
        }
    }
}
