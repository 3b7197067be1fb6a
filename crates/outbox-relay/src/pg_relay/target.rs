//! Where a route sends its events: to one publisher, or to a fan-out of several named destinations.
//!
//! A fan-out does not call a destination's publisher itself, but one of two stand-ins from `outbox_pg::queues`:
//!
//! - A copier stands in for a queued destination.
//! - A switch stands in for any other destination, and normally just publishes to it. But the destination may have had
//!   a queue before the configuration changed. New events must not overtake those in that queue, so the switch copies
//!   them into it until it is empty.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use outbox_core::{ConfigError, Publisher};
use outbox_pg::queues::{Configured, Queues, Switch};

use super::destination::Destination;
use crate::publishers::fan_out::destination_stats;
use crate::{FanOut, RouteConfig};

/// Everything that one route sends its events to. The variants differ in who builds the fan-out, if there is one.
#[derive(Debug)]
pub(crate) enum Target {
    /// A publisher that the route calls as it is. It may be a `FanOut` that the user has built, which has no stand-ins.
    Publisher {
        publisher: Arc<dyn Publisher>,
        /// Identifies where the events go, as in `redis redis://cache:6379 orders`. Only the binary sets it.
        address: Option<String>,
    },
    /// The destinations from which [`into_publisher`](Self::into_publisher) builds a fan-out.
    FanOut(Vec<Destination>),
    /// A fan-out that the binary has already built, to wrap it in the route's transforms. It has no queued destination.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the binary builds a fan-out itself"))]
    BuiltFanOut {
        /// Used only to list and describe the destinations.
        destinations: Vec<Destination>,
        /// The wrapped fan-out, which the route calls.
        publisher: Arc<dyn Publisher>,
        /// The switch through which `publisher` calls each destination. They have yet to be attached to the queues.
        switches: Vec<Arc<Switch>>,
    },
}

impl Target {
    pub(super) fn destinations(&self) -> &[Destination] {
        match self {
            Self::Publisher { .. } => &[],
            Self::FanOut(destinations) | Self::BuiltFanOut { destinations, .. } => destinations,
        }
    }

    pub(super) fn publishers(&self) -> Vec<Arc<dyn Publisher>> {
        match self {
            Self::Publisher { publisher, .. } => vec![Arc::clone(publisher)],
            Self::FanOut(destinations) | Self::BuiltFanOut { destinations, .. } => {
                destinations.iter().map(|destination| Arc::clone(&destination.publisher)).collect()
            }
        }
    }

    /// Describes the destinations to the store. The store compares them with those of earlier configurations, to find
    /// out which of them had a queue.
    pub(super) fn describe_for_store(&self, route: &str) -> Vec<Configured> {
        match self {
            Self::Publisher { publisher, address } => names_of_publisher(publisher.as_ref(), route)
                .into_iter()
                .map(|name| Configured {
                    route: route.to_owned(),
                    name,
                    description: description(publisher.as_ref(), address.as_deref()),
                    is_queued: false,
                })
                .collect(),
            Self::FanOut(destinations) | Self::BuiltFanOut { destinations, .. } => destinations
                .iter()
                .map(|destination| Configured {
                    route: route.to_owned(),
                    name: destination.name.clone(),
                    description: description(destination.publisher.as_ref(), destination.address.as_deref()),
                    is_queued: destination.is_queued,
                })
                .collect(),
        }
    }

    /// Returns the one publisher that the route calls, with its stand-ins connected to the relay's `queues`.
    pub(super) fn into_publisher(
        self,
        route: &RouteConfig,
        queues: &Arc<Queues>,
    ) -> Result<Arc<dyn Publisher>, ConfigError> {
        match self {
            Self::Publisher { publisher, .. } => Ok(publisher),
            Self::FanOut(destinations) => {
                build_fan_out(destinations, route, |name, publisher| copier_or_switch(name, publisher, queues))
            }
            Self::BuiltFanOut { publisher, switches, .. } => {
                for switch in &switches {
                    switch.attach(queues);
                }
                Ok(publisher)
            }
        }
    }

    /// Returns the one publisher that the route calls, for a relay that cannot have queues. Its switches stay
    /// unattached, so they always publish directly.
    #[cfg(feature = "cli")]
    pub(crate) fn into_direct_publisher(self, route: &RouteConfig) -> Result<Arc<dyn Publisher>, ConfigError> {
        match self {
            Self::Publisher { publisher, .. } | Self::BuiltFanOut { publisher, .. } => Ok(publisher),
            Self::FanOut(destinations) => {
                build_fan_out(destinations, route, |name, publisher| Arc::new(Switch::new(name, publisher)))
            }
        }
    }
}

/// Returns the destination names under which the store knows a [`Target::Publisher`].
///
/// A publisher has no name of its own, so it goes by that of its route. If it is a `FanOut` that the user has built, it
/// also goes by the names of its destinations.
fn names_of_publisher(publisher: &dyn Publisher, route: &str) -> Vec<String> {
    let mut names: Vec<String> = destination_stats(publisher).iter().map(|stats| stats.name().to_owned()).collect();
    names.push(route.to_owned());
    names
}

/// Returns the destination's address, or else its publisher's description. A publisher may be the user's code, so a
/// panic in it only leaves the description empty.
fn description(publisher: &dyn Publisher, address: Option<&str>) -> String {
    match address {
        Some(address) => address.to_owned(),
        None => catch_unwind(AssertUnwindSafe(|| publisher.describe())).unwrap_or_default(),
    }
}

fn build_fan_out(
    destinations: Vec<Destination>,
    route: &RouteConfig,
    stand_in_for: impl Fn(&str, Arc<dyn Publisher>) -> Arc<dyn Publisher>,
) -> Result<Arc<dyn Publisher>, ConfigError> {
    let stand_ins = destinations.into_iter().map(|Destination { name, publisher, .. }| {
        let stand_in = stand_in_for(&name, publisher);
        (name, stand_in)
    });

    let fan_out = FanOut::new(stand_ins)?.with_publish_timeout(route.publish_timeout);
    Ok(Arc::new(fan_out))
}

/// Returns the stand-in for one destination: a copier if it is queued, and otherwise a switch around its publisher.
fn copier_or_switch(name: &str, publisher: Arc<dyn Publisher>, queues: &Arc<Queues>) -> Arc<dyn Publisher> {
    // `queues` has a copier for each destination that `describe_for_store` has described as queued.
    if let Some(copier) = queues.copier(name) {
        return copier;
    }

    let switch = Switch::new(name, publisher);
    switch.attach(queues);
    Arc::new(switch)
}
