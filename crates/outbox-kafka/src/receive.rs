//! Decodes a Kafka record into an event, for consumers.

use krafka::ConsumerRecord;
use outbox_core::wire::{Format, Received, Unreadable};

use crate::encode::ATTRIBUTE_PREFIX;

/// Decodes a record that a relay published in this format.
///
/// With another client, [`Format::read`] does the same from the record's headers and value; the attribute prefix is
/// `ce_`.
///
/// ```no_run
/// # async fn shows(record: krafka::ConsumerRecord) -> Result<(), Box<dyn std::error::Error>> {
/// let event = outbox_kafka::receive(&"plain".parse()?, &record)?;
/// println!("{} of {} {}", event.event_type, event.aggregate_type, event.aggregate_id);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid header or other part.
pub fn receive(format: &Format, record: &ConsumerRecord) -> Result<Received, Unreadable> {
    format.read(headers(record), record.value.clone().unwrap_or_default(), ATTRIBUTE_PREFIX)
}

/// Returns a record's headers in order. A null value counts as empty.
pub(crate) fn headers(record: &ConsumerRecord) -> impl Iterator<Item = (&str, &[u8])> {
    record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use outbox_testkit::round_trip;

    use super::*;
    use crate::config::KafkaConfig;
    use crate::encode::encode;
    use crate::topic;

    fn record(headers: krafka::Headers, value: Option<Bytes>) -> ConsumerRecord {
        let mut record = ConsumerRecord::new("t", 0, 0, None, value);
        record.headers = headers;
        record
    }

    #[test]
    fn events_round_trip() {
        let topic = topic::parse("t").unwrap();
        round_trip::check_round_trips(|format, event| {
            let sent = encode(event, &topic, &KafkaConfig::default().with_format(format.clone())).ok()?.unpack();
            Some(receive(format, &record(sent.headers, sent.value)))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_records() {
        round_trip::check_arbitrary_messages(|format, headers, body| {
            let value = |value: Vec<u8>| (!value.is_empty()).then(|| Bytes::from(value));
            let headers = headers.into_iter().map(|(name, bytes)| (name, value(bytes))).collect();
            let _ = receive(format, &record(headers, value(body.to_vec())));
        });
    }
}
