//! Builds the subscriber that a URL describes.

use std::time::Duration;

use outbox_core::{ConfigError, Errors, Subscriber, units};

use super::parse::{self, Url, invalid, with_url};

/// Creates the subscriber that a [URL](super) describes, without connecting.
///
/// # Errors
/// Names the invalid option, or the missing Cargo feature. No error contains a secret.
pub fn subscriber(url: &str) -> Result<Box<dyn Subscriber>, Errors<ConfigError>> {
    with_url(url, build)
}

#[allow(unused, reason = "which parts are used depends on the enabled brokers")]
fn build(mut url: Url) -> parse::Result<Box<dyn Subscriber>> {
    #[derive(serde::Deserialize)]
    struct Time(#[serde(deserialize_with = "units::duration")] Duration);

    let format = url.format()?;
    match url.broker {
        #[cfg(feature = "rabbitmq")]
        "rabbitmq" => {
            let mut config = outbox_rabbitmq::RabbitMqSubscriberConfig::new("", url.require("queue")?);
            config.prefetch = url.take("prefetch")?.unwrap_or(config.prefetch);
            (config.format, config.connection) = (format, url.config()?);
            Ok(Box::new(outbox_rabbitmq::RabbitMqSubscriber::connect(config).map_err(|error| vec![error])?))
        }
        #[cfg(feature = "nats")]
        "nats" => {
            let mut config =
                outbox_nats::NatsSubscriberConfig::new("", url.require("stream")?, url.require("consumer")?);
            config.filter_subject = url.take("filter_subject")?;
            config.ack_wait = url.take("ack_wait")?.map_or(config.ack_wait, |Time(time)| time);
            config.start_from_now = url.take("start_from_now")?.unwrap_or_default();
            (config.format, config.connection) = (format, url.config()?);
            Ok(Box::new(outbox_nats::NatsSubscriber::connect(config).map_err(|error| vec![error])?))
        }
        #[cfg(feature = "kafka")]
        "kafka" => {
            let mut config = outbox_kafka::KafkaSubscriberConfig::new("", "", url.require("group")?);
            config.topics = units::split(&url.require("topic")?);
            config.session_timeout = url.take("session_timeout")?.map_or(config.session_timeout, |Time(time)| time);
            config.start_from_now = url.take("start_from_now")?.unwrap_or_default();
            (config.format, config.connection) = (format, url.config()?);
            let credentials = crate::url::aws::msk(&config.connection);
            Ok(Box::new(outbox_kafka::KafkaSubscriber::connect_with(config, credentials).map_err(|error| vec![error])?))
        }
        #[cfg(feature = "redis")]
        "redis" => {
            let mut config =
                outbox_redis::RedisSubscriberConfig::new("", url.require("stream")?, url.require("group")?);
            config.start_from_now = url.take("start_from_now")?.unwrap_or_default();
            (config.format, config.connection) = (format, url.config()?);
            Ok(Box::new(outbox_redis::RedisSubscriber::connect(config).map_err(|error| vec![error])?))
        }
        #[cfg(feature = "sqs")]
        "sqs" => {
            let mut config = outbox_sqs::SqsSubscriberConfig::new("");
            config.visibility_timeout =
                url.take("visibility_timeout")?.map_or(config.visibility_timeout, |Time(time)| time);
            config.queue = url.config()?;
            config.queue.format = format;
            let chain = crate::url::aws::AwsCredentials::new().with_region(config.queue.signing_region());
            Ok(Box::new(match config.queue.access_key_id {
                Some(_) => outbox_sqs::SqsSubscriber::connect(config)?,
                None => outbox_sqs::SqsSubscriber::connect_with(config, chain)?,
            }))
        }
        "sns" | "webhook" | "stdout" => Err(invalid("url", format!("{} has no subscriber", url.broker))),
        _ => Err(url.not_compiled_in()),
    }
}
