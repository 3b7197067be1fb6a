#![doc = include_str!("docs.md")]

mod address;
mod answer;
mod batch;
mod batch_streams;
mod config;
mod connection;
mod encode;
mod error;
mod fresh;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod login;
mod probe;
mod publisher;
mod receive;
mod session;
mod subject_filter;
mod waiting;

pub use config::{
    DEFAULT_CONFIRM_TIMEOUT, DEFAULT_CONNECT_TIMEOUT, DEFAULT_MAX_IN_FLIGHT, DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_TOPIC,
    DEFAULT_URL, NatsConfig,
};
pub use outbox_core::{ConfigError, Errors};
pub use publisher::{NatsPublisher, QUESTION_TIMEOUT};
pub use receive::receive;
