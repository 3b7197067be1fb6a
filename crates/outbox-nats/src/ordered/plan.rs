//! Decides how each event of an ordered call is sent: in a batch, as a standalone message, or not yet.
//!
//! An event must never be stored without the earlier events of its aggregate. Only a batch ensures that, because the
//! stream stores a prefix of it. An aggregate's first event is therefore always sent, but a later one only if it can
//! join the batch that holds all of the earlier ones. Otherwise it is deferred.
//!
//! For example, if an aggregate's events go to the streams A, A, B and A, the first two are batched and the other two
//! are deferred.

use std::collections::HashMap;
use std::sync::Arc;

use outbox_core::{Envelope, PublishError, PublishReport};

use super::state::BatchState;
use super::streams::SubjectSupport;
use crate::config::NatsConfig;
use crate::connection::Session;
use crate::encode::{Encoder, Message};

/// The most events of one aggregate in a batch to a cluster. If the stream elects a new leader, they must be resent one
/// per round trip. For 150 events and a round trip of 10 ms, that takes 1.5 s.
const MAX_PER_AGGREGATE_IN_CLUSTER: usize = 150;

/// The messages that one call sends.
#[derive(Default)]
pub(super) struct Plan {
    /// The indexes of the events that are sent as standalone messages.
    pub(super) standalone: Vec<usize>,
    /// The batch for each stream.
    pub(super) batches: HashMap<Arc<str>, Vec<Item>>,
    /// Batches of one message, which test whether a subject's stream accepts batches.
    pub(super) test_batches: Vec<Vec<Item>>,
}

/// A message in a batch.
pub(super) struct Item {
    /// The index of its event in the call.
    pub(super) index: usize,
    pub(super) message: Message,
    /// Whether this is the first event of its aggregate in the call.
    pub(super) is_first_of_aggregate: bool,
}

/// Builds a [`Plan`].
pub(super) struct Planner<'a> {
    encoder: &'a Encoder,
    state: &'a BatchState,
    session: &'a Session,
    /// The most messages in one batch.
    max_batch: usize,
    max_per_aggregate: usize,
    /// Whether the configuration and the session allow batches at all.
    may_batch: bool,
    plan: Plan,
}

impl<'a> Planner<'a> {
    pub(super) fn new(config: &NatsConfig, encoder: &'a Encoder, state: &'a BatchState, session: &'a Session) -> Self {
        let max_per_aggregate = if session.is_clustered() { MAX_PER_AGGREGATE_IN_CLUSTER } else { usize::MAX };
        let may_batch =
            config.ordered_batches && session.receives_batch_replies() && state.safety.sees_elections(session);
        Self {
            encoder,
            state,
            session,
            max_batch: config.max_in_flight,
            max_per_aggregate,
            may_batch,
            plan: Plan::default(),
        }
    }

    /// Decides how each event is sent. Events that are invalid or deferred are written to `report` instead.
    pub(super) fn plan(mut self, events: &[Envelope], report: &mut PublishReport) -> Plan {
        let mut placements = HashMap::new();
        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let placement = placements.entry(aggregate).or_insert(Placement::NoEventYet);

            let added = match &*placement {
                Placement::NoEventYet => self.add_first(index, event),
                Placement::Batched { stream, length } => self.add_later(index, event, stream, *length),
                Placement::DeferRest => Err(PublishError::deferred()),
            };
            match added {
                Ok(updated) => *placement = updated,
                Err(error) => {
                    report.set(index, Err(error));
                    *placement = Placement::DeferRest;
                }
            }
        }
        self.plan
    }

    /// Adds the first event of an aggregate, which is always sent if it is valid.
    fn add_first(&mut self, index: usize, event: &Envelope) -> Result<Placement, PublishError> {
        let item = Item { index, message: self.encoder.encode(event)?, is_first_of_aggregate: true };

        match self.support(event, &item.message) {
            SubjectSupport::Stream(stream) if self.is_new_to_leader(event) && self.has_room(&stream) => {
                self.add_to_batch(&stream, item);
                Ok(Placement::Batched { stream, length: 1 })
            }
            SubjectSupport::Untried => {
                self.plan.test_batches.push(vec![item]);
                Ok(Placement::DeferRest)
            }
            SubjectSupport::Stream(_) | SubjectSupport::Unsupported => {
                self.plan.standalone.push(index);
                Ok(Placement::DeferRest)
            }
        }
    }

    /// Adds an event to the batch for `stream`, which holds the `length` earlier events of its aggregate, or defers it.
    fn add_later(
        &mut self,
        index: usize,
        event: &Envelope,
        stream: &Arc<str>,
        length: usize,
    ) -> Result<Placement, PublishError> {
        if length >= self.max_per_aggregate {
            return Err(PublishError::deferred());
        }

        let item = Item { index, message: self.encoder.encode(event)?, is_first_of_aggregate: false };
        match self.support(event, &item.message) {
            SubjectSupport::Stream(target) if target == *stream && self.has_room(stream) => {
                self.add_to_batch(stream, item);
                Ok(Placement::Batched { stream: target, length: length + 1 })
            }
            _ => Err(PublishError::deferred()),
        }
    }

    /// Returns whether this message may be in a batch, and to which stream. An event that an earlier batch has left
    /// unacknowledged is never batched again.
    fn support(&self, event: &Envelope, message: &Message) -> SubjectSupport {
        let can_batch = self.may_batch
            && !self.state.unacknowledged.contains(event)
            && message.encoded_len() <= self.session.max_payload();
        if can_batch { self.state.batch_streams.get(&message.subject) } else { SubjectSupport::Unsupported }
    }

    /// Whether the stream's leader cannot have seen this event's ID, so that a batch would not skip it as a duplicate.
    ///
    /// A leader sees an aggregate's events in order. The ID is therefore new if the aggregate's previous event was just
    /// stored as a new message, and the stream has had the same leader since that was sent.
    fn is_new_to_leader(&self, event: &Envelope) -> bool {
        self.state.aggregates.last_sent_at(event).is_some_and(|sent| self.session.has_same_leaders_since(sent))
    }

    fn has_room(&self, stream: &str) -> bool {
        self.plan.batches.get(stream).map_or(0, Vec::len) < self.max_batch
    }

    fn add_to_batch(&mut self, stream: &Arc<str>, item: Item) {
        self.plan.batches.entry(Arc::clone(stream)).or_default().push(item);
    }
}

/// Where an aggregate's events have gone so far, which decides where its next one can go.
enum Placement {
    NoEventYet,
    /// All `length` events are in the batch for `stream`.
    Batched {
        stream: Arc<str>,
        length: usize,
    },
    /// The last event is not in a batch, so later ones are deferred.
    DeferRest,
}
