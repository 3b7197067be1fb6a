//! A client for PostgreSQL's logical replication protocol, which sqlx does not speak.

pub(super) mod connection;
mod cursor;
pub(super) mod frame;
pub(super) mod pgoutput;
pub(super) mod response;
mod transport;
