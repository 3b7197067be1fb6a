//! Monitoring and graceful shutdown.

mod metrics;
mod shutdown;
mod status;
mod traces;
