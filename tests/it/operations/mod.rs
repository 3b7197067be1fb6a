//! Monitoring, graceful shutdown and the compatibility of commands.

mod metrics;
mod problems;
mod released;
mod shutdown;
mod status;
mod traces;
