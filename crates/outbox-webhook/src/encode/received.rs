//! Names the headers of a message that was received from a broker in an HTTP request. Their producer never meant them
//! for HTTP, so a name that is invalid there must not fail the event.

use std::borrow::Cow;

use hyper::header::HeaderName;
use outbox_core::wire::{percent_encode, rename};

/// Returns the name under which a handler gets a header.
pub(super) fn name_in_http<'a>(name: &'a str, value: &str) -> Cow<'a, str> {
    if is_charset_as_encoding(name, value) {
        return Cow::Owned(rename(name));
    }

    match HeaderName::from_bytes(name.as_bytes()) {
        Ok(_) => Cow::Borrowed(name),
        Err(_) => percent_encode(name, |c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')),
    }
}

/// Whether the header is a `content-encoding` that names a character set. Some AMQP clients send one, which an HTTP
/// server would refuse as an unknown compression.
fn is_charset_as_encoding(name: &str, value: &str) -> bool {
    name.eq_ignore_ascii_case("content-encoding")
        && ["utf-8", "utf8", "binary"].iter().any(|charset| value.eq_ignore_ascii_case(charset))
}
