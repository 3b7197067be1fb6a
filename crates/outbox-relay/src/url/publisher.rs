//! Builds the publisher that a URL describes.
//!
//! The binary's broker tables go through this module too, so the binary and the library build publishers alike.

use std::sync::Arc;

use outbox_core::wire::{DEBEZIUM_TOPIC, Format};
use outbox_core::{ConfigError, Errors, Publisher};

use super::parse::{self, BrokerOptions, build_with_redacted_errors, invalid};
use crate::StdoutPublisher;

/// Creates the publisher that a [URL](super) describes, without connecting.
///
/// # Errors
/// Names each invalid option, or the missing Cargo feature. No error contains a secret.
pub fn publisher(url: &str) -> Result<Arc<dyn Publisher>, Errors<ConfigError>> {
    build_with_redacted_errors(BrokerOptions::from_url(url)?, |mut options| {
        let format = options.take_format()?;
        build(options, format)
    })
}

/// Creates the publisher of a broker from its options. Unlike [`publisher`], it does not redact its errors.
pub(crate) fn build(mut options: BrokerOptions, format: Format) -> parse::Result<Arc<dyn Publisher>> {
    // Debezium's consumers subscribe to the default topic of its outbox event router.
    if format == Format::Debezium && ["kafka", "nats", "rabbitmq"].contains(&options.broker) {
        options.values.entry("topic".to_owned()).or_insert_with(|| DEBEZIUM_TOPIC.to_owned());
    }

    Ok(match options.broker {
        #[cfg(feature = "rabbitmq")]
        "rabbitmq" => {
            // Errors in the other options are reported before a missing exchange.
            let exchange = options.take_required("exchange");
            let mut config: outbox_rabbitmq::RabbitMqConfig = options.into_config()?;
            config.format = format;
            config.exchange = exchange?;
            Arc::new(outbox_rabbitmq::RabbitMqPublisher::connect(config)?)
        }
        #[cfg(feature = "nats")]
        "nats" => {
            let mut config: outbox_nats::NatsConfig = options.into_config()?;
            config.format = format;
            Arc::new(outbox_nats::NatsPublisher::connect(config)?)
        }
        #[cfg(feature = "kafka-base")]
        "kafka" => {
            let mut config: outbox_kafka::KafkaConfig = options.into_config()?;
            config.format = format;
            Arc::new(super::kafka::publisher(config)?)
        }
        #[cfg(feature = "redis")]
        "redis" => {
            let mut config: outbox_redis::RedisConfig = options.into_config()?;
            config.format = format;
            Arc::new(outbox_redis::RedisPublisher::connect(config)?)
        }
        #[cfg(feature = "sqs")]
        "sqs" => {
            let mut config = crate::url::aws::with_default_region(options.into_config()?);
            config.format = format;
            Arc::new(crate::url::aws::sqs_publisher(config)?)
        }
        #[cfg(feature = "sns")]
        "sns" => {
            let mut config: outbox_sns::SnsConfig = options.into_config()?;
            config.format = format;
            Arc::new(crate::url::aws::sns_publisher(config)?)
        }
        #[cfg(feature = "pubsub")]
        "pubsub" => {
            let mut config: outbox_pubsub::PubSubConfig = options.into_config()?;
            config.format = format;
            Arc::new(super::pubsub::publisher(config)?)
        }
        #[cfg(feature = "webhook")]
        "webhook" => {
            let mut config: outbox_webhook::WebhookConfig = options.into_config()?;
            config.format = format;
            Arc::new(outbox_webhook::WebhookPublisher::connect(config)?)
        }
        #[cfg(feature = "subscriber")]
        "memory" => Arc::new(super::memory::MemoryPublisher::new(&options.into_memory_name(&format)?)),
        "stdout" if format != Format::Plain || !options.values.is_empty() => {
            return Err(invalid("url", "`stdout:` has no options"));
        }
        "stdout" => Arc::new(StdoutPublisher::new().map_err(|error| invalid("url", format!("stdout: {error}")))?),
        _ => return Err(options.not_compiled_in()),
    })
}
