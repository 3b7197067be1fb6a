//! Fuzzes a source's mapping: a message always becomes the same storable event, or is kept whole.
//!
//! The input's lines are the mapping in JSON, the key, the value of the headers `id` and `data`, and the body.

#![no_main]

use libfuzzer_sys::fuzz_target;
use outbox_core::wire::FORMATS;
use outbox_core::{Delivery, Headers, InvalidEvent, Origin, Payload, Undecodable};
use outbox_relay::source::fuzzing::decode;

fuzz_target!(|data: &[u8]| {
    let lines: Vec<&[u8]> = data.splitn(4, |byte| *byte == b'\n').collect();
    let [mapping, key, header, body] = lines[..] else { return };
    let mut message = Undecodable::new("", Headers::new(), body.to_vec().into());
    message.origin = Origin::new("outbox.event.order", "0:1").with_key(Some(key.to_vec().into()));
    for name in ["id", "data"] {
        if let Ok(text) = str::from_utf8(header) {
            message.headers.insert(name.to_owned(), text.to_owned());
        } else {
            message.binary_headers.insert(name.to_owned(), header.to_vec().into());
        }
    }
    for format in FORMATS {
        let read = || decode(format.parse().expect("the format is listed"), mapping, message.clone());
        let delivery = read();
        assert_eq!(delivery, read());
        match delivery {
            Some(Delivery::Event(event)) => {
                let payload = Payload::bytes(event.payload, event.content_type);
                InvalidEvent::check(&event.aggregate_type, &event.aggregate_id, &event.event_type, &payload, &event.headers)
                    .expect("the event can be stored");
            }
            Some(Delivery::Undecodable(mut kept)) => {
                assert!(!kept.reason.is_empty());
                kept.reason.clear();
                assert_eq!(kept, message);
            }
            None => {}
        }
    }
});
