//! Decodes a webhook request into an event, for receivers.

use bytes::Bytes;
use hyper::HeaderMap;
use outbox_core::wire::{Format, Received, Unreadable, decode_header};

use crate::encode::{ATTRIBUTE_PREFIX, is_control};

/// Decodes a request that a relay sent in this format, from its headers and complete body. Works with any server that
/// uses `http::HeaderMap`, such as axum or hyper.
///
/// **Verify the Standard Webhooks signature first**: this function does not authenticate the sender.
///
/// It reads one event, and not a batch. Connection and signature headers are omitted.
/// Headers added by the relay's configuration appear among the event's own. Names are lowercase.
///
/// ```
/// # fn shows(headers: &hyper::HeaderMap, body: bytes::Bytes) -> Result<(), Box<dyn std::error::Error>> {
/// let event = outbox_webhook::receive(&"plain".parse()?, headers, body)?;
/// println!("{} of {} {}", event.event_type, event.aggregate_type, event.aggregate_id);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid header or other part. Respond with status 400.
pub fn receive(format: &Format, headers: &HeaderMap, body: Bytes) -> Result<Received, Unreadable> {
    let decoded = headers
        .iter()
        .filter(|(name, _)| !is_control(name.as_str()))
        .map(|(name, value)| (name.as_str(), decode_header(name.as_str(), value.as_bytes())));

    format.read(decoded, body, ATTRIBUTE_PREFIX)
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderName, HeaderValue};
    use outbox_testkit::round_trip;

    use super::*;
    use crate::encode::{EncodeSettings, encode, fixed_headers};
    use crate::topic::Endpoint;

    #[test]
    fn events_round_trip() {
        round_trip::check_round_trips(|format, event| {
            let rules = EncodeSettings {
                endpoint: Endpoint::parse("https://h/").unwrap(),
                format: format.clone(),
                max_message_bytes: 10_000,
                lenient_headers: false,
                fixed: fixed_headers(Some(HeaderValue::from_static("Bearer t")), HeaderMap::new()),
            };
            let sent = encode(event, &rules).ok()?;
            Some(receive(format, &sent.headers, sent.body))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_requests() {
        round_trip::check_arbitrary_messages(|format, headers, body| {
            let valid = |(name, value): (String, Vec<u8>)| {
                Some((HeaderName::from_bytes(name.as_bytes()).ok()?, HeaderValue::from_bytes(&value).ok()?))
            };
            let _ = receive(format, &headers.into_iter().filter_map(valid).collect(), body);
        });
    }
}
