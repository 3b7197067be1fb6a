//! Fault scenarios, and tests that start a private emulator.

mod limits;
mod outages;
mod tls;
