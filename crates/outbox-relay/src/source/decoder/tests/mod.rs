mod mapping;
#[cfg(feature = "cli")]
mod recipes;

use outbox_core::wire::Received;
use outbox_core::{NewEvent, Origin, Undecodable};

use super::function::Mapping;
use super::*;

const START: &str = r#""specversion":"1.0","id":"inv-58","source":"/shop""#;

fn decoder(format: &str, mapping: Option<Mapping>) -> Decoder {
    Decoder::new(None, Some(Decoding::new(format.parse().unwrap())), mapping)
}

fn raw(headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> Undecodable {
    let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    Undecodable::new("", headers.collect(), body.into().into())
}

fn decode(decoder: &Decoder, message: Undecodable) -> Result<Received, String> {
    let handlers = |event_type: &str| match event_type {
        "paid" => vec!["invoice"],
        "created" => vec!["invoice", "order"],
        _ => Vec::new(),
    };
    match decoder.decode(Delivery::Undecodable(message.clone()), &handlers).unwrap().delivery {
        Delivery::Event(event) => Ok(event),
        Delivery::Undecodable(kept) => {
            assert_eq!((kept.headers, kept.body), (message.headers, message.body));
            Err(kept.reason)
        }
    }
}

fn structured(rest: &str) -> Result<Received, String> {
    decode(&decoder("cloudevents", None), raw(&[], format!("{{{START},{rest}}}")))
}

#[test]
fn cloudevent_has_one_id_in_every_mode_and_binding() {
    let id = "fb973bbe-f945-8248-84e5-51cefe769836";
    assert_eq!(structured(r#""type":"paid""#).unwrap().event_id.to_string(), id);
    for prefix in ["ce-", "Ce-", "ce_", "cloudEvents:", "cloudEvents_"] {
        let names = ["specversion", "id", "source", "type"].map(|name| format!("{prefix}{name}"));
        let headers: Vec<_> = names.iter().map(String::as_str).zip(["1.0", "inv-58", "/shop", "paid"]).collect();
        let event = decode(&decoder("cloudevents", None), raw(&headers, "7")).unwrap();
        assert_eq!((&*event.event_id.to_string(), &*event.aggregate_type, &*event.payload), (id, "invoice", &b"7"[..]));
        assert_eq!(event.header("ce-id"), Some("inv-58"));
    }
}

#[test]
fn cloudevent_gets_its_aggregate_from_attributes_and_handlers() {
    for (rest, expected) in [
        (r#""type":"paid","subject":"a","partitionkey":"b""#, ("invoice", "b")),
        (r#""type":"paid","subject":"a""#, ("invoice", "a")),
        (r#""type":"paid","subject":null,"partitionkey":7"#, ("invoice", "7")),
        (r#""type":"created","aggregatetype":"order""#, ("order", "/shop")),
        (r#""type":"other""#, ("*", "/shop")),
    ] {
        let event = structured(rest).unwrap();
        assert_eq!((&*event.aggregate_type, &*event.aggregate_id), expected, "{rest}");
    }
    assert!(structured(r#""type":"created""#).unwrap_err().contains("`invoice`, `order`"));
    assert_eq!(
        structured(&format!(r#""type":"paid","subject":"{}""#, "x".repeat(300))).unwrap().aggregate_id.len(),
        36
    );
}

#[test]
fn message_key_comes_between_partitionkey_and_subject() {
    let aggregate = |rest: &str| {
        let mut message = raw(&[], format!(r#"{{{START},"type":"paid","subject":"line-1"{rest}}}"#));
        message.origin = Origin::default().with_key(Some("order-1".into()));
        decode(&decoder("cloudevents", None), message).unwrap().aggregate_id
    };
    assert_eq!([aggregate(""), aggregate(r#","partitionkey":"shop-1""#)], ["order-1", "shop-1"]);
}

#[test]
fn source_becomes_the_partitionkey_if_the_message_key_names_it() {
    let partition_key = |key: Option<&'static str>| {
        let mut message = raw(&[], format!(r#"{{{START},"type":"paid"}}"#));
        message.origin = Origin::default().with_key(key.map(Into::into));
        decode(&decoder("cloudevents", None), message).unwrap().headers.remove("ce-partitionkey")
    };
    assert_eq!([None, Some("7"), Some("/shop")].map(partition_key), [None, None, Some("/shop".to_owned())]);
}

#[test]
fn structured_data_follows_its_content_type() {
    for (data, payload) in [
        (r#""data":{"a": 1.10}"#, r#"{"a": 1.10}"#),
        (r#""data":"a","datacontenttype":"application/x+json; v=1""#, r#""a""#),
        (r#""data":"<a/>","datacontenttype":"text/xml""#, "<a/>"),
        (r#""data_base64":"YQ==""#, "a"),
    ] {
        assert_eq!(structured(&format!(r#""type":"paid",{data}"#)).unwrap().payload, payload);
    }
}

#[test]
fn reason_names_the_likely_format() {
    for (format, message, hint) in [
        ("plain", raw(&[("ce_specversion", "1.0")], ""), "the format `cloudevents`"),
        ("plain", raw(&[], format!("{{{START}}}")), "the format `cloudevents`"),
        ("cloudevents", raw(&[("event-id", "1")], ""), "the format `plain`"),
        ("plain", raw(&[], "{}"), "`mapping`"),
    ] {
        assert!(decode(&decoder(format, None), message).unwrap_err().contains(hint), "{hint}");
    }
}

#[test]
fn mapping_identifies_equal_bodies_by_position_and_keeps_what_it_cannot_map() {
    let mapping = |message: &Undecodable| match str::from_utf8(&message.body)? {
        "skip" => Ok(None),
        "panic" => panic!("a defect"),
        id => Ok(Some(NewEvent::new(
            "order",
            id,
            message.origin.topic.clone().ok_or("no topic")?,
            Payload::raw_json("1"),
        ))),
    };
    let decoder = decoder("debezium", Some(std::sync::Arc::new(mapping)));
    let at = |position: &str, body: &str| {
        let mut message = raw(&[], body);
        message.origin = Origin::new("placed", position);
        decode(&decoder, message).map(|event| event.event_id)
    };
    assert_eq!(at("1", "a").unwrap(), at("1", "a").unwrap());
    assert_ne!(at("1", "a").unwrap(), at("2", "a").unwrap());
    assert!(at("1", "panic").unwrap_err().contains("panicked") && at("1", "").unwrap_err().contains("aggregate_id"));
    assert!(decode(&decoder, raw(&[], "a")).unwrap_err().contains("no topic"));
    assert_eq!(decoder.decode(Delivery::Undecodable(raw(&[], "skip")), &|_| Vec::new()), None);
}

#[test]
fn mutated_cloudevents_are_decoded_or_kept_whole() {
    let (mut rng, decoder) = (fastrand::Rng::with_seed(52), decoder("cloudevents", None));
    let seed = format!(
        r#"{{{START},"type":"paid","time":"2024-02-29T23:59:59+01:00","subject":"ü\u0041","data_base64":"YQ=="}}"#
    );
    let decoded = (0..3_000).filter(|_| {
        let mut body = seed.clone().into_bytes();
        for _ in 0..rng.u8(1..4) {
            body[rng.usize(..seed.len())] =
                if rng.bool() { rng.u8(..) } else { seed.as_bytes()[rng.usize(..seed.len())] };
        }
        decode(&decoder, raw(&[], body)).is_ok()
    });
    assert!((1..3_000).contains(&decoded.count()));
}
