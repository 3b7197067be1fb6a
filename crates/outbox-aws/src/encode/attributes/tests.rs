use std::borrow::Cow;

use outbox_core::wire::Format;
use outbox_core::{Envelope, NewEvent, Payload};

use super::*;
use crate::decode::decode;
use crate::encode::CLOUDEVENTS_PREFIX;

fn message<'a>(system: usize, own: &[(&'a str, &'a str)]) -> Message<'a> {
    let mut message = Message::new("x", "t");
    message.system = (0..system).map(|n| (Cow::Owned(format!("s{n}")), Cow::Borrowed("v"))).collect();
    message.own = own.to_vec();
    message
}

/// Returns the attributes other than system headers and content metadata.
fn own_of(attributes: &[Attribute]) -> Vec<(&str, &str)> {
    let own = attributes.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    own.filter(|(name, _)| !(name.starts_with('s') || name.starts_with("content-"))).collect()
}

#[test]
fn attribute_names_follow_aws_rules() {
    let check = |name: &str, legal: bool| assert_eq!(is_legal_name(name), legal, "{name}");
    for name in ["a", "A-b_c.d9", "tenant", "aws", "awsome.x", "amazonia", "x.aws.y", &"n".repeat(256)] {
        check(name, true);
    }
    let long = "n".repeat(257);
    for name in
        ["", ".a", "a.", "a..b", "AWS.x", "aws.x", "Aws.x", "Amazon.x", "AMAZON.x", "a b", "ü", "a:b", "a/b", &long]
    {
        check(name, false);
    }
}

#[test]
fn custom_headers_are_packed_into_one_json_attribute_unless_each_can_be_its_own_attribute() {
    let check = |system: usize, base64: bool, own: &[(&str, &str)], expected: &[(&str, &str)]| {
        let attributes = attributes(&message(system, own), &[], Rules { base64, must_be_filterable: false }).unwrap();
        assert!(attributes.len() <= MAX_ATTRIBUTES);
        assert_eq!(own_of(&attributes), expected, "{own:?}");
    };
    check(5, false, &[], &[]);
    check(5, false, &[("a", "1"), ("b", "2")], &[("a", "1"), ("b", "2")]);
    // Five system headers, the content type and four custom headers reach the limit of ten; a fifth does not fit.
    let own = [("a", "1"), ("b", "2"), ("c", "3"), ("d", "4"), ("e", "5")];
    check(5, false, &own[..4], &own[..4]);
    check(5, false, &own, &[("headers", r#"{"a":"1","b":"2","c":"3","d":"4","e":"5"}"#)]);
    check(5, true, &own[..4], &[("headers", r#"{"a":"1","b":"2","c":"3","d":"4"}"#)]);
    check(5, true, &own[..3], &own[..3]);
    // If one custom header is invalid as an attribute, all custom headers move into the `headers` JSON object, so that
    // consumers find them in one place.
    let together = |bad: (&str, &str), json: &str| {
        check(2, false, &[("a", "1"), (bad.0, bad.1)], &[("headers", json)]);
    };
    together(("empty", ""), r#"{"a":"1","empty":""}"#);
    together(("two words", "2"), r#"{"a":"1","two words":"2"}"#);
    together(("AWS.x", "2"), r#"{"AWS.x":"2","a":"1"}"#);
    together(("headers", "{}"), r#"{"a":"1","headers":"{}"}"#);
    together(("Headers", "{}"), r#"{"Headers":"{}","a":"1"}"#);
    together(("ü", "\u{ffff}\u{7}\"%"), r#"{"a":"1","ü":"\uffff\u0007\"%"}"#);
    // A custom `content-encoding` header must not be mistaken for the publisher's base64 marker.
    check(2, false, &[("content-encoding", "gzip")], &[]);
    check(2, false, &[("content-encoding", "base64")], &[("headers", r#"{"content-encoding":"base64"}"#)]);
    check(2, true, &[("Content-Encoding", "gzip")], &[("headers", r#"{"Content-Encoding":"gzip"}"#)]);
}

#[test]
fn trace_headers_stay_separate_message_attributes_while_the_attribute_limit_allows() {
    let own = [("a", ""), ("traceparent", "00-1"), ("tracestate", "x=1")];
    let check = |system: usize, expected: &[(&str, &str)]| {
        assert_eq!(
            own_of(
                &attributes(&message(system, &own), &[], Rules { base64: false, must_be_filterable: false }).unwrap()
            ),
            expected
        );
    };
    check(6, &[("traceparent", "00-1"), ("tracestate", "x=1"), ("headers", r#"{"a":""}"#)]);
    check(7, &[("traceparent", "00-1"), ("headers", r#"{"a":"","tracestate":"x=1"}"#)]);
    check(8, &[("headers", r#"{"a":"","traceparent":"00-1","tracestate":"x=1"}"#)]);
}

#[test]
fn system_headers_come_first_and_empty_ones_are_omitted() {
    let mut message = message(2, &[("own", "50%\u{7}\u{ffff}")]);
    message.system[0].1 = "".into();
    message.system[1].1 = "a\u{0}b".into();
    let pairs = |base64| {
        let found = attributes(&message, &[], Rules { base64, must_be_filterable: false }).unwrap();
        found.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>()
    };
    assert_eq!(pairs(false), ["s1=a%00b", "content-type=t", "own=50%25%07%EF%BF%BF"]);
    assert_eq!(pairs(true), ["s1=a%00b", "content-type=t", "content-encoding=base64", "own=50%25%07%EF%BF%BF"]);
    message.content_type = "".into();
    let found = attributes(&message, &[], Rules { base64: false, must_be_filterable: false }).unwrap();
    assert_eq!(found.len(), 2);
    assert_eq!(size_in_bytes(&found), "s1a%00bown50%25%07%EF%BF%BF".len() + 2 * "String".len());
}

/// This can happen in practice, because the CloudEvents format already uses eight of the ten attributes.
#[test]
fn system_headers_beyond_the_attribute_limit_are_packed_into_one_json_attribute() {
    let check = |system: usize, base64: bool, own: &[(&str, &str)], last: (&str, &str), rest: Option<&str>| {
        let attributes = attributes(&message(system, own), &[], Rules { base64, must_be_filterable: false }).unwrap();
        assert!(attributes.len() <= MAX_ATTRIBUTES);
        let found = |name: &str| attributes.iter().find(|attribute| attribute.0 == name).map(|(_, value)| &**value);
        assert_eq!(found("headers"), rest);
        let of_format = attributes.iter().rfind(|(name, _)| name.starts_with('s')).unwrap();
        assert_eq!((&*of_format.0, &*of_format.1), last);
        assert_eq!((found("content-type"), found("content-encoding").is_some()), (Some("t"), base64));
    };
    check(8, true, &[], ("s7", "v"), None);
    check(8, true, &[("a", "%")], ("s6", "v"), Some(r#"{"a":"%","s7":"v"}"#));
    check(9, false, &[], ("s8", "v"), None);
    check(9, false, &[("a", "1")], ("s7", "v"), Some(r#"{"a":"1","s8":"v"}"#));
    check(9, true, &[], ("s6", "v"), Some(r#"{"s7":"v","s8":"v"}"#));
    check(
        15,
        false,
        &[],
        ("s7", "v"),
        Some(r#"{"s10":"v","s11":"v","s12":"v","s13":"v","s14":"v","s8":"v","s9":"v"}"#),
    );
}

#[test]
fn filtered_messages_keep_as_many_custom_headers_as_fit() {
    let check = |own: &[(&str, &str)], expected: &[(&str, &str)]| {
        let attributes = attributes(&message(5, own), &[], Rules { base64: false, must_be_filterable: true }).unwrap();
        assert!(attributes.len() <= MAX_ATTRIBUTES);
        assert_eq!(own_of(&attributes), expected);
    };
    check(&[("a", "1"), ("b", "")], &[("a", "1"), ("headers", "%7B%22b%22:%22%22}")]);
    check(
        &[("a", "1"), ("b", "2"), ("baggage", "k=v"), ("traceparent", "3"), ("y", "4")],
        &[("a", "1"), ("b", "2"), ("y", "4"), ("headers", "%7B%22baggage%22:%22k=v%22,%22traceparent%22:%223%22}")],
    );
    check(&[("a", "\"\\\n% \u{fc}")], &[("a", "%22%5C%0A%25 \u{fc}")]);
    check(&[("tracestate", "a=\"")], &[("headers", "%7B%22tracestate%22:%22a=%5C%22%22}")]);
}

fn event(headers: &[Header<'_>]) -> Envelope {
    let id = "0190a6e4-0000-7000-8000-000000000001".parse().unwrap();
    let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    Envelope::new(1, id, NewEvent::new("order", "7", "placed", Payload::raw_json("1")))
        .with_headers(headers.collect())
        .with_created_at(std::time::UNIX_EPOCH)
}

fn by_name(attributes: &[Attribute]) -> BTreeMap<&str, &str> {
    attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

fn packed(attributes: &[Attribute]) -> BTreeMap<String, String> {
    let json = by_name(attributes).remove(PACKED_ATTRIBUTE).unwrap_or("{}");
    serde_json::from_slice(&outbox_core::wire::percent_decode(json.as_bytes())).unwrap()
}

#[test]
fn header_that_a_filter_may_read_is_an_attribute_or_the_event_is_rejected() {
    const TRACING: [Header<'_>; 3] = [("baggage", "k=v"), ("traceparent", "00-1"), ("X-B3-SpanId", "1")];
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let rules = Rules { base64: false, must_be_filterable: true };

    for (format, room) in [("plain", 4), ("cloudevents", 2), ("cloudevents-structured", 8)] {
        let format: Format = format.parse().unwrap();
        let mut headers = vec![("tenant", "blue")];
        headers.extend(TRACING);
        headers.extend(names[..room - 1].iter().map(|name| (*name, "1")));

        let fitting = event(&headers);
        let message = format.render(&fitting, CLOUDEVENTS_PREFIX);
        let sent = attributes(&message, &[], rules).unwrap();
        assert_eq!((sent.len(), by_name(&sent)["tenant"]), (MAX_ATTRIBUTES, "blue"));
        let received = decode(&format, by_name(&sent), str::from_utf8(&message.body).unwrap()).unwrap();
        assert_eq!((&received.headers, received.created_at), (&fitting.headers, Some(fitting.created_at)));

        headers.push((names[room - 1], "1"));
        let too_many = event(&headers);
        let message = format.render(&too_many, CLOUDEVENTS_PREFIX);
        let error = attributes(&message, &[], rules).unwrap_err();
        assert!(error.report().starts_with("the header `tenant` does not fit"), "{error}");
        assert_eq!(by_name(&attributes(&message, &["tenant".to_owned()], rules).unwrap())["tenant"], "blue");
        assert!(attributes(&message, &[], Rules { must_be_filterable: false, ..rules }).is_ok());
    }
}

#[test]
fn route_headers_stay_attributes_whatever_headers_the_event_has() {
    let of_events: [&[Header<'_>]; 4] = [
        &[("a", "1"), ("b", "2"), ("c", "3"), ("d", "4")],
        &[("a", "")],
        &[("app:version", "1")],
        &[("a", ""), ("traceparent", "00-1"), ("tracestate", "x=1")],
    ];
    let of_route = [("type", "Placed"), ("version", "2"), ("x", "3"), ("y", "4")];
    for (format, count) in [("plain", 1), ("plain", 4), ("cloudevents", 2), ("cloudevents-structured", 4)] {
        for of_event in of_events {
            for must_be_filterable in [false, true] {
                assert_route_headers_are_attributes(
                    &format.parse().unwrap(),
                    &of_route[..count],
                    of_event,
                    must_be_filterable,
                );
            }
        }
    }
}

fn assert_route_headers_are_attributes(
    format: &Format,
    of_route: &[Header<'_>],
    of_event: &[Header<'_>],
    must_be_filterable: bool,
) {
    let event = event(&[of_route, of_event].concat());
    let message = format.render(&event, CLOUDEVENTS_PREFIX);
    let names: Vec<String> = of_route.iter().map(|&(name, _)| name.to_owned()).collect();
    let unrelated = ["unrelated".to_owned()];
    let unmarked = attributes(&message, &unrelated, Rules { base64: false, must_be_filterable }).unwrap();

    let sent = attributes(&message, &names, Rules { base64: false, must_be_filterable }).unwrap();

    assert!(sent.len() <= MAX_ATTRIBUTES, "{sent:?}");
    for (name, value) in of_route {
        assert_eq!(by_name(&sent).get(name), Some(value), "{sent:?}");
    }
    for (name, value) in packed(&unmarked) {
        assert_eq!(packed(&sent).get(&name), Some(&value), "{sent:?}");
    }
    let body = str::from_utf8(&message.body).unwrap();
    assert_eq!(decode(format, by_name(&sent), body).unwrap(), decode(format, by_name(&unmarked), body).unwrap());
}

#[test]
fn route_headers_never_displace_those_that_identify_the_event() {
    let of_route = ["a", "b", "c", "d", "e", "f"];
    let event = event(&of_route.map(|name| (name, "1")));
    for (format, expected) in [
        ("plain", "event-id event-type aggregate-type aggregate-id content-type a b c d headers"),
        ("cloudevents", "ce-specversion ce-id ce-source ce-type ce-subject ce-aggregatetype content-type a b headers"),
    ] {
        let message = format.parse::<Format>().unwrap().render(&event, CLOUDEVENTS_PREFIX);
        let sent =
            attributes(&message, &of_route.map(str::to_owned), Rules { base64: false, must_be_filterable: true })
                .unwrap();
        let names: Vec<&str> = sent.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names.join(" "), expected);
    }
}
