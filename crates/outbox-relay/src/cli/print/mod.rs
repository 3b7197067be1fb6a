//! Prints results as text or JSON.

pub(super) mod columns;
pub(super) mod fields;
pub(super) mod list;
pub(super) mod notes;
pub(super) mod output;
pub(super) mod program;
pub(super) mod state_notes;
