//! Tests of the server launchers.
#![allow(clippy::unwrap_used, reason = "shared test code may panic, as tests do")]

mod slow;
