//! Scenarios that run with `--ci`.

mod blocking;
mod connections;
mod deploys;
mod differential;
mod failover;
mod isolation;
mod messages;
mod mistakes;
