//! A record in the form in which it waits for its outcome.
//!
//! The client consumes its [`Record`], which has an allocation for every header, and a rejected batch must be sent
//! again. Keeping a packed form is cheaper than keeping a second `Record`.

use std::ops::Range;

use bytes::Bytes;
use krafka::Record;

/// The size of the fixed fields of a version 2 record batch: <https://kafka.apache.org/documentation/#recordbatch>.
const BATCH_OVERHEAD_BYTES: usize = 61;
/// One byte each for the attributes, timestamp delta and offset delta of the only record in a batch.
const RECORD_OVERHEAD_BYTES: usize = 3;

// Positions in `PackedRecord::parts`.
const TOPIC: usize = 0;
const KEY: usize = 1;
const FIRST_HEADER: usize = 2;

/// A record whose topic, key and headers share one buffer.
#[derive(Debug)]
pub(crate) struct PackedRecord {
    text: String,
    /// The topic, the key, and then the name and the value of each header, as ranges of `text`.
    parts: Vec<Range<usize>>,
    /// `None` for a tombstone.
    value: Option<Bytes>,
}

impl PackedRecord {
    /// The iterator is cloned to size the buffers.
    pub(crate) fn new<'a>(
        topic: &str,
        key: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)> + Clone,
        value: Option<Bytes>,
    ) -> Self {
        let header_bytes: usize = headers.clone().map(|(name, value)| name.len() + value.len()).sum();
        let mut record = Self {
            text: String::with_capacity(topic.len() + key.len() + header_bytes),
            parts: Vec::with_capacity(FIRST_HEADER + 2 * headers.size_hint().0),
            value,
        };

        record.push(topic);
        record.push(key);
        for (name, value) in headers {
            record.push(name);
            record.push(value);
        }
        record
    }

    fn push(&mut self, part: &str) {
        let start = self.text.len();
        self.text.push_str(part);
        self.parts.push(start..self.text.len());
    }

    pub(crate) fn topic(&self) -> &str {
        &self.text[self.parts[TOPIC].clone()]
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.text[self.parts[KEY].clone()].as_bytes()
    }

    /// The ranges of each header's name and value.
    fn headers(&self) -> &[[Range<usize>; 2]] {
        self.parts[FIRST_HEADER..].as_chunks().0
    }

    pub(crate) fn header_count(&self) -> usize {
        self.headers().len()
    }

    /// Returns the record in the client's type. Its timestamp is unset, so the client uses the time of sending. Brokers
    /// reject records and delete segments by timestamp, so an event that was delayed by an outage must not look old.
    pub(crate) fn unpack(&self) -> Record {
        let shared = Bytes::copy_from_slice(self.text.as_bytes());
        let header =
            |[name, value]: &[Range<usize>; 2]| (self.text[name.clone()].to_owned(), Some(shared.slice(value.clone())));

        let mut record = Record::new(self.topic(), Bytes::new()).key(shared.slice(self.parts[KEY].clone()));
        record.value.clone_from(&self.value);
        record.headers = self.headers().iter().map(header).collect();
        record
    }

    /// Returns the uncompressed size of a batch that holds only this record. Brokers compare the batch size with
    /// `message.max.bytes`.
    pub(crate) fn batch_bytes(&self) -> usize {
        let key_and_headers: usize = self.parts[KEY..].iter().map(|part| field_bytes(part.len())).sum();
        // A null value is only the length -1, which takes one byte.
        let value_bytes = self.value.as_ref().map_or(1, |value| field_bytes(value.len()));
        let record_bytes = RECORD_OVERHEAD_BYTES + varint_bytes(self.header_count()) + key_and_headers + value_bytes;

        BATCH_OVERHEAD_BYTES + varint_bytes(record_bytes) + record_bytes
    }
}

/// Returns the size of a field with its length prefix.
fn field_bytes(length: usize) -> usize {
    varint_bytes(length) + length
}

/// Returns the size of a length encoded as a zigzag varint, which holds seven bits per byte.
fn varint_bytes(length: usize) -> usize {
    let bits = usize::BITS - (length << 1).leading_zeros();
    usize::try_from(bits.div_ceil(7).max(1)).unwrap_or(1)
}
