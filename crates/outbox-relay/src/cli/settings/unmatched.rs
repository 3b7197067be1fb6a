//! The route that a consumer gets last, if an event can match none of its own.
//!
//! It dead-letters each event. Left in the local queue, such events would fill it and stop the consumer from receiving.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::wire::Format;
use outbox_core::{Capabilities, Envelope, Filter, PublishError, PublishReport, Publisher};

use super::lookup::Lookup;
use super::path::{KeyPath, Scope};
use super::table::{Broker, Support, Table, UNMATCHED};
use super::{DestinationSettings, RouteSettings, route_config};
use crate::admin::failure::problem::InvalidInput;

const REASON: &str = "no route of the consumer matches this type; add it to the `match` of the handler's route or of a \
                      discard route, and redrive";

/// It is not in the registry, so no configuration can name it.
const BROKER: &Broker = &Broker {
    name: UNMATCHED,
    messaging_system: UNMATCHED,
    support: Support::Enabled { build: |_, _| Ok(Arc::new(DeadLetterAll)), diagnose: None },
    ..Broker::DEFAULTS
};

/// Returns the route, with the settings of `[relay]`. `scope` is the place after the last configured route.
pub(super) fn route(lookup: &Lookup<'_>, scope: Scope, problems: &mut Vec<InvalidInput>) -> RouteSettings {
    let mut config = route_config::read(lookup, None, problems).with_filter(Filter::default());
    UNMATCHED.clone_into(&mut config.name);

    let destination = DestinationSettings {
        name: None,
        consumer: scope.consumer.and_then(|index| lookup.text(&KeyPath::of_consumer(index).child("name"))),
        route: config.clone(),
        format: Format::default(),
        template: None,
        broker: Table::new(BROKER, scope.path(UNMATCHED), BTreeMap::new()),
        is_queued: false,
    };
    RouteSettings { scope, config, destinations: vec![destination] }
}

#[derive(Debug)]
struct DeadLetterAll;

#[async_trait]
impl Publisher for DeadLetterAll {
    fn describe(&self) -> String {
        "None; events become dead letters".to_owned()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(UNMATCHED)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        events.iter().map(|_| Err(PublishError::dead_letter(REASON))).collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}
