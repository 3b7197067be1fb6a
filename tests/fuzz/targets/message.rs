//! Fuzzes message decoding: any message is decoded or rejected, and a decoded event survives a round trip.

#![no_main]

use std::time::SystemTime;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use outbox_core::wire::{FORMATS, Format, Received};
use outbox_core::{Envelope, NewEvent, Payload, rfc3339_micros};

/// The CloudEvents header prefix used for NATS and HTTP.
const PREFIX: &str = "ce-";

type Headers = Vec<(String, Vec<u8>)>;

fuzz_target!(|data: &[u8]| {
    let (headers, body) = message(data);
    for format in FORMATS.iter().filter_map(|name| name.parse::<Format>().ok()) {
        let Ok(first) = format.read(headers.clone(), body.clone(), PREFIX) else { continue };
        if matches!(format, Format::CloudEvents(_)) && names(&first).iter().any(|name| name.contains(is_forbidden)) {
            continue;
        }
        let second = round_trip(&format, &first);
        assert_eq!(names(&second), names(&first));
        assert_eq!((second.event_id, &second.payload), (first.event_id, &first.payload));
        // A timestamp can be absent, because CloudEvents omits times outside the years 0 to 9999.
        if let (Some(one), Some(two)) = (first.created_at.map(rfc3339_micros), second.created_at.map(rfc3339_micros)) {
            assert_eq!(one, two);
        }
        // The first round trip can remove the mark of a forwarded event, so a second one must not change the headers.
        assert_eq!(round_trip(&format, &second).headers, second.headers);
    }
});

/// Splits the input into `name: value` header lines and, after an empty line, the body.
fn message(data: &[u8]) -> (Headers, Bytes) {
    let (mut headers, mut rest) = (Vec::new(), data);
    while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
        let line = &rest[..end];
        rest = &rest[end + 1..];
        if line.is_empty() {
            break;
        }
        let colon = line.iter().position(|byte| *byte == b':').unwrap_or(line.len());
        let value = line.get(colon + 1..).unwrap_or_default().trim_ascii_start();
        headers.push((String::from_utf8_lossy(&line[..colon]).into_owned(), value.to_vec()));
    }
    (headers, Bytes::copy_from_slice(rest))
}

fn names(event: &Received) -> [&str; 4] {
    [&event.event_type, &event.aggregate_type, &event.aggregate_id, &event.content_type]
}

fn round_trip(format: &Format, event: &Received) -> Received {
    let event = Envelope::new(
        1,
        event.event_id,
        NewEvent::new(
            event.aggregate_type.clone(),
            event.aggregate_id.clone(),
            event.event_type.clone(),
            Payload::Bytes { data: event.payload.clone(), content_type: Some(event.content_type.clone()) },
        ),
    )
    .with_headers(event.headers.clone())
    .with_created_at(event.created_at.unwrap_or(SystemTime::UNIX_EPOCH));
    let message = format.render(&event, PREFIX);
    let own = message.event_headers().map(|(name, value)| (name.to_owned(), value.as_bytes().to_vec()));
    let system = message.system.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
    let content_type = [("content-type".to_owned(), message.content_type.as_bytes().to_vec())];
    let read = format.read(own.chain(system).chain(content_type), message.body.clone(), PREFIX);
    read.unwrap_or_else(|error| panic!("{event:?} can't be read back: {error}"))
}

/// Whether CloudEvents forbids this character in attributes. The decoder can still produce it from percent-encoded
/// input, and the round trip skips such events.
fn is_forbidden(c: char) -> bool {
    c.is_control() || matches!(c, '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe
}
