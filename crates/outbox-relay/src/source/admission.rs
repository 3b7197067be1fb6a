//! Decides which received messages are stored in the consumer's local queue, and which are skipped.
//!
//! An event is skipped only if the consumer was told to ignore its type. During a rolling deploy, another version may
//! handle that type, so each replica records its types in the database. Here, `handled` has this replica's types, and
//! `recorded` those of all versions.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::unstable::UNDECODABLE;
use outbox_core::wire::Received;
use outbox_core::{Delivery, StoreError, TypeNames, Undecodable};
use outbox_pg::inbox::HandledType;
use sqlx::PgConnection;

use super::decoder::{Decoded, Decoder};

/// Keeps the event types that a consumer ignores out of its local queue.
///
/// A replica announces its types before it receives. Another replica skips an event only if the record, read after it
/// received the event, lacks the type.
#[async_trait]
pub trait Admission: Debug + Send + Sync + 'static {
    /// Returns the types that this replica handles.
    fn handled(&self) -> &[TypeNames];

    /// Whether to skip an event that this replica has no handler for.
    fn ignores(&self, aggregate_type: &str, event_type: &str, recorded: &[HandledType]) -> bool;

    /// Returns the types of all versions.
    async fn recorded(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError>;

    /// Records that a replica with these types is running.
    async fn announce(&self, conn: &mut PgConnection) -> Result<(), StoreError>;

    /// Returns how often to announce at least.
    fn announce_interval(&self) -> Duration;

    /// Called for an event that is skipped.
    fn on_skipped(&self, event: &Received);

    /// Called after a batch has been stored.
    fn on_stored(&self, counts: Counts);
}

/// What became of a batch of messages.
#[derive(Debug, Clone, Copy)]
pub struct Counts {
    pub received: u64,
    pub duplicates: u64,
    pub skipped: u64,
}

/// Decodes messages and applies the [`Admission`], if there is one. Undecodable messages always pass.
#[derive(Debug)]
pub(super) struct Gate {
    pub(super) decoder: Decoder,
    pub(super) admission: Option<Arc<dyn Admission>>,
}

impl Gate {
    /// Whether [`Self::decode_or_skip`] needs the recorded types for this message. Reading them takes a query, which is
    /// unnecessary for an event that this replica is known to handle.
    pub(super) fn needs_types_of_all_versions(&self, delivery: &Delivery) -> bool {
        let Some(admission) = &self.admission else { return false };

        let event = match delivery {
            Delivery::Event(event) => Some(event),
            // A subscriber that keeps the original message for a mapping attaches the event that it has decoded.
            Delivery::Undecodable(message) => message.event.as_deref(),
        };

        match event {
            Some(event) if !self.decoder.own_messages().are_remapped() => !is_handled(admission.handled(), event),
            // The type is not known before the mapping has read the message.
            _ => true,
        }
    }

    /// Reads the recorded types.
    pub(super) async fn types_of_all_versions(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError> {
        match &self.admission {
            Some(admission) => admission.recorded(conn).await,
            None => Ok(Vec::new()),
        }
    }

    /// Names this gate's subscription in a message that has just been received. If the message is dead-lettered and
    /// redriven, that name selects the gate that decodes it again.
    pub(super) fn label_with_subscription(&self, delivery: &mut Delivery) {
        if let Delivery::Undecodable(message) = delivery {
            message.origin.subscription.clone_from(&self.decoder.subscription);
        }
    }

    /// Returns what to store for a message, or `None` to skip it.
    pub(super) fn decode_or_skip(&self, delivery: Delivery, recorded: &[HandledType]) -> Option<Decoded> {
        let handled = self.admission.as_ref().map(|admission| admission.handled()).unwrap_or_default();

        let decoded = self.decoder.decode(delivery, &|event_type| aggregate_types(event_type, handled, recorded))?;

        if let Some(admission) = &self.admission
            && let Delivery::Event(event) = &decoded.delivery
            && !is_handled(handled, event)
            && admission.ignores(&event.aggregate_type, &event.event_type, recorded)
        {
            admission.on_skipped(event);
            return None;
        }
        Some(decoded)
    }

    /// Turns an undecodable message into a placeholder that waits in its aggregate, if the mapping can read that.
    pub(super) fn place_in_aggregate(&self, decoded: Decoded, recorded: &[HandledType]) -> Decoded {
        let Delivery::Undecodable(message) = &decoded.delivery else { return decoded };
        let handled = self.admission.as_ref().map(|admission| admission.handled()).unwrap_or_default();

        let placeholder =
            self.decoder.placeholder(message, &|event_type| aggregate_types(event_type, handled, recorded));
        placeholder.unwrap_or(decoded)
    }

    /// Like [`Self::decode_or_skip`], for a message that is still in its raw form.
    pub(super) fn decode_raw_or_skip(&self, message: Undecodable, recorded: &[HandledType]) -> Option<Decoded> {
        self.decode_or_skip(Delivery::Undecodable(message), recorded)
    }

    /// Passes the counts of a stored batch on to the admission.
    pub(super) fn report_stored(&self, counts: Counts) {
        if let Some(admission) = &self.admission {
            admission.on_stored(counts);
        }
    }
}

fn is_handled(handled: &[TypeNames], event: &Received) -> bool {
    handled.contains(&(&event.aggregate_type, &event.event_type))
}

/// Returns the aggregate types under which this replica handles an event type, or if there is none, those under which
/// other versions do. The decoder chooses from them for a message that names no aggregate type.
///
/// A message whose event type is undecodable may have any of the handled aggregate types.
fn aggregate_types<'a>(event_type: &str, handled: &[TypeNames], recorded: &'a [HandledType]) -> Vec<&'a str> {
    let mut own = Vec::new();
    for &(aggregate_type, handled_type) in handled {
        if (handled_type == event_type || event_type == UNDECODABLE) && !own.contains(&aggregate_type) {
            own.push(aggregate_type);
        }
    }
    if !own.is_empty() {
        return own;
    }

    recorded.iter().filter(|known| known.event_type == event_type).map(|known| known.aggregate_type.as_str()).collect()
}
