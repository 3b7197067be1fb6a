//! Finds the source that has received a stored message, so that it is decoded again in the same way.
//!
//! A consumer can read several subscriptions, its sources. Each has a `Gate`, which decodes messages with that source's
//! format and mapping. A message that cannot be decoded is stored as it arrived, and decoded again after the operator
//! has corrected the configuration. The wrong source's mapping could then skip it, or give it the wrong aggregate.
//!
//! The choice has two steps:
//!
//! 1. The subscription and topic that were stored with the message narrow down the sources, usually to one.
//! 2. If several remain, each tries to decode the message. All that can must get the same result.

use std::sync::Arc;

use outbox_core::unstable::SubscriptionAddress;
use outbox_core::{Delivery, Undecodable};

use super::admission::Gate;
use super::decoder::Decoded;

/// Returns the gate with which to decode a message. `gates` has one for each source, and is never empty.
pub(super) fn choose_gate<'a>(gates: &'a [Arc<Gate>], message: &Undecodable) -> Result<&'a Gate, AmbiguousSource> {
    let possible = gates_of_possible_sources(gates, message);
    if let [only] = possible[..] {
        return Ok(only);
    }

    let readers: Vec<Reader<'a>> = possible.iter().filter_map(|&gate| try_to_read(gate, message)).collect();
    let Some((chosen, others)) = readers.split_last() else {
        // No source can read the message, so it stays undecodable, with the first source's reason.
        return Ok(possible[0]);
    };

    let do_all_agree = others.iter().all(|other| other.result == chosen.result);
    if do_all_agree { Ok(chosen.gate) } else { Err(AmbiguousSource) }
}

/// Several sources may have received a message, and they read it differently. The message then stays undecodable.
pub(super) struct AmbiguousSource;

/// A source that can read a message.
struct Reader<'a> {
    gate: &'a Gate,
    /// `None` if the source skips the message on purpose, which must agree with the other sources too.
    result: Option<Decoded>,
}

/// Returns `None` if the gate's source cannot read the message.
fn try_to_read<'a>(gate: &'a Gate, message: &Undecodable) -> Option<Reader<'a>> {
    // If a message names no aggregate type, a decoder can look up the one that the consumer's handlers declare for its
    // event type. That lookup is the same for all sources, so the comparison does without it.
    let no_aggregate_types = |_event_type: &str| Vec::new();

    match gate.decoder.decode(Delivery::Undecodable(message.clone()), &no_aggregate_types) {
        Some(Decoded { delivery: Delivery::Undecodable(_), .. }) => None,
        Some(event) => Some(Reader { gate, result: Some(event) }),
        None => Some(Reader { gate, result: None }),
    }
}

/// Returns the gates of the sources that may have received a message, at least one.
///
/// A message names its subscription, but that name may have changed since, and releases up to 0.1.4 stored none. The
/// next best evidence is a subscription that names the message's topic. Failing that, it may be any source.
fn gates_of_possible_sources<'a>(gates: &'a [Arc<Gate>], message: &Undecodable) -> Vec<&'a Gate> {
    let mut of_subscription = Vec::new();
    let mut of_topic = Vec::new();
    for gate in gates {
        let Some(subscription) = gate.decoder.subscription.as_deref() else { continue };
        if message.origin.subscription.as_deref() == Some(subscription) {
            of_subscription.push(&**gate);
        } else if let Some(topic) = &message.origin.topic
            && SubscriptionAddress::parse(subscription).reads(topic)
        {
            of_topic.push(&**gate);
        }
    }

    if !of_subscription.is_empty() {
        of_subscription
    } else if !of_topic.is_empty() {
        of_topic
    } else {
        gates.iter().map(|gate| &**gate).collect()
    }
}
