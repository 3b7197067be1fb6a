//! Tests that start the binary many times, wait for a relay or need their own server. They run with `--ci`.

mod api_invalid_requests;
#[cfg(all(unix, feature = "sqs"))]
mod aws_credentials;
mod blocked;
mod bulk_changes;
mod discard;
mod events;
mod history;
#[cfg(feature = "webhook")]
mod inspection;
mod lifecycle;
mod reasons;
mod released;
mod roles;
mod scheduled;
#[cfg(all(unix, feature = "kafka", feature = "nats", feature = "pubsub", feature = "rabbitmq", feature = "redis"))]
#[cfg(all(feature = "sns", feature = "sqs", feature = "traces", feature = "webhook"))]
mod secrets;
#[cfg(all(
    unix,
    feature = "kafka-base",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis",
    feature = "webhook"
))]
mod text_files;
mod time_formats;
mod until_idle;
mod wal;
#[cfg(feature = "webhook")]
mod webhook;
