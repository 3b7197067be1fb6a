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
use crate::FanOut;
use crate::admin::failure::CommandError;
use crate::cli::settings::table::{Broker, State};
use crate::cli::settings::{DestinationSettings, RouteSettings, Settings};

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

/// Builds one publisher per route, in order, passing the publisher of each destination through `wrap`.
///
/// # Errors
/// As for [`connect`].
pub(crate) fn connect_routes(
    settings: &Settings,
    wrap: impl Fn(Arc<dyn Publisher>, &DestinationSettings) -> Arc<dyn Publisher>,
) -> Result<Vec<Arc<dyn Publisher>>, CommandError> {
    let built = connect(settings)?.into_iter().zip(settings.destinations());
    let mut publishers = built.map(|(publisher, destination)| wrap(publisher, destination));
    let of_route = |route: &RouteSettings| combine(route, publishers.by_ref().take(route.destinations.len()).collect());
    settings.routes.iter().map(of_route).collect()
}

/// Returns the publisher of a route's own broker table, or a fan-out to its named destinations.
fn combine(route: &RouteSettings, mut publishers: Vec<Arc<dyn Publisher>>) -> Result<Arc<dyn Publisher>, CommandError> {
    let names: Vec<&str> = route.destinations.iter().filter_map(|destination| destination.name.as_deref()).collect();
    if names.is_empty()
        && let Some(only) = publishers.pop()
    {
        return Ok(only);
    }
    let fan_out = FanOut::new(names.into_iter().zip(publishers)).map_err(|error| CommandError::failed(&error))?;
    Ok(Arc::new(fan_out.with_publish_timeout(route.config.publish_timeout)))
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
