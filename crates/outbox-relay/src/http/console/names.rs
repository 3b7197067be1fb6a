//! The names that the user gave to the outboxes of a service. URLs have other names, such as `consumer_billing`.

use crate::http::directory::{Directory, Outbox, OutboxKind};
use crate::problems::DEFAULT_ROUTE;

/// Returns the name of an outbox, or of the consumer whose local queue it is.
pub(super) fn outbox(directory: &Directory, outbox: &Outbox) -> String {
    let config = directory.local_config(outbox);
    match &config.subject.consumer {
        Some(consumer) if outbox.kind == OutboxKind::Consumer => consumer.name.clone(),
        _ => outbox.name.clone(),
    }
}

/// Returns "Handler" or "Route", followed by the route's name if the user chose it.
pub(super) fn route(directory: &Directory, outbox: &Outbox, route: &str) -> String {
    let config = directory.local_config(outbox);
    let consumer = config.subject.consumer.as_ref();

    let noun = if consumer.is_some_and(|consumer| consumer.calls_handler(Some(route))) { "Handler" } else { "Route" };
    let is_default = route == DEFAULT_ROUTE || consumer.is_some_and(|consumer| consumer.name == route);
    if is_default { noun.to_owned() } else { format!("{noun} {route}") }
}
