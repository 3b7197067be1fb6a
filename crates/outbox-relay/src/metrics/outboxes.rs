//! Renders the metrics of a relay that serves many outboxes.

use std::time::Duration;

use super::families;
use super::figures::Outside;
use super::sections;
use super::text::{ALL_ROUTES, Text};
use crate::RouteHealth;

/// The most outboxes that a metric or `/readyz` lists by name.
pub(crate) const MAX_NAMED: usize = 20;

/// `routes` holds each route's totals over all outboxes. The metrics about which relay owns a route are omitted,
/// because an idle outbox sleeps, and then no relay owns it.
pub(crate) fn render(routes: &[RouteHealth], outside: &Outside, figures: &OutboxFigures<'_>) -> String {
    let mut text = Text::default();
    sections::counters(&mut text, routes);
    sections::destinations(&mut text, routes);
    sections::database(&mut text, &outside.database);
    gauges(&mut text, routes);
    sections::retention(&mut text, outside.retention);
    outboxes(&mut text, figures);
    sections::histograms(&mut text, routes);
    text.into_string()
}

/// The values that only a relay with many outboxes has.
#[derive(Debug)]
pub(crate) struct OutboxFigures<'a> {
    /// The number of outboxes in each state.
    pub(crate) states: Vec<(&'static str, usize)>,
    /// The names of the failing outboxes, up to [`MAX_NAMED`].
    pub(crate) failing: Vec<&'a str>,
    /// The outboxes with the oldest pending events.
    pub(crate) oldest: Vec<(&'a str, Duration)>,
    /// Connections in use, and idle.
    pub(crate) connections: (usize, usize),
    /// Whether every discovery of outboxes works.
    pub(crate) is_discovery_healthy: bool,
}

fn gauges(text: &mut Text, routes: &[RouteHealth]) {
    sections::integer_per_route(text, &families::IN_FLIGHT, routes, |route| &route.gauges.in_flight);
    sections::integer_per_route(text, &families::SPILLED_AGGREGATES, routes, |route| &route.gauges.spilled_aggregates);
    sections::integer_per_route(text, &families::BREAKER_STATE, routes, |route| &route.gauges.breaker);
    sections::integer_per_route(text, &families::PAUSED_TOPICS, routes, |route| &route.gauges.paused_topics);
}

fn outboxes(text: &mut Text, figures: &OutboxFigures<'_>) {
    text.family(&families::OUTBOXES);
    for (state, count) in &figures.states {
        text.value(&families::OUTBOXES, &[ALL_ROUTES, state], count);
    }

    text.family(&families::NAMED_FAILING);
    for name in &figures.failing {
        text.value(&families::NAMED_FAILING, &[ALL_ROUTES, name], 1);
    }

    text.family(&families::NAMED_OLDEST);
    for (name, age) in &figures.oldest {
        text.value(&families::NAMED_OLDEST, &[ALL_ROUTES, name], age.as_secs_f64());
    }

    let (in_use, idle) = figures.connections;
    text.family(&families::CONNECTIONS);
    text.value(&families::CONNECTIONS, &[ALL_ROUTES, "in_use"], in_use);
    text.value(&families::CONNECTIONS, &[ALL_ROUTES, "idle"], idle);

    text.single(&families::DISCOVERY, Some(u8::from(figures.is_discovery_healthy)));
}
