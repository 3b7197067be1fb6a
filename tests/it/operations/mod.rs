//! Monitoring and graceful shutdown.

mod metrics;
mod problems_with_promtool;
mod shutdown;
mod status;
mod traces;
