//! Encodes an event as an SNS message. Performs no I/O and does not read the clock.

use outbox_aws::encode::{Encoding, Message};
use outbox_core::wire::Format;
use outbox_core::{Envelope, PublishError};

use crate::config::SnsConfig;
use crate::error::SNS;

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the payload is empty, the message exceeds `max_message_bytes`, or a header that filters may
/// read has no room among the attributes.
pub(crate) fn encode(event: &Envelope, config: &SnsConfig) -> Result<Message, PublishError> {
    let encoding = Encoding {
        service: &SNS,
        // A template will do, because it gives an event the same topic each time.
        destination: &config.topic_arn,
        format: &config.format,
        max_message_bytes: config.max_message_bytes,
        is_fifo: config.is_fifo(),
        tenant_header: config.tenant_header.as_deref(),
        is_filtered: true,
    };
    outbox_aws::encode::encode(event, &encoding)
}

/// Returns the attributes of an event whose body is text, for the relay's warnings.
#[doc(hidden)]
#[must_use]
pub fn attributes(event: &Envelope, format: &Format) -> Vec<(String, String)> {
    outbox_aws::encode::attributes_of(event, format, true)
}

#[cfg(test)]
mod tests;
