//! Repairs the parts of an incoming delivery that lapin, the AMQP client, cannot parse. Performs no I/O.
//!
//! lapin ends the connection at a routing key, property or header name that is not UTF-8. RabbitMQ passes those on from
//! other clients, and would then redeliver the message for ever. The connection's stream therefore passes all incoming
//! bytes through [`take_frame`] before lapin reads them.
//!
//! An AMQP frame is `type (1 byte) | channel (2) | payload size (4) | payload | end marker (1)`. A delivery arrives as
//! a `basic.deliver` method frame with the exchange and routing key, a content header frame with the properties and
//! headers, and body frames. Only the first two can need repair.

use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use lapin::protocol::basic::parse_properties;

use super::properties::{percent_encoded, repair};

/// The header that holds a message's properties, as they arrived, if they cannot be repaired.
const INVALID_PROPERTIES: &str = "outbox-invalid-properties";

// The frame types, and the byte that ends every frame.
const METHOD: u8 = 1;
const CONTENT_HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
const FRAME_END: u8 = 0xCE;

/// A frame starts with its type, its channel and the size of its payload.
const PREFIX_BYTES: usize = 7;
/// The position of the payload's size in a frame.
const SIZE_FIELD: Range<usize> = 3..PREFIX_BYTES;
/// A content header's payload starts with the class, a weight and the size of the body.
const PROPERTIES_START: usize = PREFIX_BYTES + 12;
/// The class and method numbers of `basic.deliver`.
const DELIVER: [u8; 4] = [0, 60, 0, 60];
/// The size of the delivery tag and the redelivered flag in `basic.deliver`.
const TAG_AND_FLAG_BYTES: usize = 9;
/// The type of a long string in a header table.
const LONG_STRING: u8 = b'S';
/// The property flags of a message whose only property is its header table.
const ONLY_HEADERS: u16 = 0x2000;
/// The maximum size of repaired properties. Their frame then fits into 4,096 bytes, the smallest `frame_max`.
const MAX_PROPERTIES_BYTES: usize = 4_096 - PROPERTIES_START - 1;
/// How many of the original bytes go into [`INVALID_PROPERTIES`]. Percent-encoding can triple their size, and the
/// result must stay below [`MAX_PROPERTIES_BYTES`].
const MAX_KEPT_BYTES: usize = 1_024;
/// Larger frames are passed on unchecked, so that a corrupt size cannot make this wait or allocate.
const MAX_FRAME_BYTES: usize = 16 * 1024 * 1024;

/// Removes the first frame from `input` and returns it, repaired if necessary. Returns `None` if it is incomplete. If
/// `input` does not start with a plausible frame, returns all of it unchanged, for lapin to report.
pub(super) fn take_frame(input: &mut BytesMut) -> Option<Bytes> {
    let kind = *input.first()?;
    if ![METHOD, CONTENT_HEADER, BODY, HEARTBEAT].contains(&kind) {
        return Some(input.split().freeze());
    }

    let payload_bytes = u32::from_be_bytes(input.get(SIZE_FIELD)?.try_into().ok()?) as usize;
    if payload_bytes > MAX_FRAME_BYTES {
        return Some(input.split().freeze());
    }

    // `FRAME_END` follows the payload.
    let length = PREFIX_BYTES + payload_bytes + 1;
    if input.len() < length {
        return None;
    }

    let mut frame = input.split_to(length);
    match kind {
        METHOD => {
            // `None` means that the frame has nothing to repair.
            repair_names(&mut frame[PREFIX_BYTES..length - 1]);
        }
        CONTENT_HEADER if length > PROPERTIES_START => frame = repair_content_header(frame),
        _ => {}
    }
    Some(frame.freeze())
}

/// Replaces the non-ASCII bytes of a delivery's exchange or routing key with `?`, if it is not UTF-8. Returns `None` if
/// the method is not `basic.deliver` or is truncated.
fn repair_names(method: &mut [u8]) -> Option<()> {
    // `basic.deliver` holds the consumer tag, delivery tag, redelivered flag, exchange and routing key, in that order.
    // The consumer tag and the two names are short strings: a length byte and the text.
    let consumer_tag_bytes = usize::from(*method.strip_prefix(&DELIVER)?.first()?);
    let exchange_start = DELIVER.len() + 1 + consumer_tag_bytes + TAG_AND_FLAG_BYTES;

    let routing_key_start = repair_name(method, exchange_start)?;
    repair_name(method, routing_key_start)?;
    Some(())
}

/// Repairs the short string at `start`, and returns the position after it.
fn repair_name(method: &mut [u8], start: usize) -> Option<usize> {
    let length = usize::from(*method.get(start)?);
    let end = start + 1 + length;
    let name = method.get_mut(start + 1..end)?;

    if str::from_utf8(name).is_err() {
        for byte in name.iter_mut().filter(|byte| !byte.is_ascii()) {
            *byte = b'?';
        }
    }
    Some(end)
}

/// Returns a content header frame whose properties lapin can parse.
fn repair_content_header(frame: BytesMut) -> BytesMut {
    let properties = &frame[PROPERTIES_START..frame.len() - 1];
    if parse_properties(properties).is_ok() {
        return frame;
    }

    let replacement = match repair(properties) {
        Some(repaired) if is_usable(&repaired) => repaired,
        _ => fallback_properties(properties),
    };
    with_properties(&frame[..PROPERTIES_START], &replacement)
}

fn is_usable(properties: &[u8]) -> bool {
    properties.len() <= MAX_PROPERTIES_BYTES && parse_properties(properties).is_ok()
}

/// Builds the replacement for properties that cannot be repaired. It has a single header, [`INVALID_PROPERTIES`], whose
/// value is the start of the original bytes, percent-encoded.
fn fallback_properties(original: &[u8]) -> Vec<u8> {
    let value = percent_encoded(&original[..original.len().min(MAX_KEPT_BYTES)]);

    // A table entry is the name's length, the name, the value's type, the value's length and the value.
    let mut entry = vec![u8::try_from(INVALID_PROPERTIES.len()).unwrap_or(u8::MAX)];
    entry.put_slice(INVALID_PROPERTIES.as_bytes());
    entry.put_u8(LONG_STRING);
    entry.put_u32(size_field(value.len()));
    entry.put_slice(value.as_bytes());

    // The properties are the flags, the table's size and its entries.
    let mut properties = ONLY_HEADERS.to_be_bytes().to_vec();
    properties.put_u32(size_field(entry.len()));
    properties.put_slice(&entry);
    properties
}

/// Builds a content header frame from `start`, the original's bytes before its properties, and new `properties`.
fn with_properties(start: &[u8], properties: &[u8]) -> BytesMut {
    let mut frame = BytesMut::from(start);
    frame.put_slice(properties);

    let payload = size_field(frame.len() - PREFIX_BYTES);
    frame[SIZE_FIELD].copy_from_slice(&payload.to_be_bytes());

    frame.put_u8(FRAME_END);
    frame
}

fn size_field(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> BytesMut {
        let size = u32::try_from(payload.len()).unwrap().to_be_bytes();
        BytesMut::from(&[&[kind, 0, 1][..], &size, payload, &[FRAME_END]].concat()[..])
    }

    fn content_header(properties: &[u8]) -> BytesMut {
        frame(CONTENT_HEADER, &[&[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5][..], properties].concat())
    }

    #[test]
    fn valid_frames_pass_unchanged_once_they_are_complete() {
        for whole in [content_header(b"\x80\x00\x03a/b"), frame(BODY, b"\xff"), frame(HEARTBEAT, b"")] {
            for end in 0..whole.len() {
                assert_eq!(take_frame(&mut BytesMut::from(&whole[..end])), None);
            }
            assert_eq!(take_frame(&mut whole.clone()).unwrap(), whole);
        }
        assert_eq!(take_frame(&mut BytesMut::from(&b"AMQP"[..])).unwrap(), "AMQP");
    }

    #[test]
    fn routing_key_is_changed_only_if_it_is_not_utf8() {
        let deliver = |key: &[u8]| frame(METHOD, &[&DELIVER[..], b"\x01t\xff\0\0\0\0\0\0\0\0\x01x\x03", key].concat());
        assert_eq!(take_frame(&mut deliver(b"a\xe9b")).unwrap(), deliver(b"a?b"));
        assert_eq!(take_frame(&mut deliver("aé".as_bytes())).unwrap(), deliver("aé".as_bytes()));
    }

    #[test]
    fn binary_header_name_and_correlation_id_leave_the_other_properties_intact() {
        // Headers, delivery mode, correlation ID, message ID and timestamp.
        let sent = b"\x34\xc0\0\0\0\x08\x01\xe9t\x01\x01at\0\x02\x02\xff%\x01m\0\0\0\0\0\0\0\xff";
        let repaired = b"\x34\xc0\0\0\0\x0a\x03%E9t\x01\x01at\0\x02\x06%FF%25\x01m\0\0\0\0\0\0\0\xff";
        assert_eq!(take_frame(&mut content_header(sent)).unwrap(), content_header(repaired));
    }

    #[test]
    fn any_properties_become_one_frame_that_lapin_can_parse() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..outbox_fixtures::tier::workload(2_000, 7_000, 20_000) {
            let noise: Vec<u8> = (0..rng.usize(..24)).map(|_| rng.u8(..) >> rng.u8(..8)).collect();
            let mut repaired = BytesMut::from(&take_frame(&mut content_header(&noise)).unwrap()[..]);
            assert!(parse_properties(&repaired[PROPERTIES_START..repaired.len() - 1]).is_ok(), "{noise:?}");
            assert!(take_frame(&mut repaired).is_some() && repaired.is_empty(), "{noise:?}");
            let mut method = frame(METHOD, &[&DELIVER[..], &noise].concat());
            assert_eq!(take_frame(&mut method).unwrap().len(), noise.len() + 12);
        }
    }
}
