//! Parses the entries in a response to `XREADGROUP`, and converts them to deliveries.

use bytes::Bytes;
use outbox_core::wire::{Format, Unreadable, text_or_hex};
use outbox_core::{Delivery, Headers, Undecodable};
use redis::{FromRedisValue, Value};

use super::id::EntryId;
use crate::decode::decode;
use crate::encode::PAYLOAD_FIELD;

/// The most entries in one response, which the server cannot limit by size. This is 25 MiB of 256 KiB entries.
pub(super) const PAGE: usize = 100;

/// A stream entry that has been delivered to the group.
pub(super) struct Entry {
    pub(super) id: EntryId,
    /// Alternating names and values, or `None` if the entry was deleted while it was pending.
    fields: Option<Vec<Vec<u8>>>,
}

impl Entry {
    /// Parses nil or `[[stream, [[id, fields], ...]]]`. Returns `None` for any other response.
    pub(super) fn parse_all(response: Value) -> Option<Vec<Self>> {
        if matches!(response, Value::Nil) {
            return Some(Vec::new());
        }

        let [stream] = items::<1>(response)?;
        let [_, entries] = items::<2>(stream)?;
        Self::parse_list(entries)
    }

    /// Parses `[[id, fields], ...]`, the response to `XRANGE`.
    pub(super) fn parse_list(response: Value) -> Option<Vec<Self>> {
        let Value::Array(entries) = response else { return None };
        entries.into_iter().map(Self::parse).collect()
    }

    fn parse(entry: Value) -> Option<Self> {
        let [id, fields] = items::<2>(entry)?;
        let id = EntryId::parse(&String::from_redis_value(id).ok()?)?;
        Some(Self { id, fields: FromRedisValue::from_redis_value(fields).ok()? })
    }

    /// Returns the size of the ID and fields in bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<EntryId>() + self.fields.iter().flatten().map(Vec::len).sum::<usize>()
    }

    /// Decodes the entry. A deleted entry is undecodable, so that the loss is recorded.
    pub(super) fn delivery(&self, format: &Format, keeps_original: bool) -> Delivery {
        let Some(fields) = &self.fields else {
            let error = Unreadable::new(format!("the entry {}", self.id), "was trimmed or deleted while pending");
            let headers = Headers::from([("entry-id".to_owned(), self.id.to_string())]);
            return Delivery::Undecodable(Undecodable::new(error.to_string(), headers, Bytes::new()));
        };

        Delivery::keeping(keeps_original, decode(pairs(fields), format), || original(fields))
    }
}

/// Sorts an entry's fields, as they arrived, into the parts of a message.
fn original(fields: &[Vec<u8>]) -> Undecodable {
    let mut body: Option<&[u8]> = None;
    let mut headers = Vec::new();
    let mut extra_headers = Vec::new();
    for (name, value) in pairs(fields) {
        if name == PAYLOAD_FIELD.as_bytes() {
            if let Some(earlier) = body.replace(value) {
                extra_headers.push(as_text(name, earlier));
            }
            continue;
        }

        // Stored IDs are derived from the name with replacement characters, so the exact name comes in addition.
        headers.push((String::from_utf8_lossy(name), value));
        if str::from_utf8(name).is_err() {
            extra_headers.push(as_text(name, value));
        }
    }

    let mut message = Undecodable::from_raw(headers, Bytes::copy_from_slice(body.unwrap_or_default()));
    message.extra_headers.extend(extra_headers);
    message
}

fn as_text(name: &[u8], value: &[u8]) -> (String, String) {
    (text_or_hex(name).into_owned(), text_or_hex(value).into_owned())
}

/// Pairs alternating names and values.
fn pairs(fields: &[Vec<u8>]) -> impl Iterator<Item = (&[u8], &[u8])> {
    fields.as_chunks().0.iter().map(|[name, value]| (name.as_slice(), value.as_slice()))
}

/// Returns the items of an array of length `N`.
fn items<const N: usize>(value: Value) -> Option<[Value; N]> {
    let Value::Array(items) = value else { return None };
    items.try_into().ok()
}
