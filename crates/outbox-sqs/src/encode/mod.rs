//! Encodes an event as an SQS message. Performs no I/O and does not read the clock.

use outbox_aws::encode::{Encoding, Message};
use outbox_core::wire::Format;
use outbox_core::{Envelope, PublishError};

use crate::config::SqsConfig;
use crate::error::SQS;

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the payload is empty or the message exceeds `max_message_bytes`.
pub(crate) fn encode(event: &Envelope, config: &SqsConfig) -> Result<Message, PublishError> {
    let encoding = Encoding {
        service: &SQS,
        destination: config.queue_name(),
        format: &config.format,
        max_message_bytes: config.max_message_bytes,
        is_fifo: config.is_fifo(),
        tenant_header: config.tenant_header.as_deref(),
        is_filtered: false,
    };
    outbox_aws::encode::encode(event, &encoding)
}

/// Returns the attributes of an event whose body is text, for the relay's warnings.
#[doc(hidden)]
#[must_use]
pub fn attributes(event: &Envelope, format: &Format) -> Vec<(String, String)> {
    outbox_aws::encode::attributes_of(event, format, false)
}

#[cfg(test)]
mod tests;
