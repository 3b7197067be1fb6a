//! Decodes a stream entry into an event, for consumers.

use outbox_core::wire::{Format, Received, Unreadable, text_or_hex};

use crate::encode::{ATTRIBUTE_PREFIX, PAYLOAD_FIELD};

/// Decodes the fields of a stream entry that a relay published in this format.
///
/// ```no_run
/// # fn shows(fields: Vec<(String, Vec<u8>)>) -> Result<(), Box<dyn std::error::Error>> {
/// let event = outbox_redis::decode(fields, &"plain".parse()?)?;
/// println!("{} of {} {}", event.event_type, event.aggregate_type, event.aggregate_id);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid field. Redelivery will not fix it.
pub fn decode<N: AsRef<[u8]>, V: Into<Vec<u8>>>(
    fields: impl IntoIterator<Item = (N, V)>,
    format: &Format,
) -> Result<Received, Unreadable> {
    let mut payload: Option<Vec<u8>> = None;
    let mut headers: Vec<(String, Vec<u8>)> = Vec::new();
    for (name, value) in fields {
        let name = text_or_hex(name.as_ref());
        if name != PAYLOAD_FIELD {
            headers.push((name.into_owned(), value.into()));
        } else if let Some(earlier) = payload.replace(value.into()) {
            headers.push((name.into_owned(), earlier));
        }
    }

    let payload = payload.ok_or_else(|| Unreadable::new("the field `payload`", "is missing"))?;
    format.read(headers, payload.into(), ATTRIBUTE_PREFIX)
}

#[cfg(test)]
mod tests {
    use outbox_testkit::round_trip;

    use super::*;
    use crate::config::RedisConfig;
    use crate::encode::Entry;

    #[test]
    fn events_round_trip() {
        round_trip::check_round_trips(|format, event| {
            let entry = Entry::new(event, &RedisConfig::default().with_format(format.clone())).ok()?;
            Some(decode(entry.fields(), format))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_entries() {
        round_trip::check_arbitrary_messages(|format, mut fields, body| {
            fields.push((PAYLOAD_FIELD.to_owned(), body.to_vec()));
            drop(decode(fields, format));
        });
    }
}
