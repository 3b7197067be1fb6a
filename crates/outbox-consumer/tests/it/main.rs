//! Tests of the consumer that need PostgreSQL but no broker.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

mod clashes;
mod fixture;
mod groups;
mod guide;
mod handlers;
mod own_parts;
mod saga;
mod service;
mod slow;
mod traces;
mod unhandled;
