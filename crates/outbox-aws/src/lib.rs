//! Code shared by `outbox-sqs` and `outbox-sns`: connection settings, message encoding, batching and error
//! classification. It depends on neither service's SDK.
//!
//! This crate is internal: it has no features, and its API can change in any release. Applications use `outbox-sqs` or
//! `outbox-sns`, whose front pages have examples.

pub mod batch;
pub mod connection;
pub mod credentials;
pub mod decode;
pub mod encode;
pub mod error;
pub mod limits;
pub mod response;
pub mod sender;
mod url;
