//! Reads configuration and mapping files.

use std::io::{self, Read};

/// The largest configuration or mapping file.
pub(crate) const MAX_BYTES: u64 = 1024 * 1024;

pub(crate) fn read(file: impl Read) -> io::Result<String> {
    outbox_tls::text::read(file, MAX_BYTES)
}
