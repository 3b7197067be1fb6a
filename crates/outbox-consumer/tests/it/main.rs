//! Tests of the consumer that need PostgreSQL but no broker.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

mod clashes;
mod connections;
mod deploys;
mod differential;
mod failover;
mod fixture;
mod groups;
mod guide;
mod handlers;
mod isolation;
mod messages;
mod own_parts;
mod released;
mod service;
mod traces;
