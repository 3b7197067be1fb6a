//! The publisher registry. Each broker's file holds its keys, validation, constructor, `init` template and log targets.
//!
//! To add a broker, write its file, list it in [`ALL`] and add a feature of the same name to `Cargo.toml`.

mod aws;
mod kafka;
mod nats;
mod rabbitmq;
mod redis;
mod reloading;
mod sns;
mod sqs;
mod stdout;
mod webhook;

use std::sync::Arc;

use outbox_core::Publisher;

use crate::failure::Failure;
use crate::settings::RouteSettings;
use crate::settings::table::{Broker, State};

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
];

/// Builds one publisher per route, in order. Must be called within a Tokio runtime.
///
/// # Errors
/// All configuration problems, or the first other failure.
pub(crate) fn connect(routes: &[RouteSettings]) -> Result<Vec<Arc<dyn Publisher>>, Failure> {
    let (mut publishers, mut problems) = (Vec::new(), Vec::new());
    for route in routes {
        let built = match route.broker.state() {
            State::Enabled { connect, .. } => reloading::connect(route, connect),
            // Configuration loading has already rejected this case.
            State::Disabled => Err(Failure::Failed(format!("{} is not compiled in", route.broker.path()))),
        };
        match built {
            Ok(publisher) => publishers.push(publisher),
            Err(Failure::Config(own)) => problems.extend(own),
            Err(other) => return Err(other),
        }
    }
    if problems.is_empty() { Ok(publishers) } else { Err(Failure::Config(problems)) }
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
