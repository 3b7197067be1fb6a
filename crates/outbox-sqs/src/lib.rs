#![doc = include_str!("docs.md")]

mod batch;
mod config;
mod connection;
mod encode;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod probe;
mod publisher;
mod receive;
mod response;
mod transmit;

pub use config::{
    DEFAULT_CONNECT_TIMEOUT, DEFAULT_MAX_IN_FLIGHT, DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_REQUEST_TIMEOUT, SqsConfig,
};
pub use outbox_core::{ConfigError, Errors};
pub use publisher::SqsPublisher;
pub use receive::receive;
