//! The route that drops the events which a source receives and the service does not want.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, PublishReport, Publisher, Receipt};

use super::{Broker, Support};
use crate::cli::settings::table::DISCARD;

pub(super) const BROKER: Broker = Broker {
    name: DISCARD,
    about: "Drops the events that a `[[consumer]]` receives and the service does not want, and counts them in `outbox_events_dropped_total`. Has no keys. Undecodable messages are still kept.",
    messaging_system: DISCARD,
    support: Support::Enabled { build: |_, _| Ok(Arc::new(Discard)) },
    ..Broker::DEFAULTS
};

#[derive(Debug)]
struct Discard;

#[async_trait]
impl Publisher for Discard {
    fn describe(&self) -> String {
        "None; events are discarded".to_owned()
    }

    fn address(&self) -> Option<String> {
        Some(DISCARD.to_owned())
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.keeping_order_in_batch()
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(DISCARD)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        events.iter().map(|_| Ok(Receipt::dropped())).collect()
    }
}
