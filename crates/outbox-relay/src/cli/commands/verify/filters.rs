//! Divides the command's filter between the database and the client.
//!
//! `--aggregate-type` and `--event-type` accept patterns such as `order.*`, but the database compares types exactly. So
//! the query leaves out a condition that has a pattern, and a comparison applies the patterns to the rows that it gets.

use outbox_core::Filter as TypePatterns;

use crate::admin::Filter;
use crate::admin::failure::CommandError;

/// The events that the command compares.
pub(super) struct EventFilter {
    /// The conditions that the database applies. It cannot match patterns.
    pub(super) in_database: Filter,
    /// All conditions on types, including patterns.
    type_patterns: TypePatterns,
}

impl EventFilter {
    pub(super) fn new(filter: &Filter) -> Result<Self, CommandError> {
        Ok(Self { type_patterns: parse_type_patterns(filter)?, in_database: without_patterns(filter) })
    }

    /// Whether a row that the database has selected also matches the patterns.
    pub(super) fn matches(&self, aggregate_type: &str, event_type: &str) -> bool {
        self.type_patterns.matches(aggregate_type, event_type)
    }

    /// Whether the operator has named the events, by event type or by ID.
    pub(super) fn names_events(&self) -> bool {
        !self.type_patterns.event_type.is_empty() || !self.in_database.event_ids.is_empty()
    }
}

/// Parses `--aggregate-type` and `--event-type` as patterns, with the syntax of a route's `match`.
fn parse_type_patterns(filter: &Filter) -> Result<TypePatterns, CommandError> {
    TypePatterns::default()
        .aggregate_types(filter.aggregate_types())
        .map_err(|error| CommandError::Usage(format!("--aggregate-type: {error}")))?
        .event_types(filter.event_types())
        .map_err(|error| CommandError::Usage(format!("--event-type: {error}")))
}

/// Keeps only the conditions that the database can apply.
fn without_patterns(filter: &Filter) -> Filter {
    filter.clone().with_types(exact_names(filter.aggregate_types()), exact_names(filter.event_types()))
}

/// Returns the names, unless any of them is a pattern. It then returns an empty list, which in a filter matches all.
fn exact_names(names: Vec<&str>) -> Vec<String> {
    if names.iter().any(|name| name.contains('*')) {
        return Vec::new();
    }
    names.into_iter().map(str::to_owned).collect()
}
