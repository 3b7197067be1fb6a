//! The publisher registry. Each broker's file holds its keys, validation, constructor, `init` template and log targets.
//!
//! To add a broker, write its file, list it in [`ALL`] and add a feature of the same name to `Cargo.toml`.

mod aws;
pub(crate) mod custom;
mod discard;
mod kafka;
mod nats;
mod rabbitmq;
mod redis;
mod reloading;
mod sns;
mod sqs;
mod stdout;
mod transforms;
mod webhook;

use std::sync::Arc;

use outbox_core::Publisher;

pub(crate) use self::transforms::Transforms;
use crate::Destination;
use crate::admin::failure::CommandError;
use crate::cli::settings::table::{Broker, State};
use crate::cli::settings::{DestinationSettings, RouteSettings, Settings};
use crate::pg_relay::destination::Target;

/// Every broker, in the order of the reference page.
pub(crate) const ALL: &[Broker] = &[
    stdout::BROKER,
    rabbitmq::BROKER,
    nats::BROKER,
    sqs::BROKER,
    sns::BROKER,
    kafka::BROKER,
    redis::BROKER,
    webhook::BROKER,
    discard::BROKER,
];

/// Builds one publisher per destination, in order. Must be called within a Tokio runtime.
///
/// # Errors
/// All configuration problems, or the first other failure.
pub(crate) fn connect(settings: &Settings) -> Result<Vec<Arc<dyn Publisher>>, CommandError> {
    let (mut publishers, mut problems) = (Vec::new(), Vec::new());
    for destination in settings.destinations() {
        let built = match destination.broker.state() {
            State::Enabled { connect, .. } => reloading::connect(destination, connect),
            State::Custom(factory) => {
                reloading::connect(destination, move |table, settings| factory.build(table, &settings.format))
            }
            // Configuration loading has already rejected this case.
            State::Disabled => Err(CommandError::Failed(format!("{} is not compiled in", destination.broker.path()))),
        };
        match built {
            Ok(publisher) => publishers.push(publisher),
            Err(CommandError::Config(own)) => problems.extend(own),
            Err(other) => return Err(other),
        }
    }
    if problems.is_empty() { Ok(publishers) } else { Err(CommandError::Config(problems)) }
}

/// Builds the destinations of each route, in order, passing each publisher through `wrap`.
///
/// # Errors
/// As for [`connect`].
pub(crate) fn connect_routes(
    settings: &Settings,
    wrap: impl Fn(Arc<dyn Publisher>, &DestinationSettings) -> Arc<dyn Publisher>,
) -> Result<Vec<Target>, CommandError> {
    let mut publishers = connect(settings)?.into_iter();
    let of_route = |route: &RouteSettings| {
        let mut destinations = Vec::new();
        for (destination, publisher) in route.destinations.iter().zip(&mut publishers) {
            let publisher = wrap(publisher, destination);
            destinations.push(match &destination.name {
                None => return Target::Publisher(publisher),
                Some(name) if destination.is_queued => Destination::queued(name, publisher),
                Some(name) => Destination::new(name, publisher),
            });
        }
        Target::FanOut(destinations)
    };
    Ok(settings.routes.iter().map(of_route).collect())
}

#[cfg(test)]
mod tests {
    use super::ALL;

    #[test]
    fn broker_definitions_refer_only_to_their_declared_config_keys() {
        for broker in ALL {
            let names = broker.destination_keys.iter().filter(|name| !name.is_empty());
            for name in names.chain(broker.url_keys).chain(broker.literal_keys) {
                assert!(broker.keys.iter().any(|key| key.name == *name), "{} has no key {name}", broker.name);
            }
        }
    }
}
