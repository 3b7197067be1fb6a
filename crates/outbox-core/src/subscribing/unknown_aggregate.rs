//! The names under which a message is stored if its aggregate is unknown.
//!
//! Unrelated messages can share such a name. One that fails is therefore dead-lettered, and never blocks the others.

use crate::Envelope;
use crate::wire::FORWARDED_HEADER;

/// The aggregate type and event type of a received message that could not be decoded.
pub const UNDECODABLE: &str = "undecodable";

/// Stands for an aggregate type or ID that a received message does not have.
pub const ANY_AGGREGATE: &str = "*";

/// Stands for a name that a malformed captured row does not have.
pub const INVALID_NAME: &str = "invalid";

/// Whether the event's aggregate is only a placeholder. `is_malformed` is whether its row has invalid values.
#[must_use]
pub fn has_unknown_aggregate(event: &Envelope, is_malformed: bool) -> bool {
    let is_undecodable = event.aggregate_type == UNDECODABLE && event.event_type == UNDECODABLE;
    let has_invalid_name = event.aggregate_type == INVALID_NAME || event.aggregate_id == INVALID_NAME;

    is_undecodable
        || (is_malformed && has_invalid_name)
        || event.aggregate_id == ANY_AGGREGATE
        || is_ordered_by_source(event)
}

/// Whether this is another producer's CloudEvent that has only its `source` for an aggregate ID.
fn is_ordered_by_source(event: &Envelope) -> bool {
    event.headers.contains_key(FORWARDED_HEADER)
        && event.header("ce-source") == Some(event.aggregate_id.as_str())
        && ["ce-partitionkey", "ce-subject"].into_iter().all(|name| event.header(name).is_none_or(str::is_empty))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EventId, NewEvent, Payload};

    fn is_unknown(event: NewEvent, is_malformed: bool) -> bool {
        has_unknown_aggregate(&Envelope::new(1, EventId::from_uuid(uuid::Uuid::nil()), event), is_malformed)
    }

    #[test]
    fn only_placeholders_are_unknown_aggregates() {
        for (aggregate_type, aggregate_id, event_type, is_malformed, expected) in [
            ("order", "7", "placed", true, false),
            ("undecodable", "7", "undecodable", false, true),
            ("order", "*", "placed", false, true),
            ("*", "7", "placed", false, false),
            ("order", "invalid", "placed", true, true),
            ("order", "invalid", "placed", false, false),
            ("order", "7", "invalid", true, false),
        ] {
            let event = NewEvent::new(aggregate_type, aggregate_id, event_type, Payload::raw_json("1"));
            assert_eq!(is_unknown(event, is_malformed), expected, "{aggregate_type} {aggregate_id} {event_type}");
        }
    }

    #[test]
    fn source_of_a_cloudevent_is_an_aggregate_only_if_an_attribute_names_it() {
        let event = |aggregate_id: &str| {
            NewEvent::new("order", aggregate_id, "placed", Payload::raw_json("1"))
                .with_header(FORWARDED_HEADER, "id")
                .with_header("ce-source", "/shop")
        };

        assert!(is_unknown(event("/shop"), false));
        assert!(!is_unknown(event("7"), false));
        assert!(!is_unknown(event("/shop").with_header("ce-partitionkey", "/shop"), false));
        assert!(!is_unknown(event("/shop").with_header("ce-subject", "/shop"), false));
    }
}
