//! The entry point of the mapping's fuzz target. Not a public interface.

use outbox_core::mapping::MessageMapping;
use outbox_core::wire::Format;
use outbox_core::{Decoding, Delivery, Undecodable};

use super::decoder::Decoder;

/// Decodes a message with a mapping in JSON. Returns `None` if the mapping is invalid or skips the message.
#[must_use]
pub fn decode(format: Format, mapping: &[u8], message: Undecodable) -> Option<Delivery> {
    let mapping: MessageMapping = serde_json::from_slice(mapping).ok()?;
    mapping.validate().ok()?;

    let mut decoding = Decoding::new(format);
    decoding.mapping = Some(Box::new(mapping));
    let decoder = Decoder::new(None, Some(decoding), None);

    let decoded = decoder.decode(Delivery::Undecodable(message), &|_| Vec::new())?;
    Some(decoded.delivery)
}
