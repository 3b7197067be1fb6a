//! Maps an event to the fields of a stream entry.

use outbox_core::wire::Message;
use outbox_core::{Envelope, ErrorKind, EventId, PublishError};

use crate::config::RedisConfig;

/// The prefix of CloudEvents attributes in binary mode.
pub(crate) const ATTRIBUTE_PREFIX: &str = "ce-";
/// The field that holds the message body.
pub(crate) const PAYLOAD_FIELD: &str = "payload";

/// The maximum number of an event's own headers. Each takes two of the 8,000 values that a Lua call can pass.
const MAX_HEADERS: usize = 1000;
/// The server's default `proto-max-bulk-len`. It closes the connection on a longer argument.
const MAX_PACKED_BYTES: usize = 512 * 1024 * 1024;
/// The MessagePack marker of a string with a 32-bit length. The server's decoder accepts any bytes in it.
const STR_32: u8 = 0xdb;
/// The size of that marker and the length.
const PREFIX_BYTES: usize = 5;

/// An event that is valid as a stream entry.
pub(crate) struct Entry<'a> {
    pub(crate) event_id: EventId,
    message: Message<'a>,
}

impl<'a> Entry<'a> {
    /// Renders an event, or rejects one that exceeds a limit.
    pub(crate) fn new(event: &'a Envelope, config: &RedisConfig) -> Result<Self, PublishError> {
        let mut message = config.format.render(event, ATTRIBUTE_PREFIX);
        message.own.retain(|(name, _)| !name.eq_ignore_ascii_case(PAYLOAD_FIELD));
        let entry = Self { event_id: event.event_id, message };
        for (size, limit, unit) in [
            (entry.message.body.len(), config.max_message_bytes, "body bytes"),
            (entry.message.own.len(), MAX_HEADERS, "headers"),
            (entry.packed_len(), MAX_PACKED_BYTES, "bytes"),
        ] {
            if size > limit {
                let detail = format!("the event has {size} {unit}; the limit is {limit}");
                return Err(PublishError::new(ErrorKind::Rejected, detail));
            }
        }
        Ok(entry)
    }

    /// Returns the names and values of the fields, in order.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let system = self.message.system.iter().map(|(name, value)| (&**name, value.as_bytes()));
        let own = self.message.own.iter().map(|(name, value)| (*name, value.as_bytes()));
        system
            .chain([("content-type", self.message.content_type.as_bytes())])
            .chain(own)
            .chain([(PAYLOAD_FIELD, &self.message.body[..])])
    }

    /// The number of bytes that [`pack`](Self::pack) appends.
    pub(crate) fn packed_len(&self) -> usize {
        self.fields().map(|(name, value)| 2 * PREFIX_BYTES + name.len() + value.len()).sum()
    }

    /// Appends the names and values as consecutive MessagePack strings. The server passes one such argument to a script
    /// faster than one argument per name and value.
    pub(crate) fn pack(&self, buffer: &mut Vec<u8>) {
        for (name, value) in self.fields() {
            for part in [name.as_bytes(), value] {
                // `new` has checked that the length fits.
                let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
                buffer.push(STR_32);
                buffer.extend_from_slice(&length.to_be_bytes());
                buffer.extend_from_slice(part);
            }
        }
    }
}
