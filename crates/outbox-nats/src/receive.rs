//! Decodes a NATS message into an event, for consumers.

use async_nats::Message;
use async_nats::header::HeaderMap;
use outbox_core::wire::{Format, Received, Unreadable, decode_header};

use crate::encode::{ATTRIBUTE_PREFIX, decode_name};

const SERVER_PREFIX: &str = "Nats-";

/// Decodes a message that a relay published in this format. Accepts JetStream messages directly.
///
/// Server headers (`Nats-…`) are omitted.
///
/// ```no_run
/// # async fn shows(message: async_nats::jetstream::Message) -> Result<(), Box<dyn std::error::Error>> {
/// let event = outbox_nats::receive(&"plain".parse()?, &message)?;
/// println!("{} of {} {}", event.event_type, event.aggregate_type, event.aggregate_id);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid header or other part. Redelivery will not fix it.
pub fn receive(format: &Format, message: &Message) -> Result<Received, Unreadable> {
    let decoded = headers(message)
        .filter(|(name, _)| !is_server_header(name))
        .map(|(name, value)| (decode_name(name), decode_header(name, value.as_bytes())));
    format.read(decoded, message.payload.clone(), ATTRIBUTE_PREFIX)
}

/// Returns every value of every header as it arrived. The values of one name are in order.
pub(crate) fn headers(message: &Message) -> impl Iterator<Item = (&str, &str)> {
    message.headers.iter().flat_map(HeaderMap::iter).flat_map(|(name, values)| {
        let name: &str = name.as_ref();
        values.iter().map(move |value| (name, value.as_str()))
    })
}

/// Whether the header is an instruction to the server or a note from it, and so no part of the event.
pub(crate) fn is_server_header(name: &str) -> bool {
    name.get(..SERVER_PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(SERVER_PREFIX))
}

#[cfg(test)]
mod tests {
    use async_nats::header::{HeaderName, HeaderValue};
    use bytes::Bytes;
    use outbox_testkit::round_trip;

    use super::*;
    use crate::config::NatsConfig;
    use crate::encode::Encoder;

    fn message(headers: HeaderMap, payload: Bytes) -> Message {
        let headers = (!headers.is_empty()).then_some(headers);
        let length = payload.len();
        Message { subject: "t".into(), reply: None, payload, headers, status: None, description: None, length }
    }

    #[test]
    fn events_round_trip() {
        round_trip::check_round_trips(|format, event| {
            let config = NatsConfig::new("nats://localhost", "t").with_format(format.clone());
            let sent = Encoder::new(config.parse_publish_settings().unwrap(), &config).encode(event).ok()?;
            Some(receive(format, &message(sent.headers, sent.body)))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_messages() {
        round_trip::check_arbitrary_messages(|format, headers, body| {
            let mut map = HeaderMap::new();
            for (name, value) in headers {
                // Skip headers that the client cannot represent, because they never reach `receive`.
                let value = String::from_utf8_lossy(&value).parse::<HeaderValue>();
                if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value) {
                    map.insert(name, value);
                }
            }
            let _ = receive(format, &message(map, body));
        });
    }
}
