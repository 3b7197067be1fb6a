//! Stores an undecodable message's metadata in ASCII headers, which every database encoding accepts.
//!
//! Such a message becomes a dead letter. An operator must be able to read its headers, and after requeueing it, the
//! consumer must get it back exactly as it was received. The metadata is therefore stored in both forms.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use bytes::Bytes;
use outbox_core::wire::{percent_decode, percent_encode, text_or_hex};
use outbox_core::{Headers, Undecodable};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use uuid::Uuid;

/// The header that holds [`Original`] as percent-encoded JSON. Messages that release 0.1.2 stored lack it.
const ORIGINAL_HEADER: &str = "outbox-original";

/// The headers and origin of a message, as it was received.
#[derive(Serialize, Deserialize)]
struct Original {
    headers: Headers,
    topic: Option<String>,
    key: Option<Vec<u8>>,
    position: Option<String>,
    subscription: Option<String>,
    #[serde(default)]
    binary_headers: BTreeMap<String, Vec<u8>>,
    #[serde(default)]
    extra_headers: Vec<(String, String)>,
}

impl Original {
    fn of(message: &Undecodable) -> Self {
        let origin = message.origin.clone();
        Self {
            headers: message.headers.clone(),
            topic: origin.topic,
            key: origin.key.map(Vec::from),
            position: origin.position,
            subscription: origin.subscription,
            binary_headers: message.binary_headers.iter().map(|(name, value)| (name.clone(), value.to_vec())).collect(),
            extra_headers: message.extra_headers.clone(),
        }
    }
}

/// Derives an event ID from the message's content and position, so that a redelivery is recognized as a duplicate and
/// adds no second dead letter. The IDs are stored, so the algorithm must not change.
pub(super) fn id(message: &Undecodable) -> Uuid {
    Uuid::from_u64_pair(salted_hash(message, 0), salted_hash(message, 1))
}

fn salted_hash(message: &Undecodable, salt: u8) -> u64 {
    let Undecodable { headers, body, origin, .. } = message;
    let mut hasher = SipHasher13::new();
    hasher.write(&[salt]);

    hasher.write(&(headers.len() as u64).to_le_bytes());
    for (name, value) in headers {
        hash_text(&mut hasher, name);
        hash_text(&mut hasher, value);
    }

    hasher.write(&(body.len() as u64).to_le_bytes());
    hasher.write(body);

    if let Some(topic) = &origin.topic {
        hash_text(&mut hasher, topic);
    }
    if let Some(position) = &origin.position {
        hash_text(&mut hasher, position);
    }
    hasher.finish()
}

/// Hashes a text and a terminator, which cannot occur in UTF-8.
fn hash_text(hasher: &mut SipHasher13, text: &str) {
    hasher.write(text.as_bytes());
    hasher.write(&[0xff]);
}

/// Returns the message's headers and origin in readable form, and a header from which [`restore`] recovers them
/// exactly.
pub(super) fn headers(message: &Undecodable) -> Headers {
    let original = Original::of(message);

    let mut headers = message.all_headers();
    if let Some(topic) = &original.topic {
        headers.insert("outbox-topic".to_owned(), to_ascii(topic.as_bytes()));
    }
    if let Some(key) = &original.key {
        headers.insert("outbox-key".to_owned(), to_ascii(key));
    }
    if let Some(position) = &original.position {
        headers.insert("outbox-position".to_owned(), to_ascii(position.as_bytes()));
    }

    let json = serde_json::json!(original).to_string();
    headers.insert(ORIGINAL_HEADER.to_owned(), to_ascii(json.as_bytes()));
    headers
}

/// Percent-encodes everything but printable ASCII. Bytes that are not text are written in hexadecimal.
fn to_ascii(bytes: &[u8]) -> String {
    percent_encode(&text_or_hex(bytes), |c| matches!(c, ' '..='~')).into_owned()
}

/// Rebuilds a message from its stored headers and body. Its `reason`, the first argument of `new`, is left empty.
pub(super) fn restore(headers: Headers, body: Bytes) -> Undecodable {
    let Some(original) = read_original(&headers) else { return Undecodable::new("", headers, body) };

    let mut message = Undecodable::new("", original.headers, body);
    message.binary_headers = original.binary_headers.into_iter().map(|(name, value)| (name, value.into())).collect();
    message.extra_headers = original.extra_headers;
    message.origin.topic = original.topic;
    message.origin.key = original.key.map(Bytes::from);
    message.origin.position = original.position;
    message.origin.subscription = original.subscription;
    message
}

fn read_original(headers: &Headers) -> Option<Original> {
    let encoded = headers.get(ORIGINAL_HEADER)?;
    serde_json::from_slice(&percent_decode(encoded.as_bytes())).ok()
}

#[cfg(test)]
mod tests {
    use outbox_core::Origin;

    use super::*;

    fn message() -> Undecodable {
        Undecodable::new("", [("a\0".to_owned(), "ü 5%41".to_owned())].into(), "body".into())
    }

    #[test]
    fn id_is_the_released_one_whatever_the_subscription_and_extra_headers() {
        let mut message = message();
        message.extra_headers.push(("x-death".to_owned(), "[]".to_owned()));
        message.origin.subscription = Some("a queue at a server".to_owned());
        assert_eq!(id(&message).simple().to_string(), "337e1a2ddc204b13ddeed153cba44e15");
    }

    #[test]
    fn message_stored_by_0_1_4_is_restored() {
        let original = r#"{"headers":{"a":"b"},"key":[55],"position":"0:3","topic":"orders"}"#;
        let restored = restore([(ORIGINAL_HEADER.to_owned(), original.to_owned())].into(), Bytes::new());
        assert_eq!(restored.origin, Origin::new("orders", "0:3").with_key(Some("7".into())));
    }

    #[test]
    fn headers_and_origin_survive_storage() {
        let mut placed = message();
        placed.origin = Origin::new("zażółć", "3").with_key(Some(vec![0, 255].into()));
        placed.origin.subscription = Some("a queue at a server".to_owned());
        placed.binary_headers.insert("count".to_owned(), vec![255].into());
        placed.extra_headers.push(("count".to_owned(), "7".to_owned()));
        assert_eq!(headers(&placed)["count-1"], "7");
        assert_eq!([&headers(&placed)["outbox-key"], &headers(&placed)["count"]], ["0x00ff", "0xff"]);
        assert_ne!(id(&placed), id(&message()));
        let stored = headers(&placed).into_iter().filter(|(_, value)| value.is_ascii()).collect();
        assert_eq!(restore(stored, placed.body.clone()), placed);
    }
}
