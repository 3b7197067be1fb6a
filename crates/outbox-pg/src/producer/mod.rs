//! Writes events in the caller's sqlx transaction. The statements come from `outbox-producer`.

mod driver;
pub(crate) mod error;
pub(crate) mod outbox;
pub(crate) mod writer;
