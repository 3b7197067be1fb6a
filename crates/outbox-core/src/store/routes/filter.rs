//! Route filters, which select events by aggregate type and event type.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{InvalidPattern, Pattern};

/// Selects the events of a route. An event matches if its aggregate type *and* its event type each match a pattern in
/// the corresponding list. An empty list matches everything, as does the default filter.
///
/// ```
/// use outbox_core::Filter;
///
/// let orders = Filter::default().aggregate_types(["order"])?.event_types(["order.*"])?;
/// assert!(orders.matches("order", "order.placed") && !orders.matches("order", "refunded"));
/// # Ok::<(), outbox_core::InvalidPattern>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Filter {
    /// Patterns over aggregate types.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aggregate_type: Vec<Pattern>,
    /// Patterns over event types.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub event_type: Vec<Pattern>,
}

impl Filter {
    /// Sets the aggregate type patterns.
    ///
    /// # Errors
    /// Fails on the first invalid pattern.
    pub fn aggregate_types<T: Into<String>>(
        mut self,
        patterns: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidPattern> {
        self.aggregate_type = patterns.into_iter().map(Pattern::new).collect::<Result<_, _>>()?;
        Ok(self)
    }

    /// Sets the event type patterns.
    ///
    /// # Errors
    /// Fails on the first invalid pattern.
    pub fn event_types<T: Into<String>>(
        mut self,
        patterns: impl IntoIterator<Item = T>,
    ) -> Result<Self, InvalidPattern> {
        self.event_type = patterns.into_iter().map(Pattern::new).collect::<Result<_, _>>()?;
        Ok(self)
    }

    /// Whether the filter matches an event with these types.
    #[must_use]
    pub fn matches(&self, aggregate_type: &str, event_type: &str) -> bool {
        list_matches(&self.aggregate_type, aggregate_type) && list_matches(&self.event_type, event_type)
    }

    /// Whether the filter matches every event.
    #[must_use]
    pub fn matches_all(&self) -> bool {
        list_matches_all(&self.aggregate_type) && list_matches_all(&self.event_type)
    }

    /// Whether some event could match both filters.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        lists_overlap(&self.aggregate_type, &other.aggregate_type) && lists_overlap(&self.event_type, &other.event_type)
    }

    /// Whether this filter's event types include all those of `other`.
    pub(super) fn covers_event_types_of(&self, other: &Self) -> bool {
        // An empty list stands for every event type.
        if other.event_type.is_empty() {
            return self.event_type.is_empty();
        }

        other.event_type.iter().all(|pattern| list_covers(&self.event_type, pattern))
    }
}

/// Formats the filter in configuration file syntax.
impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.aggregate_type.as_slice(), self.event_type.as_slice()) {
            ([], []) => f.write_str("everything"),
            (aggregate_types, []) => write!(f, "aggregate_type = {aggregate_types:?}"),
            ([], event_types) => write!(f, "event_type = {event_types:?}"),
            (aggregate_types, event_types) => {
                write!(f, "aggregate_type = {aggregate_types:?}, event_type = {event_types:?}")
            }
        }
    }
}

/// Whether a list of patterns matches `name`. An empty list matches every name.
fn list_matches(list: &[Pattern], name: &str) -> bool {
    list.is_empty() || list.iter().any(|pattern| pattern.matches(name))
}

/// Whether the list matches every name.
pub(super) fn list_matches_all(list: &[Pattern]) -> bool {
    list.is_empty() || list.iter().any(is_only_wildcards)
}

/// Whether the list matches every name that `other` matches.
pub(super) fn list_covers(list: &[Pattern], other: &Pattern) -> bool {
    list.is_empty() || list.iter().any(|pattern| pattern.covers(other))
}

/// Whether some name could match both lists.
pub(super) fn lists_overlap(ours: &[Pattern], theirs: &[Pattern]) -> bool {
    if ours.is_empty() || theirs.is_empty() {
        return true;
    }

    ours.iter().any(|our| theirs.iter().any(|their| our.overlaps(their)))
}

fn is_only_wildcards(pattern: &Pattern) -> bool {
    pattern.as_str().bytes().all(|byte| byte == b'*')
}
