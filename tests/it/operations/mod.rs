//! Monitoring, graceful shutdown and the compatibility of commands.

mod metrics;
mod problems_with_promtool;
mod released;
mod shutdown;
mod status;
mod traces;
