//! Operator queries and audited changes.

pub mod audit;
pub mod blocked;
mod change;
pub mod check;
pub mod dead_letters;
mod error_pattern;
pub mod events;
pub mod history;
pub mod operator;
pub mod retries;
pub mod routes;
pub mod scheduled;
mod selector;
pub mod status;
mod table_locks;
mod timestamp;
