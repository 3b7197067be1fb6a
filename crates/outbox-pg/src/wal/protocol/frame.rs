//! Splits the server's byte stream into messages (frames). Each is a type byte, a 32-bit length and a body.
//!
//! A message is normally buffered until it is complete. The exception is a logical message from
//! `pg_logical_emit_message` with a foreign prefix. Any database user can emit one of 1 GB, and capture ignores its
//! content. So the part that has arrived is returned at once, and the rest is discarded as it arrives.

use bytes::{Buf as _, BytesMut};

use super::pgoutput;
use crate::wal::error::{CaptureError, Result};

/// The size of a message header: a type byte and a 32-bit length.
const HEADER_BYTES: usize = 5;

/// The server cannot build a larger message (`MaxAllocSize`).
const MAX_BODY_BYTES: usize = 1 << 30;

/// The buffer space to reserve before each read from the socket.
const READ_BYTES: usize = 256 * 1024;

/// The type of the messages that carry the replication stream.
pub(in crate::wal) const COPY_DATA: u8 = b'd';

/// Buffers input until it holds a whole message.
#[derive(Default)]
pub(in crate::wal) struct Framer {
    buffer: BytesMut,
    /// The number of bytes to discard as they arrive, because they belong to a message that was returned truncated.
    discard: usize,
}

impl Framer {
    /// Returns the buffer to append input to. It grows only as input arrives, so a false length field cannot cause a
    /// large allocation.
    pub(in crate::wal) fn input(&mut self) -> &mut BytesMut {
        self.buffer.reserve(READ_BYTES);
        &mut self.buffer
    }

    /// Returns the next frame, or `None` if more input is needed. `prefix` is that of the captured logical messages.
    pub(in crate::wal) fn next(&mut self, prefix: Option<&str>) -> Result<Option<Frame>> {
        self.discard_rest_of_truncated();

        let Some((&[tag, length_field @ ..], received)) = self.buffer.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = body_length(length_field)?;

        let available = received.len().min(length);
        if available < length {
            let is_foreign = tag == COPY_DATA && pgoutput::is_foreign_message(received, prefix);
            if !is_foreign {
                return Ok(None);
            }
            self.discard = length - available;
        }

        self.buffer.advance(HEADER_BYTES);
        let body = self.buffer.split_to(available);
        if body.len() > 4 * READ_BYTES {
            // `body` shares its large allocation with the buffer. Copy the remaining input to a new buffer, so that the
            // allocation is freed when the frame is dropped.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(Some(Frame { tag, body }))
    }

    /// Drops the input that belongs to a truncated message. If more of it is still to come, the buffer ends up empty.
    fn discard_rest_of_truncated(&mut self) {
        let dropped = self.discard.min(self.buffer.len());
        self.buffer.advance(dropped);
        self.discard -= dropped;
    }
}

/// One message from the server.
pub(in crate::wal) struct Frame {
    pub(in crate::wal) tag: u8,
    pub(in crate::wal) body: BytesMut,
}

/// Decodes the length field of a header, whose value includes the field itself.
fn body_length(field: [u8; 4]) -> Result<usize> {
    match (u32::from_be_bytes(field) as usize).checked_sub(field.len()) {
        Some(length) if length <= MAX_BODY_BYTES => Ok(length),
        _ => Err(CaptureError::protocol("invalid message length")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logical_message_without_the_configured_prefix_is_discarded_without_being_buffered() {
        let start = [&b"w"[..], &[0; 24], b"M\x01", &[0; 8], b"other\0"].concat();
        let length = u32::try_from(4 + start.len() + 100 * 1000).unwrap();
        let mut framer = Framer::default();
        framer.input().extend([&[COPY_DATA][..], &length.to_be_bytes(), &start].concat());
        assert!(framer.next(Some("other")).unwrap().is_none());
        assert_eq!(framer.next(Some("outbox")).unwrap().unwrap().body, start);
        for _ in 0..100 {
            framer.input().extend_from_slice(&[0; 1000]);
            assert!(framer.next(Some("outbox")).unwrap().is_none() && framer.buffer.is_empty());
        }
        framer.input().extend_from_slice(b"Z\0\0\0\x05I");
        assert_eq!(framer.next(None).unwrap().unwrap().tag, b'Z');
    }
}
