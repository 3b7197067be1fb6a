#![doc = include_str!("docs.md")]

mod auth;
mod config;
mod connection;
mod converter;
mod encode;
mod error;
mod hedge;
mod ordered;
mod pacer;
mod probe;
mod provision;
mod publisher;
mod receive;
#[cfg(feature = "subscriber")]
mod subscriber;
mod tls;
mod topic;
mod transmit;
mod worker;

pub use config::{
    Compression, DEFAULT_BROKER, DEFAULT_CLIENT_ID, DEFAULT_CONFIRM_TIMEOUT, DEFAULT_CONNECT_TIMEOUT,
    DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_TOPIC, KafkaConfig, Partitioner, SaslMechanism,
};
pub use converter::Converter;
/// The client library, which is pinned to an exact version. Use this re-export for [`KafkaPublisher::from_client`].
pub use krafka;
pub use outbox_core::{ConfigError, Errors};
pub use publisher::KafkaPublisher;
pub use receive::receive;
#[cfg(feature = "subscriber")]
pub use subscriber::{DEFAULT_SESSION_TIMEOUT, KafkaSubscriber, KafkaSubscriberConfig};
