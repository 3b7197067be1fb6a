//! Chooses the aggregate type of an event whose message names none.

use outbox_core::unstable::ANY_AGGREGATE;

use super::reason::Reason;

/// A function that takes an event type, and returns the aggregate types for which the consumer handles it.
pub(in crate::source) type AggregateTypesFor<'f, 'a> = &'f dyn Fn(&str) -> Vec<&'a str>;

/// Returns the aggregate type for which the event type has a handler.
///
/// The topic would be a bad default. If each event type has its own topic, the events of one aggregate would get
/// different aggregate types, and lose their order.
pub(super) fn choose_by_handler<'a>(
    event_type: &str,
    aggregate_types_for: AggregateTypesFor<'_, 'a>,
) -> Result<&'a str, Reason> {
    match aggregate_types_for(event_type).as_slice() {
        [] => Ok(ANY_AGGREGATE),
        [only] => Ok(*only),
        several => {
            let candidates = several.iter().map(|&name| name.to_owned()).collect();
            Err(Reason::AmbiguousAggregateType { candidates })
        }
    }
}
