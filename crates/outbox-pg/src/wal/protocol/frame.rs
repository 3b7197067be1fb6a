//! Splits the server's byte stream into messages.

use bytes::{Buf as _, BytesMut};

use super::pgoutput;
use crate::wal::error::{CaptureError, Result};

/// A type byte and a length.
const HEADER_BYTES: usize = 5;

/// The server cannot build a larger message (`MaxAllocSize`).
const MAX_BODY_BYTES: usize = 1 << 30;

/// Free space offered to each socket read.
const READ_BYTES: usize = 256 * 1024;

pub(in crate::wal) const COPY_DATA: u8 = b'd';

pub(in crate::wal) struct Frame {
    pub(in crate::wal) tag: u8,
    pub(in crate::wal) body: BytesMut,
}

#[derive(Default)]
pub(in crate::wal) struct Framer {
    buffer: BytesMut,
    /// Bytes of a truncated frame that are still to be dropped.
    discard: usize,
}

impl Framer {
    /// Returns the buffer to append input to. It grows with the input, never with a length the peer claims.
    pub(in crate::wal) fn input(&mut self) -> &mut BytesMut {
        self.buffer.reserve(READ_BYTES);
        &mut self.buffer
    }

    /// Returns the next frame, or `None` if more input is needed.
    ///
    /// Any database user can emit a 1 GB logical message, so one without `prefix` is truncated instead of buffered.
    pub(in crate::wal) fn next(&mut self, prefix: Option<&str>) -> Result<Option<Frame>> {
        let dropped = self.discard.min(self.buffer.len());
        self.buffer.advance(dropped);
        self.discard -= dropped;
        let Some((&[tag, length @ ..], received)) = self.buffer.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = (u32::from_be_bytes(length) as usize).checked_sub(4).filter(|length| *length <= MAX_BODY_BYTES);
        let length = length.ok_or_else(|| CaptureError::protocol("invalid message length"))?;
        if received.len() < length {
            if tag != COPY_DATA || !pgoutput::is_foreign_message(received, prefix) {
                return Ok(None);
            }
            self.discard = length - received.len();
        }
        self.buffer.advance(HEADER_BYTES);
        let body = self.buffer.split_to(length - self.discard);
        if body.len() > 4 * READ_BYTES {
            // Free the large allocation together with the frame.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(Some(Frame { tag, body }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logical_message_with_another_prefix_is_discarded_without_buffering() {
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
