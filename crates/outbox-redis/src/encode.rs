//! Maps an event to the fields of a stream entry.

use outbox_core::wire::Message;
use outbox_core::{Envelope, ErrorKind, PublishError, SendKey};
use redis::Cmd;

use crate::config::RedisConfig;

/// The prefix of CloudEvents attributes in binary mode.
pub(crate) const ATTRIBUTE_PREFIX: &str = "ce-";
/// The field that holds the message body.
pub(crate) const PAYLOAD_FIELD: &str = "payload";

/// The maximum number of an event's own headers. The Lua script passes each name and value to `XADD`, and a Lua call
/// can pass only 8,000 values.
const MAX_HEADERS: usize = 1000;
/// The server's default `proto-max-bulk-len`. It closes the connection on a longer argument.
const MAX_ENTRY_BYTES: usize = 512 * 1024 * 1024;

/// The digits of the masks that [`write_entries`] sends.
const REPEATED: u8 = b'0';
const CHANGED: u8 = b'1';

/// An event that is valid as a stream entry.
pub(crate) struct Entry<'a> {
    pub(crate) send_key: SendKey,
    message: Message<'a>,
    bytes: usize,
}

impl<'a> Entry<'a> {
    /// Renders an event, or rejects one that exceeds a limit.
    pub(crate) fn new(event: &'a Envelope, config: &RedisConfig) -> Result<Self, PublishError> {
        let mut message = config.format.render(event, ATTRIBUTE_PREFIX);
        message.rename_reserved(|name| name.eq_ignore_ascii_case(PAYLOAD_FIELD));

        // Each stream has its own sets of keys, so the key need not include the stream's name.
        let mut entry = Self { send_key: event.send_key(""), message, bytes: 0 };
        entry.bytes = entry.fields().map(|(name, value)| name.len() + value.len()).sum();

        check_limit(entry.message.body.len(), config.max_message_bytes, "body bytes")?;
        check_limit(entry.message.event_headers().count(), MAX_HEADERS, "headers")?;
        check_limit(entry.bytes, MAX_ENTRY_BYTES, "bytes")?;
        Ok(entry)
    }

    /// Returns the names and values of the fields, in order.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let system = self.message.system.iter().map(|(name, value)| (&**name, value.as_bytes()));
        let own = self.message.event_headers().map(|(name, value)| (name, value.as_bytes()));
        system
            .chain([("content-type", self.message.content_type.as_bytes())])
            .chain(own)
            .chain([(PAYLOAD_FIELD, &self.message.body[..])])
    }

    /// The total size of the names and values.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Appends entries to a script call, leaving out what they repeat.
///
/// An entry's parts are its alternating names and values. Most equal the part at the same position of the previous
/// entry, and the server spends more time on each argument than on its bytes. Each entry is therefore written as a mask
/// with one digit per part, followed by only the parts that changed, whose digit is `1`.
///
/// For example, after the entry `id 1 type a`, the entry `id 2 type a` is written as `0100 2`.
pub(crate) fn write_entries(entries: &[Entry<'_>], command: &mut Cmd) {
    let mut previous: Vec<&[u8]> = Vec::new();
    let mut parts: Vec<&[u8]> = Vec::new();
    let mut mask: Vec<u8> = Vec::new();

    for entry in entries {
        parts.clear();
        for (name, value) in entry.fields() {
            parts.extend([name.as_bytes(), value]);
        }

        mask.clear();
        for (at, part) in parts.iter().enumerate() {
            mask.push(if previous.get(at) == Some(part) { REPEATED } else { CHANGED });
        }

        command.arg(mask.as_slice());
        for (part, digit) in parts.iter().zip(&mask) {
            if *digit == CHANGED {
                command.arg(*part);
            }
        }

        std::mem::swap(&mut previous, &mut parts);
    }
}

fn check_limit(size: usize, limit: usize, unit: &str) -> Result<(), PublishError> {
    if size > limit {
        let detail = format!("the event has {size} {unit}; the limit is {limit}");
        return Err(PublishError::new(ErrorKind::Rejected, detail));
    }
    Ok(())
}
