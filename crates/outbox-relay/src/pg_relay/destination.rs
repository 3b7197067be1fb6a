//! Where a route sends its events: to one publisher, or to several named destinations (a *fan-out*).
//!
//! A queued destination has a *queue*: a second outbox, which another relay delivers. A fan-out therefore does not call
//! a destination's publisher itself, but one of two stand-ins from `outbox_pg::queues`:
//!
//! - A *copier* stands in for a queued destination, and copies the events into its queue.
//! - A *switch* stands in for any other destination, and normally just publishes to it. But the destination may have
//!   had a queue before the configuration changed. New events must not overtake those in that queue, so the switch
//!   copies them into it until it is empty.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use outbox_core::{ConfigError, Filter, IntoPublisher, Publisher};
use outbox_pg::SchemaName;
use outbox_pg::queues::{Configured, Queue, Queues, Switch};

use crate::{FanOut, RouteConfig};

/// One of the destinations of a route that [fans out](crate::PgRelayBuilder::fan_out).
///
/// ```no_run
/// use outbox_relay::postgres::PgConfig;
/// use outbox_relay::{Destination, PgRelay, Service, shutdown_signal, url};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let broker = Destination::new("broker", url::publisher("nats://localhost:4222")?);
/// let partner = Destination::queued("partner", url::publisher("https://partner.example.com/hooks")?);
/// let relay = PgRelay::builder(PgConfig::new("postgres://localhost/app")).fan_out("orders", [broker, partner]);
/// let service = Service::builder().relay(relay).build()?;
/// service.migrate().await?;
/// service.run(shutdown_signal()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Destination {
    pub(super) name: String,
    pub(super) publisher: Arc<dyn Publisher>,
    pub(super) is_queued: bool,
    /// The server and the place that the events go to, which the binary takes from its configuration. The store
    /// recognizes a destination by this, or else by its publisher's description, which leaves out the server.
    pub(crate) address: Option<String>,
}

impl Destination {
    /// A destination that the route publishes to directly. While it is down, all of the route's deliveries wait.
    pub fn new(name: impl Into<String>, publisher: impl IntoPublisher) -> Self {
        Self { name: name.into(), publisher: publisher.into_publisher(), is_queued: false, address: None }
    }

    /// A destination with its own queue, which delays no other. The relay must run in a [`Service`](crate::Service),
    /// where the queue is one more outbox with the destination's name.
    ///
    /// The name may have ASCII letters, digits, `_` and `-`, and no route or other destination of the relay may have
    /// it.
    pub fn queued(name: impl Into<String>, publisher: impl IntoPublisher) -> Self {
        Self { is_queued: true, ..Self::new(name, publisher) }
    }
}

/// Everything that one route sends its events to: a single publisher, or several named [`Destination`]s.
#[derive(Debug)]
pub(crate) enum Target {
    Publisher {
        publisher: Arc<dyn Publisher>,
        /// See the field of the same name in [`Destination`].
        address: Option<String>,
    },
    FanOut(Vec<Destination>),
    /// A fan-out that is already built, because the binary wraps it in the route's transforms. It has no queued
    /// destination.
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
            Self::Publisher { publisher, address } => destination_names(publisher.as_ref(), route)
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

/// Checks that the destination `name` can have a queue beside the outbox in `schema`, and describes that queue.
///
/// `all_names` has the names of the relay's routes and destinations, including this one.
pub(crate) fn queue_of<'a>(
    schema: &SchemaName,
    name: &str,
    all_names: impl IntoIterator<Item = &'a str>,
) -> Result<Queue, ConfigError> {
    let uses_of_name = all_names.into_iter().filter(|other| *other == name).count();
    if name == schema.as_str() || uses_of_name > 1 {
        let problem =
            format!("`{name}` names a queue, so it must differ from the schema, routes and other destinations");
        return Err(ConfigError::new("name", problem));
    }

    Queue::new(schema, name)
}

/// Returns the settings of the route that delivers a queue. It has the destination's name.
pub(crate) fn queue_route(route: &RouteConfig, name: &str) -> RouteConfig {
    RouteConfig { name: name.to_owned(), filter: Filter::default(), ..route.clone() }
}

/// Returns the names under which the store knows a route's single publisher. The last is that of the route.
///
/// There are more if the publisher is a `FanOut` that the user has built. Only its statistics name its destinations.
fn destination_names(publisher: &dyn Publisher, route: &str) -> Vec<String> {
    let mut names: Vec<String> = publisher.destination_stats().iter().map(|stats| stats.name().to_owned()).collect();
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
