//! Says who gets the events of a replay or a redrive, in which order, and who would process an event twice. It does no
//! I/O.
//!
//! The routes and destinations come from the reports of the running relays. Where there are none, they come from the
//! caller's own configuration (`LocalConfig`).

use std::collections::BTreeSet;

use outbox_core::{Pattern, RouteReport};
use outbox_pg::routes::Routing;

use super::filter::Filter;
use super::local::{LocalConfig, LocalDestination, reports_of_live_relays};
use crate::publishers::fan_out::DESCRIPTION_PREFIX;

/// The recipients of the events that an operator is about to send again.
#[derive(Debug)]
pub(crate) struct Audience {
    /// The destinations of each route that can take one of the events.
    pub(crate) destinations: Vec<String>,
    /// The name of a consumer, if the outbox is its local queue and only its handlers get the events.
    consumer: Option<String>,
    /// Says that the events arrive after newer ones. `None` if no route that can take them keeps an order.
    pub(crate) order_warning: Option<String>,
}

impl Audience {
    pub(super) fn new(routing: &Routing, local: &LocalConfig, filter: &Filter) -> Self {
        let routes: Vec<&str> = match &routing.routes {
            Some(routes) => routes.iter().map(|(name, _)| name).collect(),
            None => local.routes.iter().map(|(name, _)| name.as_str()).collect(),
        };

        let mut destinations = Vec::new();
        // A route is ordered by default, so unknown routes count as ordered.
        let mut is_ordered = routes.is_empty();
        for route in routes.iter().filter(|route| can_take(routing, route, filter)) {
            is_ordered |= local.is_ordered(routing, route);
            let described = describe(routing, local, route);
            destinations.push(if routes.len() > 1 { format!("{described} on route `{route}`") } else { described });
        }

        // If a consumer forwards events to another broker (`bridges`), others get them too.
        let consumer = local.subject.consumer.as_ref().filter(|consumer| consumer.bridges.is_empty());
        let order_warning = is_ordered.then(|| order_warning(routing, local));
        Self { destinations, consumer: consumer.map(|consumer| consumer.name.clone()), order_warning }
    }

    /// Says who gets the events.
    pub(crate) fn recipients(&self) -> String {
        match (&self.consumer, &self.destinations[..]) {
            (Some(name), _) => format!("only consumer `{name}` gets these events"),
            (None, []) => "these events wait in the outbox until a route takes them".to_owned(),
            (None, destinations) => format!("these events go to {}", destinations.join("; ")),
        }
    }

    /// Says which recipients would process an event again that they have already had.
    pub(crate) const fn effects(&self, has_new_ids: bool) -> &'static str {
        if has_new_ids { self.effects_with_new_ids() } else { self.effects_with_same_ids() }
    }

    pub(crate) const fn effects_with_new_ids(&self) -> &'static str {
        match self.consumer {
            Some(_) => "with new ids, its handler repeats its effects",
            None => "with new ids, every consumer and endpoint that gets them repeats its effects",
        }
    }

    pub(crate) const fn effects_with_same_ids(&self) -> &'static str {
        match self.consumer {
            Some(_) => "its handler repeats the effects of those that it has had, unless it records event ids",
            None => {
                "a consumer's inbox drops those that it has had; a receiver without one, such as a webhook, repeats \
                 their effects"
            }
        }
    }
}

/// Delivered events leave no trace without a history, so this cannot say whether an aggregate has newer ones.
fn order_warning(routing: &Routing, local: &LocalConfig) -> String {
    let evidence = if local.keeps_history(routing) {
        "`outbox-relay events list --aggregate-id ID` shows an aggregate's events"
    } else {
        "history is off (history.keep), so it is unknown whether any were delivered"
    };
    local.add_command_flags(&format!(
        "these events arrive out of order, after any newer events of their aggregates, and can overwrite newer data; \
         {evidence}"
    ))
}

/// Whether the route can match an event that the filter selects. This judges by the filter alone, so the route may get
/// none of the events after all.
fn can_take(routing: &Routing, route: &str, filter: &Filter) -> bool {
    if filter.unrouted || filter.route.as_ref().is_some_and(|selected| selected != route) {
        return false;
    }

    // Until a relay has stored the routes, their filters are unknown.
    let Some(routes) = &routing.routes else { return true };

    let aggregate_types = filter.aggregate_types();
    let event_types = filter.event_types();

    // If the filter names both types, it is known exactly which route takes each combination.
    if !aggregate_types.is_empty() && !event_types.is_empty() {
        return aggregate_types.iter().any(|aggregate_type| {
            event_types.iter().any(|event_type| routing.route_of(aggregate_type, event_type) == Some(route))
        });
    }

    // Otherwise only the route's own patterns can rule it out.
    routes.iter().any(|(name, route_filter)| {
        name == route
            && accepts_any(&route_filter.aggregate_type, &aggregate_types)
            && accepts_any(&route_filter.event_type, &event_types)
    })
}

/// Whether any of the names matches any of the patterns. An empty list stands for everything, on either side.
fn accepts_any(patterns: &[Pattern], names: &[&str]) -> bool {
    patterns.is_empty()
        || names.is_empty()
        || names.iter().any(|name| patterns.iter().any(|pattern| pattern.matches(name)))
}

/// Names the destinations of a route, as its relays report them or else as they are configured.
fn describe(routing: &Routing, local: &LocalConfig, route: &str) -> String {
    let configured = local.destinations.get(route).map(Vec::as_slice).unwrap_or_default();

    // If a route has several destinations, its report describes a queued one only by its queue. The configuration says
    // more, so such a report is ignored if the configuration has all of its destinations.
    let mut reported = BTreeSet::new();
    for report in reports_of_live_relays(routing, route) {
        if !is_configured_fan_out(report, configured) {
            reported.insert(report.destination.strip_prefix(DESCRIPTION_PREFIX).unwrap_or(&report.destination));
        }
    }
    if !reported.is_empty() {
        return Vec::from_iter(reported).join(", ");
    }

    if configured.is_empty() {
        return "the destinations of a relay that is not running".to_owned();
    }
    configured.iter().map(describe_configured).collect::<Vec<_>>().join(", ")
}

/// Whether the relay fans out, and only to destinations that are `configured`.
fn is_configured_fan_out(report: &RouteReport, configured: &[LocalDestination]) -> bool {
    let names: Vec<&String> = configured.iter().filter_map(|destination| destination.name.as_ref()).collect();
    !report.destinations.is_empty() && report.destinations.iter().all(|destination| names.contains(&&destination.name))
}

fn describe_configured(destination: &LocalDestination) -> String {
    match &destination.name {
        Some(name) => format!("{name} ({})", destination.broker),
        None => destination.broker.clone(),
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::Routes;

    use super::*;

    #[test]
    fn names_only_the_routes_that_can_take_the_events() {
        let orders = outbox_core::Filter::default().event_types(["order.*"]).unwrap();
        let mut routing = Routing::default();
        routing.routes = Routes::new([("orders", orders), ("rest", outbox_core::Filter::default())]).ok();
        let destinations = [("orders", "nats"), ("rest", "webhook")]
            .map(|(route, to)| (route.to_owned(), vec![LocalDestination { name: None, broker: to.to_owned() }]));
        let local = LocalConfig { destinations: destinations.into(), ..LocalConfig::default() };
        let reached = |aggregate_type: Option<&str>, event_type: Option<&str>| {
            let filter = Filter {
                aggregate_types: Vec::from_iter(aggregate_type.map(str::to_owned)),
                event_types: Vec::from_iter(event_type.map(str::to_owned)),
                ..Filter::default()
            };
            Audience::new(&routing, &local, &filter).destinations
        };

        assert_eq!(reached(None, None), ["nats on route `orders`", "webhook on route `rest`"]);
        assert_eq!(reached(None, Some("user.joined")), ["webhook on route `rest`"]);
        assert_eq!(reached(Some("order"), Some("order.placed")), ["nats on route `orders`"]);
    }

    #[test]
    fn warns_of_the_order_only_if_a_route_keeps_one() {
        let warning = |is_ordered, keeps_history| {
            let routes = vec![("orders".to_owned(), is_ordered)];
            let local = LocalConfig { routes, keeps_history, ..LocalConfig::default() };
            Audience::new(&Routing::default(), &local, &Filter::default()).order_warning
        };

        assert!(warning(true, false).unwrap().contains("it is unknown whether any were delivered"));
        assert!(warning(true, true).unwrap().contains("events list --aggregate-id"));
        assert_eq!(warning(false, false), None);
    }
}
