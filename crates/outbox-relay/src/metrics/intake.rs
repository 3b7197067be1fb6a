//! The metric families of a consumer's intake.

use super::families::Family;
use super::families::FamilyKind::{self, Counter, Gauge};

pub(crate) const RECEIVED: Family =
    family("outbox_consumer_received_total", Counter, "Messages received from the broker.");
pub(crate) const DUPLICATES: Family =
    family("outbox_consumer_duplicates_total", Counter, "Events dropped as duplicates.");
pub(crate) const UNHANDLED: Family =
    family("outbox_consumer_unhandled_total", Counter, "Events skipped because the consumer ignores their type.");
pub(crate) const RECEIVING: Family =
    family("outbox_consumer_receiving", Gauge, "1 while the consumer can receive and store events.");
pub(crate) const LAG: Family =
    family("outbox_consumer_lag_messages", Gauge, "Messages at the broker that no replica has acknowledged.");

const fn family(name: &'static str, kind: FamilyKind, help: &'static str) -> Family {
    Family { name, kind, labels: &["route"], help }
}
