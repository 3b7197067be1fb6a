//! Tests of WAL capture. Each starts its own server; `OUTBOX_TEST_PG_BIN` selects the version.

mod authentication;
mod checks;
mod cleanup;
mod failover;
mod faults;
mod fixture;
mod gaps;
mod health;
mod mapping;
mod parsers;
mod setup;
mod starting;
