//! Monitoring and graceful shutdown.

mod metrics;
mod problems;
mod shutdown;
mod status;
mod traces;
