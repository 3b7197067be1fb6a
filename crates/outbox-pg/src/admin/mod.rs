//! Operator queries and audited changes.

pub mod blocked;
pub mod check;
pub mod dead_letters;
pub mod history;
pub mod operator;
pub mod retries;
pub mod scheduled;
pub mod status;
