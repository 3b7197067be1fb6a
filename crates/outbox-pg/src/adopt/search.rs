//! Keeps track of the columns and JSON members from which a field of an event can still be read, and finds them by
//! name.
//!
//! The inference rules share one [`Search`]. Once a rule has claimed a column, no later rule uses it.

use super::members::{self, JsonMember};
use super::names;
use super::table::{Column, Table};

/// The state of one inference. A column that a field has claimed is not offered again.
///
/// Each `patterns` argument lists patterns of [`names::rank`], best first.
pub(super) struct Search<'t> {
    pub(super) table: &'t Table,
    /// The columns that no field has claimed.
    unclaimed: Vec<&'t Column>,
    /// The members of the payload and the headers.
    members: Vec<JsonMember<'t>>,
    /// Remarks for the person who reviews the proposal.
    notes: Vec<String>,
}

impl<'t> Search<'t> {
    /// Starts with every column that is neither generated nor `excluded`.
    pub(super) fn new(table: &'t Table, excluded: &[&Column]) -> Self {
        let unclaimed = table
            .columns
            .iter()
            .filter(|column| !column.is_generated)
            .filter(|column| excluded.iter().all(|other| other.name != column.name))
            .collect();

        Self { table, unclaimed, members: Vec::new(), notes: Vec::new() }
    }

    /// Iterates over the unclaimed columns, in the table's order.
    pub(super) fn unclaimed(&self) -> impl Iterator<Item = &'t Column> {
        self.unclaimed.iter().copied()
    }

    /// Returns the unclaimed column with the best name among those that `fits` accepts.
    pub(super) fn find_column_where(&self, patterns: &[&str], fits: impl Fn(&Column) -> bool) -> Option<&'t Column> {
        self.unclaimed()
            .filter(|column| column.is_named(patterns) && fits(column))
            .min_by_key(|column| names::rank(&column.name, patterns))
    }

    /// Returns the unclaimed column with the best name, whatever it holds.
    pub(super) fn find_column(&self, patterns: &[&str]) -> Option<&'t Column> {
        self.find_column_where(patterns, |_| true)
    }

    /// Removes `column` from the unclaimed ones.
    pub(super) fn claim(&mut self, column: &Column) {
        self.unclaimed.retain(|other| other.name != column.name);
    }

    /// Claims the column that [`find_column_where`](Self::find_column_where) returns.
    pub(super) fn claim_column_where(
        &mut self,
        patterns: &[&str],
        fits: impl Fn(&Column) -> bool,
    ) -> Option<&'t Column> {
        let column = self.find_column_where(patterns, fits)?;
        self.claim(column);
        Some(column)
    }

    /// Offers the members of the JSON in `column` to the fields that are guessed later.
    pub(super) fn offer_json_keys_to_later_rules(&mut self, column: &'t Column) {
        self.members.extend(members::of(column));
    }

    pub(super) fn members(&self) -> &[JsonMember<'t>] {
        &self.members
    }

    /// Returns the member with the best name.
    pub(super) fn find_member(&self, patterns: &[&str]) -> Option<&JsonMember<'t>> {
        self.find_member_where(patterns, |_| true)
    }

    /// Returns the member with the best name among those that `fits` accepts.
    pub(super) fn find_member_where(
        &self,
        patterns: &[&str],
        fits: impl Fn(&JsonMember<'_>) -> bool,
    ) -> Option<&JsonMember<'t>> {
        self.members
            .iter()
            .filter(|member| names::matches(member.name(), patterns) && fits(member))
            .min_by_key(|member| names::rank(member.name(), patterns))
    }

    pub(super) fn add_note(&mut self, text: String) {
        self.notes.push(text);
    }

    pub(super) fn into_notes(self) -> Vec<String> {
        self.notes
    }
}
