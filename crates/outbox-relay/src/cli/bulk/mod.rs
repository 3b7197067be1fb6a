//! What the commands that select and change events have in common.

pub(super) mod change;
pub(super) mod filter;
