//! Monitoring and graceful shutdown.

mod metrics;
mod shutdown;
mod standby;
mod status;
mod traces;
