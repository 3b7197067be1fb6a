#![doc = include_str!("docs.md")]

mod answer;
mod config;
mod connector;
mod encode;
mod endpoint;
mod error;
mod examine;
mod exchange;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod grant;
mod guard;
mod oauth;
mod proxy;
mod publisher;
mod receive;
mod retry_after;
mod sign;
mod tls;

pub use config::{
    DEFAULT_CONNECT_TIMEOUT, DEFAULT_MAX_IN_FLIGHT, DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_REQUEST_TIMEOUT, PlainHttp,
    PrivateAddresses, Signing, WebhookConfig,
};
pub use outbox_core::{ConfigError, Errors};
pub use publisher::{TURN_PATIENCE, WebhookPublisher};
pub use receive::receive;
