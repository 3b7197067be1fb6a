//! Groups events into requests. Performs no I/O.
//!
//! Pub/Sub refuses a request with several ordering keys, although the emulator accepts one. It keeps the order of the
//! messages within a request, but not of concurrent requests. To keep order, each aggregate therefore gets one request
//! per call.

use std::collections::HashMap;

use outbox_core::{Envelope, PublishError, PublishReport};

use crate::encode::Message;

/// Pub/Sub's limit for a request.
const MAX_MESSAGES: usize = 1000;
/// The size at which a request takes no further message. Pub/Sub accepts 1 MB per second for an ordering key.
const MAX_BYTES: usize = 1_000_000;

/// The messages of one request: consecutive events of an aggregate, for one topic.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) topic: String,
    pub(crate) messages: Vec<Message>,
    /// The position of each message's event in the call.
    pub(crate) indices: Vec<usize>,
    bytes: usize,
}

/// An event that is ready to be sent.
#[derive(Debug)]
pub(crate) struct Encoded {
    pub(crate) topic: String,
    pub(crate) message: Message,
}

/// What happens to an aggregate's next event.
#[derive(Debug, Clone, Copy)]
enum Next {
    /// It joins the batch at this position, if it fits.
    Joins(usize),
    /// It is deferred, because an earlier event is not sent.
    Waits,
}

/// Returns a batch for each aggregate, with as many of its first events as fit. The other events are recorded in
/// `report`: one that cannot be encoded with its error, and the rest as deferred.
pub(crate) fn group(
    events: &[Envelope],
    encode: impl Fn(&Envelope) -> Result<Encoded, PublishError>,
    report: &mut PublishReport,
) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let mut aggregates: HashMap<(&str, &str), Next> = HashMap::new();

    for (index, event) in events.iter().enumerate() {
        let aggregate = (event.aggregate_type.as_str(), event.aggregate_id.as_str());

        let next = match aggregates.get(&aggregate) {
            None => match encode(event) {
                Ok(encoded) => {
                    batches.push(Batch::new(index, encoded));
                    Next::Joins(batches.len() - 1)
                }
                Err(error) => {
                    report.set(index, Err(error));
                    Next::Waits
                }
            },
            Some(&Next::Joins(position)) => match encode(event) {
                Ok(encoded) if batches[position].has_room_for(&encoded) => {
                    batches[position].push(index, encoded.message);
                    Next::Joins(position)
                }
                // An invalid event is rejected in a later call, once its predecessors are stored.
                _ => defer(index, report),
            },
            Some(Next::Waits) => defer(index, report),
        };
        aggregates.insert(aggregate, next);
    }

    batches
}

/// Like [`group`], for events that need no order. None is deferred, so an aggregate can get several batches.
pub(crate) fn group_in_any_order(
    events: &[Envelope],
    encode: impl Fn(&Envelope) -> Result<Encoded, PublishError>,
    report: &mut PublishReport,
) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let mut latest_by_key_and_topic: HashMap<(&str, String), usize> = HashMap::new();

    for (index, event) in events.iter().enumerate() {
        let encoded = match encode(event) {
            Ok(encoded) => encoded,
            Err(error) => {
                report.set(index, Err(error));
                continue;
            }
        };

        let key_and_topic = (event.aggregate_id.as_str(), encoded.topic.clone());
        match latest_by_key_and_topic.get(&key_and_topic) {
            Some(&latest) if batches[latest].has_room_for(&encoded) => batches[latest].push(index, encoded.message),
            _ => {
                latest_by_key_and_topic.insert(key_and_topic, batches.len());
                batches.push(Batch::new(index, encoded));
            }
        }
    }

    batches
}

fn defer(index: usize, report: &mut PublishReport) -> Next {
    report.set(index, Err(PublishError::deferred()));
    Next::Waits
}

impl Batch {
    /// Creates a batch with one event.
    fn new(index: usize, first: Encoded) -> Self {
        Self { topic: first.topic, bytes: first.message.bytes, messages: vec![first.message], indices: vec![index] }
    }

    fn has_room_for(&self, next: &Encoded) -> bool {
        self.topic == next.topic && self.messages.len() < MAX_MESSAGES && self.bytes + next.message.bytes <= MAX_BYTES
    }

    fn push(&mut self, index: usize, message: Message) {
        self.bytes += message.bytes;
        self.messages.push(message);
        self.indices.push(index);
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::wire::Format;
    use outbox_core::{ErrorKind, Payload};
    use outbox_fixtures::publishing;

    use super::*;

    /// Returns an event for each character, which is its aggregate ID.
    fn events(aggregates: &str) -> Vec<Envelope> {
        let mut events = publishing::events(aggregates.len().try_into().unwrap());
        for (event, aggregate) in events.iter_mut().zip(aggregates.chars()) {
            event.aggregate_id = aggregate.to_string();
        }
        events
    }

    /// Returns the positions in each batch, and those of the rejected events. The event type is the topic.
    fn grouped(events: &[Envelope]) -> (Vec<Vec<usize>>, Vec<usize>) {
        let encode = |event: &Envelope| {
            Ok(Encoded { topic: event.event_type.clone(), message: crate::encode::encode(event, &Format::Plain)? })
        };
        let mut report = PublishReport::unfilled(events.len());
        let batches: Vec<_> = group(events, encode, &mut report).into_iter().map(|batch| batch.indices).collect();

        let mut rejected = Vec::new();
        for (index, outcome) in report.into_outcomes(events.len()).into_iter().enumerate() {
            let error = outcome.unwrap_err();
            if error.kind() == ErrorKind::Rejected {
                rejected.push(index);
            } else {
                assert_ne!(error.is_deferred(), batches.concat().contains(&index), "event {index}");
            }
        }
        (batches, rejected)
    }

    #[test]
    fn request_has_one_ordering_key() {
        assert_eq!(grouped(&events("ababc")), (vec![vec![0, 2], vec![1, 3], vec![4]], vec![]));
    }

    #[test]
    fn no_event_is_sent_after_one_that_is_not() {
        let mut events = events("aaabbbcccdd");
        "other-topic".clone_into(&mut events[1].event_type);
        events[4].payload = Payload::bytes(vec![0; MAX_BYTES], "text/plain");
        events[7].headers.insert(String::new(), String::new());
        events[9].headers.insert(String::new(), String::new());

        assert_eq!(grouped(&events), (vec![vec![0], vec![3], vec![6]], vec![9]));
    }

    #[test]
    fn request_has_at_most_1000_messages() {
        assert_eq!(grouped(&events(&"a".repeat(1001))), (vec![(0..1000).collect()], vec![]));
    }
}
