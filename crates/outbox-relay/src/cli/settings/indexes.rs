//! Finds gaps in the indexes of consumers, sources and routes, which variables and flags can leave.

use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use crate::admin::failure::problem::InvalidInput;

/// Reports the first gap of each list.
pub(super) fn check(merged: &mut MergedValues) {
    let mut gaps = Vec::new();
    gaps.extend(first_gap(merged, merged.top_level_routes().map(Scope::table), |table| table.route));
    gaps.extend(first_gap(merged, merged.consumers().map(KeyPath::of_consumer), |table| table.consumer));

    for consumer in merged.consumers() {
        gaps.extend(first_gap(merged, merged.sources_of(consumer).cloned(), |table| table.source));
        gaps.extend(first_gap(merged, merged.routes_of(Some(consumer)).map(Scope::table), |table| table.route));
    }

    merged.problems.extend(gaps);
}

/// `index_of` returns a table's index in this list.
fn first_gap(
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
