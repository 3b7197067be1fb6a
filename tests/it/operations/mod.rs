//! Monitoring, graceful shutdown and upgrades.

mod metrics;
mod problems_with_promtool;
mod released;
mod shutdown;
mod status;
mod stored_data;
mod traces;
