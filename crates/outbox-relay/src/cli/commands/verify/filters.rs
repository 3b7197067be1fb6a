//! Divides the command's filter between the database and the client.
//!
//! `--aggregate-type` and `--event-type` accept patterns such as `order.*`, but the database compares types exactly. So
//! the query leaves out a condition that has a pattern, and a comparison applies the patterns to the rows that it gets.

use outbox_core::Filter as TypePatterns;

use crate::admin::Filter;
use crate::admin::failure::CommandError;

/// Parses `--aggregate-type` and `--event-type` as patterns, with the syntax of a route's `match`.
pub(super) fn parse_type_patterns(filter: &Filter) -> Result<TypePatterns, CommandError> {
    TypePatterns::default()
        .aggregate_types(filter.aggregate_types())
        .map_err(|error| CommandError::Usage(format!("--aggregate-type: {error}")))?
        .event_types(filter.event_types())
        .map_err(|error| CommandError::Usage(format!("--event-type: {error}")))
}

/// Keeps only the conditions that the database can apply.
pub(super) fn without_patterns(filter: &Filter) -> Filter {
    filter.clone().with_types(exact_names(filter.aggregate_types()), exact_names(filter.event_types()))
}

/// Returns the names, unless any of them is a pattern. It then returns an empty list, which in a filter matches all.
fn exact_names(names: Vec<&str>) -> Vec<String> {
    if names.iter().any(|name| name.contains('*')) {
        return Vec::new();
    }
    names.into_iter().map(str::to_owned).collect()
}
