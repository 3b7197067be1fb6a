//! The publisher registry: one file per broker, with its keys, validation and constructor.
//!
//! A broker is added in its file and in [`ALL`], and gets a feature of its name in `Cargo.toml`.

mod kafka;
mod nats;
mod rabbitmq;
mod reloading;
mod sqs;
mod stdout;
mod webhook;

use std::sync::Arc;

use outbox_core::Publisher;

use crate::failure::Failure;
use crate::settings::RouteSettings;
use crate::settings::table::{Broker, State};

/// Every broker, in the order of the reference page.
pub(crate) const ALL: &[Broker] =
    &[stdout::BROKER, rabbitmq::BROKER, nats::BROKER, sqs::BROKER, kafka::BROKER, webhook::BROKER];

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
