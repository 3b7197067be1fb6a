//! Tests that start their own server, build large tables or migrate many times.

mod cached_plans;
mod connecting;
mod late_commits;
mod migrations_live;
mod migrations_rows;
mod old_snapshot;
pub(crate) mod plans;
mod plans_matching;
mod plans_operator;
mod schema_names;
