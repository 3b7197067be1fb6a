//! Combines the capabilities and errors of several destinations. Pure.

use outbox_core::{CallMode, Capabilities, ErrorKind, PublishError};

/// Returns the guarantees that both destinations give, the lower of each limit, and the longer publish duration.
pub(super) fn capabilities(mut one: Capabilities, other: Capabilities) -> Capabilities {
    one.keeps_order_in_batch &= other.keeps_order_in_batch;
    one.deduplicates &= other.deduplicates;
    one.max_event_bytes = lower(one.max_event_bytes, other.max_event_bytes);
    one.calls = calls(one.calls, other.calls);

    let durations = one.publish_duration.into_iter().chain(other.publish_duration);
    one.publish_duration = durations.max_by_key(|duration| duration.max);
    one
}

/// If either destination needs requests, so does the fan-out. Any other mode must be common to both.
fn calls(one: CallMode, other: CallMode) -> CallMode {
    let limits = match (one.requests(), other.requests()) {
        (None, None) => return if one == other { one } else { CallMode::Batches },
        // A broker with small batches can split a large one, whereas small ones would slow down the other broker.
        (Some(limits), None) | (None, Some(limits)) if limits.aggregates_per_request > 1 => return CallMode::Batches,
        (Some(limits), None) | (None, Some(limits)) => limits,
        (Some(mut limits), Some(others)) => {
            limits.total = limits.total.min(others.total);
            limits.per_topic = lower(limits.per_topic, others.per_topic);
            limits.events_per_request = lower(limits.events_per_request, others.events_per_request);
            limits.aggregates_per_request = limits.aggregates_per_request.min(others.aggregates_per_request);
            limits
        }
    };

    if one.has_handlers() && other.has_handlers() { CallMode::Handlers(limits) } else { CallMode::Requests(limits) }
}

/// Returns the lower of two limits, where `None` is no limit.
fn lower(one: Option<usize>, other: Option<usize>) -> Option<usize> {
    one.into_iter().chain(other).min()
}

/// Returns the error that blames the event least, with the messages of the others appended.
pub(super) fn errors(mut errors: Vec<PublishError>) -> Option<PublishError> {
    errors.sort_by_key(blame);
    let mut errors = errors.into_iter();
    let first = errors.next()?;

    let mut detail = first.report();
    for other in errors.filter(|error| !error.is_deferred()) {
        detail = format!("{detail}; {}", other.report());
    }
    Some(first.with_detail(detail))
}

/// What an error costs the event, from least to most.
///
/// The mildest error of a fan-out decides. A harsher one could give up an event that another destination would
/// still accept.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Blame {
    Unavailable,
    /// The whole destination refuses events.
    Destination,
    Topic,
    /// Uses an attempt only if the event keeps losing its acknowledgement when it is sent alone.
    Unconfirmed,
    /// The event was not sent, so it must be offered again before another destination's failure counts.
    Deferred,
    /// Uses an attempt only while other events succeed.
    Ambiguous,
    Attempt,
    Rejected,
    /// The aggregate continues without the event.
    DeadLetter,
}

fn blame(error: &PublishError) -> Blame {
    if error.is_deferred() {
        return Blame::Deferred;
    }

    match error.kind() {
        ErrorKind::Unavailable => Blame::Unavailable,
        ErrorKind::Rejected if error.is_dead_letter() => Blame::DeadLetter,
        ErrorKind::Rejected => Blame::Rejected,
        ErrorKind::Failed | ErrorKind::Misconfigured | ErrorKind::Unconfirmed if error.is_ambiguous() => {
            Blame::Ambiguous
        }
        ErrorKind::Failed => Blame::Attempt,
        _ if error.topic().is_some() => Blame::Topic,
        ErrorKind::Unconfirmed => Blame::Unconfirmed,
        _ => Blame::Destination,
    }
}
