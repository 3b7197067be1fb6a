//! Encodes header values and keys that a protocol cannot carry as they are.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Percent-encodes the UTF-8 bytes of `%` and of every character that `carries` rejects. Borrows the input if nothing
/// needs encoding.
#[must_use]
pub fn percent_encode(value: &str, carries: impl Fn(char) -> bool) -> Cow<'_, str> {
    let is_plain = |c: char| c != '%' && carries(c);
    if value.chars().all(is_plain) {
        return Cow::Borrowed(value);
    }

    let mut encoded = String::with_capacity(value.len() + 16);
    for c in value.chars() {
        if is_plain(c) {
            encoded.push(c);
        } else {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(encoded, "%{byte:02X}"); // writing to a String can't fail
            }
        }
    }

    Cow::Owned(encoded)
}

/// Reverses [`percent_encode`]. A `%` that is not followed by two hexadecimal digits is kept.
#[must_use]
pub fn percent_decode(value: &[u8]) -> Vec<u8> {
    percent_encoding::percent_decode(value).collect()
}

/// Whether a character needs no encoding in a CloudEvents attribute, per section 3.1.3.2 of the HTTP binding:
/// printable ASCII except space, `"` and `%`.
#[must_use]
pub fn is_plain_in_http(c: char) -> bool {
    ('!'..='~').contains(&c) && c != '"' && c != '%'
}

/// Like [`percent_encode`], but leaves a well-formed W3C `baggage` or `tracestate` unchanged: tracing libraries read
/// these headers directly, and `baggage` has its own percent-encoding.
#[must_use]
pub fn encode_header<'v>(name: &str, value: &'v str, carries: impl Fn(char) -> bool) -> Cow<'v, str> {
    if !is_w3c_list(name) {
        return percent_encode(value, carries);
    }

    let is_printable_ascii = value.chars().all(|c| (' '..='~').contains(&c));
    let is_well_formed = is_printable_ascii && value.contains('=') && value.trim() == value;
    if is_well_formed {
        return Cow::Borrowed(value);
    }

    // Encode `=` too. `decode_header` decodes a value of these headers only if it contains no `=`.
    percent_encode(value, |c| c != '=' && carries(c))
}

/// Encodes a header's value for HTTP or NATS, unless it is a CloudEvents attribute. Printable ASCII other than `%` is
/// unchanged, including inner spaces.
#[must_use]
pub fn encode_ascii_header<'v>(name: &str, value: &'v str) -> Cow<'v, str> {
    // Parsers trim leading and trailing spaces, so a value that has any gets all of its spaces encoded.
    let has_outer_space = value.starts_with(' ') || value.ends_with(' ');
    encode_header(name, value, |c| c.is_ascii_graphic() || (c == ' ' && !has_outer_space))
}

/// Reverses [`encode_header`].
#[must_use]
pub fn decode_header(name: &str, value: &[u8]) -> Vec<u8> {
    let was_sent_unchanged = is_w3c_list(name) && value.contains(&b'=');
    if was_sent_unchanged { value.to_vec() } else { percent_decode(value) }
}

/// Returns a key or header value as text: unchanged if it is UTF-8 without NUL, and otherwise in hexadecimal after
/// `0x`.
#[must_use]
pub fn text_or_hex(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes)
        && !text.contains('\0')
    {
        return Cow::Borrowed(text);
    }

    Cow::Owned(format!("0x{}", hex::encode(bytes)))
}

/// Whether the header is one of the W3C tracing headers that hold a list of `key=value` pairs.
fn is_w3c_list(name: &str) -> bool {
    name.eq_ignore_ascii_case("baggage") || name.eq_ignore_ascii_case("tracestate")
}
