//! Tests of WAL capture that each start their own server. `OUTBOX_TEST_PG_BIN` selects the version.

mod authentication;
mod checks;
mod cleanup;
mod failover;
mod faults;
mod gaps;
mod health;
mod mapping;
mod setup;
mod starting;
