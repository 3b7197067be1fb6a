//! Finds the indexes of consumers, sources and routes that variables and flags have skipped.

use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use crate::admin::failure::problem::InvalidInput;

/// Reports the first missing index of each list.
pub(super) fn check(merged: &mut MergedValues) {
    let mut problems = Vec::new();
    problems.extend(first_missing(merged, merged.top_level_routes().map(Scope::table), |table| table.route));
    problems.extend(first_missing(merged, merged.consumers().map(KeyPath::of_consumer), |table| table.consumer));

    for consumer in merged.consumers() {
        problems.extend(first_missing(merged, merged.sources_of(consumer).cloned(), |table| table.source));
        problems.extend(first_missing(merged, merged.routes_of(Some(consumer)).map(Scope::table), |table| table.route));
    }

    merged.problems.extend(problems);
}

/// `index_of` returns a table's index in this list.
fn first_missing(
    merged: &MergedValues,
    tables: impl Iterator<Item = KeyPath>,
    index_of: fn(&KeyPath) -> Option<usize>,
) -> Option<InvalidInput> {
    let (missing, table) = tables.enumerate().find(|(position, table)| index_of(table) != Some(*position))?;
    let origin = merged.array_tables.get(&table)?;

    let list = &table.key;
    let problem = InvalidInput::new(table.to_string(), format!("is set, but there is no {list}[{missing}]"));
    let remedy = format!("{list}s are numbered from 0, without gaps, starting with those in the file");
    Some(problem.at(origin).remedy(remedy))
}
