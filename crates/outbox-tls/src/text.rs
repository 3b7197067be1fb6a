//! Turns bytes into text, for every file and command output that the outbox crates read.

use std::io::{self, Read};

use encoding_rs::UTF_8;

/// Decodes UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell's `>` writes. Removes the mark, and turns
/// Windows line ends into `\n`.
///
/// # Errors
/// Fails for any other encoding. The error names the first line that shows it, and quotes nothing.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);

    // ASCII in UTF-32, or in UTF-16 without a mark, is well formed, but has a NUL beside each character.
    if is_malformed || text.contains('\0') {
        let valid = text.split(['\0', char::REPLACEMENT_CHARACTER]).next().unwrap_or_default();
        let problem = format!(
            "line {} is not valid {} text; the encoding may be Windows-1252, or UTF-16 without a byte order mark; \
             save it as UTF-8",
            valid.split('\n').count(),
            encoding.name()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }

    Ok(text.replace("\r\n", "\n"))
}

/// Reads `input` to its end and [decodes](decode) it.
///
/// # Errors
/// Fails if reading or decoding does, or if there are more than `limit` bytes.
pub fn read(input: impl Read, limit: u64) -> io::Result<String> {
    decode(&read_bytes(input, limit)?)
}

/// Reads `input` to its end.
///
/// # Errors
/// Fails if reading does, or with [`io::ErrorKind::FileTooLarge`] if there are more than `limit` bytes.
pub fn read_bytes(input: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it exceeds {limit} bytes")));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn marks_and_line_ends_do_not_change_the_text() {
        let saved = "\u{feff}ż😀\r\n\u{fffd}\r\n";
        for bytes in [saved.as_bytes().to_vec(), utf16(saved, u16::to_le_bytes), utf16(saved, u16::to_be_bytes)] {
            assert_eq!(decode(&bytes).unwrap(), "ż😀\n\u{fffd}\n");
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        let utf32: Vec<u8> = "\u{feff}a".chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
        for (bytes, start) in [
            (b"a\r\ncaf\xe9\r\n".to_vec(), "line 2 is not valid UTF-8"),
            (utf16("a", u16::to_le_bytes), "line 1 is not valid UTF-8"),
            (utf16("a", u16::to_be_bytes), "line 1 is not valid UTF-8"),
            (b"\xff\xfea\0b".to_vec(), "line 1 is not valid UTF-16LE"),
            (utf32, "line 1 is not valid UTF-16LE"),
        ] {
            let error = decode(&bytes).unwrap_err().to_string();
            assert!(error.starts_with(start), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn input_beyond_the_limit_is_refused() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), "abc");
        assert_eq!(read(io::repeat(b'#'), 3).unwrap_err().to_string(), "it exceeds 3 bytes");
    }
}
