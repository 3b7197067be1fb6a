//! The queues of destinations with `queue = true`.

use outbox_pg::SchemaName;
use outbox_pg::queues::Queue;

use super::RouteSettings;
use super::key_groups::QUEUE_KEY;
use super::lookup::Lookup;
use super::path::Scope;
use crate::admin::failure::problem::InvalidInput;
use crate::pg_relay::destination::validated_queue;

/// Returns the queue of each queued destination of an outbox's routes.
pub(super) fn read(
    lookup: &Lookup<'_>,
    routes: &[RouteSettings],
    outbox: &SchemaName,
    problems: &mut Vec<InvalidInput>,
) -> Vec<Queue> {
    // No route or other destination may have the name of a queue.
    let destinations = routes.iter().flat_map(|route| &route.destinations);
    let mut names: Vec<&str> = routes.iter().map(|route| route.config.name.as_str()).collect();
    names.extend(destinations.filter_map(|destination| destination.name.as_deref()));

    let mut queues = Vec::new();
    for destination in queued_destinations(routes) {
        match validated_queue(outbox, destination.name, names.iter().copied()) {
            Ok(queue) => queues.push(queue),
            Err(error) => problems.push(lookup.problem(&destination.scope.path("name"), error.problem)),
        }
    }
    queues
}

/// Reports each queued destination of a configuration with `[outboxes]`.
pub(super) fn refuse_with_outboxes(lookup: &Lookup<'_>, routes: &[RouteSettings], problems: &mut Vec<InvalidInput>) {
    for destination in queued_destinations(routes) {
        let problem = "cannot be combined with `[outboxes]`, because every outbox would need a queue of its own";
        let remedy = "publish to a broker, and deliver from there with a second relay that has a `[[consumer]]`";
        problems.push(lookup.problem(&destination.scope.path(QUEUE_KEY), problem).remedy(remedy));
    }
}

struct QueuedDestination<'a> {
    scope: Scope,
    name: &'a str,
}

fn queued_destinations(routes: &[RouteSettings]) -> Vec<QueuedDestination<'_>> {
    let mut queued = Vec::new();
    for route in routes {
        for (index, destination) in route.destinations.iter().enumerate() {
            if destination.is_queued
                && let Some(name) = &destination.name
            {
                let scope = Scope { destination: Some(index), ..route.scope };
                queued.push(QueuedDestination { scope, name });
            }
        }
    }
    queued
}
