//! Decides which events without a handler in this version may be deleted.
//!
//! A replica cannot tell whether another version with the handler is older or newer, so that handler wins while it is
//! live. Afterwards, it was either removed or rolled back. Only an `ignore` that names its type exactly says that it was
//! removed: a wildcard may be older than the handler.

use outbox_core::unstable::ANY_AGGREGATE;
use outbox_core::{ConfigError, Pattern, TypeNames};
use outbox_pg::inbox::HandledType;

/// The arguments of the builder's `ignore` calls.
#[derive(Debug, Default)]
pub(crate) struct IgnoredTypes {
    /// Those without a wildcard.
    exact: Vec<TypeNames>,
    /// Those with a wildcard: a pattern for the aggregate type, and one for the event type.
    patterns: Vec<(Pattern, Pattern)>,
    /// One for each invalid argument.
    problems: Vec<ConfigError>,
}

impl IgnoredTypes {
    pub(crate) fn add(&mut self, aggregate_type: &'static str, event_type: &'static str) {
        let has_wildcard = aggregate_type.contains('*') || event_type.contains('*');

        match (Pattern::new(aggregate_type), Pattern::new(event_type)) {
            (Ok(aggregates), Ok(events)) if has_wildcard => self.patterns.push((aggregates, events)),
            (Ok(_), Ok(_)) => self.exact.push((aggregate_type, event_type)),
            (Err(error), _) | (_, Err(error)) => {
                self.problems.push(ConfigError::new("ignore", format!("a pattern {error}")));
            }
        }
    }

    pub(crate) fn problems(&self) -> &[ConfigError] {
        &self.problems
    }

    /// Returns the types that are named exactly, and that no handler of this version takes back.
    pub(crate) fn removed(&self, handled: &[TypeNames]) -> Vec<TypeNames> {
        self.exact.iter().copied().filter(|names| !handled.contains(names)).collect()
    }

    /// Whether an event that this version has no handler for may be deleted. `recorded` has the types of all versions.
    pub(crate) fn covers(&self, aggregate_type: &str, event_type: &str, recorded: &[HandledType]) -> bool {
        let handler = find_recorded(recorded, aggregate_type, event_type);
        self.covers_with(aggregate_type, event_type, handler.map(|handler| handler.is_live))
    }

    /// `is_handler_live` is `None` if no version has recorded a handler.
    fn covers_with(&self, aggregate_type: &str, event_type: &str, is_handler_live: Option<bool>) -> bool {
        let is_named = self.exact.iter().any(|&names| is_of_type(aggregate_type, event_type, names));

        match is_handler_live {
            Some(true) => false,
            Some(false) => is_named,
            None => is_named || self.matches_pattern(aggregate_type, event_type),
        }
    }

    fn matches_pattern(&self, aggregate_type: &str, event_type: &str) -> bool {
        self.patterns
            .iter()
            .any(|(aggregates, events)| aggregates.matches(aggregate_type) && events.matches(event_type))
    }
}

/// Finds the handler that any version has recorded for an event.
pub(crate) fn find_recorded<'a>(
    recorded: &'a [HandledType],
    aggregate_type: &str,
    event_type: &str,
) -> Option<&'a HandledType> {
    recorded.iter().find(|known| is_of_type(aggregate_type, event_type, (&known.aggregate_type, &known.event_type)))
}

/// Whether an event has these names. If its message named no aggregate type, the event type decides.
pub(crate) fn is_of_type(aggregate_type: &str, event_type: &str, names: (&str, &str)) -> bool {
    names == (aggregate_type, event_type) || (aggregate_type == ANY_AGGREGATE && event_type == names.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_handler_wins_and_only_an_exact_name_overrides_a_stopped_one() {
        // The results without a recorded handler, with a stopped one and with a live one.
        for (ignored, aggregate_type, expected) in [
            (("*", "*"), "order", [true, false, false]),
            (("order", "pa*"), "order", [true, false, false]),
            (("order", "paid"), "order", [true, true, false]),
            (("order", "paid"), ANY_AGGREGATE, [true, true, false]),
            (("order", "paid"), "Order", [false; 3]),
            (("order", "placed"), "order", [false; 3]),
            (("order", "*"), ANY_AGGREGATE, [false; 3]),
        ] {
            let mut types = IgnoredTypes::default();
            types.add(ignored.0, ignored.1);

            let found = [None, Some(false), Some(true)].map(|live| types.covers_with(aggregate_type, "paid", live));
            assert_eq!(found, expected, "{ignored:?}, {aggregate_type}");
        }
    }

    #[test]
    fn empty_pattern_is_a_problem() {
        let mut types = IgnoredTypes::default();
        types.add("order", "");
        assert!(matches!(types.problems(), [problem] if problem.problem.contains("is empty")));
    }
}
