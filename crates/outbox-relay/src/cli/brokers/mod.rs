//! The publisher registry. Each broker's file holds its keys, constructor, `init` template and log targets.
//!
//! To add a broker, write its file, list it in [`ALL`] and add a feature of the same name to `Cargo.toml`.

mod aws;
pub(crate) mod custom;
pub(crate) mod diagnostics;
mod discard;
mod kafka;
mod nats;
mod pubsub;
mod rabbitmq;
mod receivers;
mod redis;
mod reloading;
mod requests;
mod sns;
mod sqs;
mod stdout;
mod tls;
mod transforms;
mod webhook;

use std::sync::Arc;

use outbox_core::Publisher;
use outbox_pg::queues::Switch;

pub(crate) use self::transforms::Transforms;
use crate::admin::failure::CommandError;
use crate::admin::failure::problem::InvalidInput;
use crate::cli::settings::identity::DestinationKeys;
use crate::cli::settings::table::{Broker, BuildResult, Support};
use crate::cli::settings::{DestinationSettings, Outbox, RouteSettings};
use crate::pg_relay::target::Target;
use crate::{Destination, FanOut, Transform};

/// Every broker, in the order of the reference page.
pub(crate) const ALL: &[Broker] = &[
    stdout::BROKER,
    rabbitmq::BROKER,
    nats::BROKER,
    sqs::BROKER,
    sns::BROKER,
    kafka::BROKER,
    redis::BROKER,
    pubsub::BROKER,
    webhook::BROKER,
    discard::BROKER,
];

/// Builds one publisher per destination, in order. Must be called within a Tokio runtime.
///
/// # Errors
/// All configuration problems, or the first other failure.
pub(crate) fn connect<'a>(
    destinations: impl Iterator<Item = &'a DestinationSettings>,
) -> Result<Vec<Arc<dyn Publisher>>, CommandError> {
    let mut publishers = Vec::new();
    let mut problems = Vec::new();
    for destination in destinations {
        match connect_one(destination) {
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
pub(crate) fn build_routes(
    outbox: &Outbox,
    transforms: &Transforms,
    wrap: impl Fn(Arc<dyn Publisher>, &DestinationSettings) -> Arc<dyn Publisher>,
) -> Result<Vec<Target>, CommandError> {
    let mut publishers = connect(outbox.destinations())?.into_iter();

    let mut targets = Vec::new();
    for route in &outbox.routes {
        let mut wrapped = Vec::new();
        for (destination, publisher) in route.destinations.iter().zip(&mut publishers) {
            wrapped.push(wrap(publisher, destination));
        }
        targets.push(target(route, wrapped, transforms)?);
    }
    Ok(targets)
}

/// Builds a publisher that reloads its credentials and applies the destination's message template.
fn connect_one(destination: &DestinationSettings) -> BuildResult {
    let publisher = match destination.broker.support() {
        Support::Enabled { build } => reloading::build(destination, build)?,
        Support::Custom(factory) => {
            let publisher =
                reloading::build(destination, move |table, settings| factory.build(table, &settings.format))?;

            // Loading the configuration checks this only for the publishers that it builds: the built-in ones.
            if let Err(error) = destination.route.check_publisher(&*publisher) {
                let key = format!("{}.{}", destination.broker.path(), error.field);
                return Err(CommandError::Config(vec![InvalidInput::new(key, error.problem)]));
            }
            publisher
        }
        // Configuration loading has already rejected this case.
        Support::Disabled => {
            return Err(CommandError::Failed(format!("{} is not compiled in", destination.broker.path())));
        }
    };

    match &destination.template {
        Some(template) => Ok(Arc::new(Transform::from_template(publisher, template.clone()))),
        None => Ok(publisher),
    }
}

/// Returns the publisher of a route's own broker table, or its named destinations.
///
/// A route transforms an event once for all destinations. A queue holds the stored event, so a route with one
/// transforms it for each destination instead.
fn target(
    route: &RouteSettings,
    publishers: Vec<Arc<dyn Publisher>>,
    transforms: &Transforms,
) -> Result<Target, CommandError> {
    let mut destinations = Vec::new();
    let mut switches = Vec::new();
    for (settings, publisher) in route.destinations.iter().zip(publishers) {
        let address = Some(settings.broker.identity());
        let transformed = transforms.apply(&route.config.name, Arc::clone(&publisher));
        let Some(name) = &settings.name else {
            // A route's own broker table is its only destination.
            return Ok(Target::Publisher { publisher: transformed, address });
        };

        let mut destination = if settings.is_queued {
            Destination::queued(name, transformed)
        } else {
            Destination::new(name, transformed)
        };
        destination.address = address;
        destinations.push(destination);
        switches.push(Arc::new(Switch::new(name, publisher)));
    }

    let has_queue = route.destinations.iter().any(|destination| destination.is_queued);
    if has_queue {
        return Ok(Target::FanOut(destinations));
    }

    let publisher = combine(route, &switches, transforms)?;
    Ok(Target::BuiltFanOut { destinations, publisher, switches })
}

/// Builds one publisher that transforms an event and then sends it through the switch of each destination.
fn combine(
    route: &RouteSettings,
    switches: &[Arc<Switch>],
    transforms: &Transforms,
) -> Result<Arc<dyn Publisher>, CommandError> {
    let names = route.destinations.iter().filter_map(|destination| destination.name.as_ref());
    let publishers = switches.iter().map(|switch| Arc::clone(switch) as Arc<dyn Publisher>);
    let fan_out = FanOut::new(names.zip(publishers))
        .map_err(|error| CommandError::failed(&error))?
        .with_publish_timeout(route.config.publish_timeout);

    Ok(transforms.apply(&route.config.name, Arc::new(fan_out)))
}

#[cfg(test)]
mod tests;
