//! Derives the settings of a consumer's route, through which its embedded relay delivers events to the handlers.
//!
//! The user may adjust the route too. It does not record which settings were adjusted, so one that still has its
//! default value is taken to be unset.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Filter;
use outbox_relay::RouteConfig;

use crate::options::DEFAULT_TIMEOUT;
use crate::registry::Chains;

/// The limit on the events that are read ahead and on those in flight. Handlers need far fewer than a broker does.
const BUFFER_BYTES: usize = 16 * 1024 * 1024;

/// The largest `window`, the number of events in flight, that a consumer chooses by itself.
const MAX_WINDOW: usize = 100_000;

/// The most events in a shared transaction, unless the user has set a group size. Without one, only batch handlers and
/// handlers that opt in to groups share transactions.
const DEFAULT_EVENTS_PER_TRANSACTION: u32 = 250;

/// The part of the route's timeout that covers getting a connection from any pool, and the commit.
const TRANSACTION_MARGIN: Duration = Duration::from_secs(40);

/// How much longer than the longest handler a shutdown waits, for its commit.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(5);

const DEFAULT_SHUTDOWN_GRACE: Duration = DEFAULT_TIMEOUT.saturating_add(SHUTDOWN_MARGIN);

/// Returns the route before the user's adjustments.
pub(super) fn default_route(consumer: &str) -> RouteConfig {
    RouteConfig::new(consumer)
        .with_shutdown_grace(DEFAULT_SHUTDOWN_GRACE)
        .with_queue_bytes(BUFFER_BYTES)
        .with_window_bytes(BUFFER_BYTES)
        .with_max_batch_bytes(BUFFER_BYTES / 4)
}

/// Completes the route for the handlers in `chains`, of which `concurrency` run at once.
pub(super) fn fit_to_handlers<S: Send + Sync + 'static>(
    route: RouteConfig,
    chains: &Arc<Chains<S>>,
    concurrency: usize,
    group_size: Option<u32>,
) -> RouteConfig {
    let shares_transactions = chains.iter().any(|(_, chain)| chain.shares_transactions());
    let events_per_transaction =
        if shares_transactions { group_size.unwrap_or(DEFAULT_EVENTS_PER_TRANSACTION) as usize } else { 1 };

    let route = fit_limits(route, chains);
    let route = fit_window(route, concurrency * events_per_transaction);

    // This is the only route of the local queue, so it must select every event, whatever filter the user has set.
    route.with_filter(Filter::default()).with_groups(events_per_transaction, Arc::<Chains<S>>::clone(chains))
}

/// Derives the route's concurrency limits and timeouts from those of the handlers.
pub(super) fn fit_limits<S>(mut route: RouteConfig, chains: &Chains<S>) -> RouteConfig {
    let mut longest_timeout = Duration::ZERO;
    for (_, chain) in chains.iter() {
        longest_timeout = longest_timeout.max(chain.timeout);
        if let Some(concurrency) = chain.options.concurrency {
            route = route.with_topic_concurrency(chain.topic.as_str(), concurrency as usize);
        }
    }

    let is_grace_unset = route.shutdown_grace == DEFAULT_SHUTDOWN_GRACE;
    if is_grace_unset {
        route.shutdown_grace = longest_timeout + SHUTDOWN_MARGIN;
    }

    // A handler that times out may take as long again to roll back.
    route.with_publish_timeout(2 * longest_timeout + TRANSACTION_MARGIN)
}

/// Raises the route's `window`, its limit on events in flight, to the `events` that all concurrent calls can hold.
/// Otherwise slow batch handlers could fill it, and leave none for other handlers.
pub(super) fn fit_window(mut route: RouteConfig, events: usize) -> RouteConfig {
    let is_window_unset = route.window == RouteConfig::new(&route.name).window;
    if is_window_unset && events > route.window {
        route.window = events.min(MAX_WINDOW);
    }
    route
}
