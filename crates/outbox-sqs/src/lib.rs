#![doc = include_str!("docs.md")]

mod config;
mod connection;
mod encode;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod notification;
mod probe;
mod provision;
mod publisher;
mod receive;
mod response;
#[cfg(feature = "subscriber")]
mod subscriber;
mod transmit;

pub use aws_sdk_sqs;
pub use config::{
    DEFAULT_CONNECT_TIMEOUT, DEFAULT_MAX_IN_FLIGHT, DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_REQUEST_TIMEOUT, SqsConfig,
};
pub use encode::attributes;
pub use outbox_core::{ConfigError, Errors};
pub use publisher::SqsPublisher;
pub use receive::receive;
#[cfg(feature = "subscriber")]
pub use subscriber::{DEFAULT_VISIBILITY_TIMEOUT, SqsSubscriber, SqsSubscriberConfig};
