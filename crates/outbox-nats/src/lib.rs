#![doc = include_str!("docs.md")]

mod auth;
mod batch;
mod config;
mod connection;
mod encode;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod ordered;
mod probe;
mod publisher;
mod receive;
mod response;
mod topic;
mod transmit;

pub use config::{
    DEFAULT_CONFIRM_TIMEOUT, DEFAULT_CONNECT_TIMEOUT, DEFAULT_MAX_IN_FLIGHT, DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_TOPIC,
    DEFAULT_URL, NatsConfig,
};
pub use outbox_core::{ConfigError, Errors};
pub use publisher::NatsPublisher;
pub use receive::receive;
pub use transmit::QUESTION_TIMEOUT;
