//! Copies event headers into the AMQP properties of the same name.

use outbox_core::{Envelope, PublishError};

use super::{Message, rejected, short};

pub(crate) const NAMES: [&str; 5] = ["correlation_id", "reply_to", "priority", "expiration", "app_id"];

/// The maximum expiration, ten years. RabbitMQ closes the channel on a larger or non-numeric value.
const MAX_EXPIRATION_MS: u64 = 315_360_000_000;

/// Sets the named properties. Returns `Rejected` for a value that its property cannot hold.
pub(crate) fn from_headers(mut message: Message, event: &Envelope, names: &[String]) -> Result<Message, PublishError> {
    for name in names {
        let Some(value) = event.header(name) else { continue };
        let out_of_range = |max: u64| rejected(format!("header `{name}` must be an integer from 0 to {max}"));
        let (properties, text) = (message.properties, short(name, value)?);
        message.properties = match name.as_str() {
            "correlation_id" => properties.with_correlation_id(text),
            "reply_to" => properties.with_reply_to(text),
            "app_id" => properties.with_app_id(text),
            "priority" => properties.with_priority(value.parse().map_err(|_| out_of_range(u8::MAX.into()))?),
            "expiration" if value.parse::<u64>().is_ok_and(|ms| ms <= MAX_EXPIRATION_MS) => {
                properties.with_expiration(text)
            }
            "expiration" => return Err(out_of_range(MAX_EXPIRATION_MS)),
            _ => properties, // validation rejects other names
        };
        message.header_frame_bytes += value.len() + 1;
    }
    Ok(message)
}
