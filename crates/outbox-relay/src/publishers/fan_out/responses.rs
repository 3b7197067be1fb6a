//! Regroups the results of a fan-out's calls, from one entry per destination to one per event.

use super::destination::{Answer, Destination};
use super::failure::Failure;
use super::progress::Acks;

/// The events that one destination was sent, and what it said about them.
#[derive(Default)]
pub(super) struct Sent {
    /// The index of each of these events in the fan-out's own batch.
    pub(super) event_indexes: Vec<usize>,
    pub(super) answer: Answer,
}

/// What the destinations have said about one event.
pub(super) struct Responses<'a> {
    /// The destinations that have acknowledged the event, in this call or an earlier one.
    pub(super) acks: Acks,
    pub(super) failures: Vec<Failure<'a>>,
}

/// Returns the responses to each event of the batch. `by_destination` has one entry for each of the `destinations`, and
/// `earlier_acks` one for each event.
pub(super) fn by_event(
    destinations: &[Destination],
    by_destination: Vec<Sent>,
    earlier_acks: Vec<Acks>,
) -> Vec<Responses<'_>> {
    let mut by_event: Vec<_> = earlier_acks.into_iter().map(|acks| Responses { acks, failures: Vec::new() }).collect();

    for (destination_index, sent) in by_destination.into_iter().enumerate() {
        let destination = &destinations[destination_index];

        for (event_index, outcome) in sent.event_indexes.into_iter().zip(sent.answer.outcomes) {
            let responses = &mut by_event[event_index];
            match outcome {
                Ok(receipt) => responses.acks.insert(destination_index, &receipt),
                Err(error) => responses.failures.push(Failure { destination, error }),
            }
        }
    }
    by_event
}
