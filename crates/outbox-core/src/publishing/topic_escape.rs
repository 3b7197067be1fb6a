//! Escapes event data for the topic names of Kafka and SNS, which cannot contain `%`.

use std::fmt::Write as _;

/// Appends `value`. Each byte outside `a-z A-Z 0-9 _ -` becomes `_` and two uppercase hexadecimal digits. An `_` is
/// escaped only if it could be mistaken for an escape sequence, so distinct values stay distinct.
pub fn push_escaped(name: &mut String, value: &str) {
    for (at, byte) in value.bytes().enumerate() {
        let is_legal = byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        if is_legal && !resembles_escape(&value.as_bytes()[at..]) {
            name.push(char::from(byte));
        } else {
            let _ = write!(name, "_{byte:02X}"); // writing to a String cannot fail
        }
    }
}

/// Whether the rest of a value starts with `_` and two uppercase hexadecimal digits. Any text may follow the value, so
/// its end counts as a digit.
fn resembles_escape(rest: &[u8]) -> bool {
    let Some(following) = rest.strip_prefix(b"_") else { return false };
    following.iter().take(2).all(|digit| matches!(digit, b'0'..=b'9' | b'A'..=b'F'))
}
