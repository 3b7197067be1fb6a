//! Bounds-checked reads of protocol fields.

use crate::wal::error::{CaptureError, Result};
use crate::wal::position::Lsn;

/// The unread part of a message.
pub(super) struct Cursor<'a>(pub(super) &'a [u8]);

impl<'a> Cursor<'a> {
    pub(super) fn bytes(&mut self, count: usize) -> Result<&'a [u8]> {
        self.0.split_off(..count).ok_or_else(truncated)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.bytes(N)?.try_into().map_err(|_| truncated())
    }

    pub(super) fn u8(&mut self) -> Result<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(super) fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn lsn(&mut self) -> Result<Lsn> {
        self.array().map(u64::from_be_bytes).map(Lsn)
    }

    /// Reads a length-prefixed value. A negative length means NULL.
    pub(super) fn value(&mut self) -> Result<Option<&'a [u8]>> {
        usize::try_from(i32::from_be_bytes(self.array()?)).ok().map(|length| self.bytes(length)).transpose()
    }

    pub(super) fn text_value(&mut self) -> Result<Option<&'a str>> {
        self.value()?.map(utf8).transpose()
    }

    /// Reads a NUL-terminated string.
    pub(super) fn string(&mut self) -> Result<&'a str> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or_else(truncated)?;
        utf8(&self.bytes(length + 1)?[..length])
    }
}

fn utf8(bytes: &[u8]) -> Result<&str> {
    str::from_utf8(bytes).map_err(|_| CaptureError::protocol("invalid UTF-8"))
}

fn truncated() -> CaptureError {
    CaptureError::protocol("truncated message")
}
