//! Tests of the message formats through their public API, using golden files and table-driven cases.

use std::time::{Duration, SystemTime};

use outbox_core::wire::{
    CloudEvents, CloudEventsMode, DEBEZIUM_TOPIC, DEFAULT_SOURCE, FORMATS, Format, InvalidSource, MAX_SOURCE_BYTES,
    Message, STRUCTURED_CONTENT_TYPE,
};
use outbox_core::{Envelope, Payload, TopicSyntax, TopicTemplate};
use outbox_testkit::golden;

fn event() -> Envelope {
    golden::events().swap_remove(0).1
}

fn structured() -> Format {
    "cloudevents-structured".parse().unwrap()
}

fn binary() -> Format {
    "cloudevents".parse().unwrap()
}

/// Renders the event in structured mode and returns the body.
fn json(event: &Envelope) -> String {
    String::from_utf8(structured().render(event, "ce-").body.to_vec()).unwrap()
}

fn system<'a>(message: &'a Message<'_>, name: &str) -> Option<&'a str> {
    message.system.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_ref())
}

#[test]
fn each_format_matches_its_golden_file() {
    for name in FORMATS {
        let format: Format = name.parse().unwrap();
        let mut text = String::new();
        for (title, event) in golden::events() {
            let message = format.render(&event, "ce-");
            let mut parts = vec![("(content type)".to_owned(), message.content_type.to_string())];
            parts.extend(message.system.iter().map(|(name, value)| (name.to_string(), value.to_string())));
            parts.extend(message.event_headers().map(|(name, value)| (format!("(own) {name}"), value.to_owned())));
            text += &golden::section(title, &parts, &message.body);
        }
        golden::check(format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR")), &text);
    }
}

#[test]
fn format_names_parse_and_unknown_name_lists_valid_ones() {
    for &name in FORMATS {
        let format: Format = name.parse().unwrap();
        assert_eq!(format.as_str(), name);
        let expected = if name == "plain" { Format::default() } else { format };
        assert_eq!(serde_json::from_str::<Format>(&format!("\"{name}\"")).unwrap(), expected);
    }
    let error = "Plain".parse::<Format>().unwrap_err().to_string();
    assert_eq!(
        error,
        "unknown format `Plain`; expected one of `plain`, `cloudevents`, `cloudevents-structured` and `debezium`"
    );
    assert!(FORMATS.iter().all(|name| error.contains(&format!("`{name}`"))));
    assert!(serde_json::from_str::<Format>("\"xml\"").unwrap_err().to_string().contains("unknown format `xml`"));
}

#[test]
fn source_must_be_a_uri_reference() {
    let check = |source: &str, expected: Result<(), InvalidSource>| {
        let made = CloudEvents::new(CloudEventsMode::Binary, source);
        assert_eq!(made.as_ref().map(drop).map_err(Clone::clone), expected, "{source}");
        assert_eq!(binary().with_source(source).map(drop), expected, "{source}");
        assert_eq!(
            Format::Plain.with_source(source).map(drop),
            expected,
            "{source}: every format validates the source"
        );
        if let Ok(made) = made {
            assert_eq!(made.source(), source);
        }
    };
    for source in [
        DEFAULT_SOURCE,
        "orders",
        "orders/eu?x=1#y",
        "https://example.com:8080/orders/%C5%BC",
        "urn:uuid:6e8bc430-9c3a-11d9-9669-0800200c9a66",
        "mailto:relay@example.com",
        "/a:b",
        "//host/path",
        "?only",
        "#only",
    ] {
        check(source, Ok(()));
    }
    let character = |found| Err(InvalidSource::Character { found });
    check("", Err(InvalidSource::Empty));
    check(" /orders", character(' '));
    check("/zamówienia", character('ó'));
    check("/a%2", character('%'));
    check("/a%GG", character('%'));
    check("/a%", character('%'));
    check("/a#b#c", character('#'));
    check("/a\"b", character('"'));
    check("http://[::1]/", character('['));
    check("/a\nb", character('\n'));
    check("1a:b", Err(InvalidSource::Scheme));
    check(":b", Err(InvalidSource::Scheme));
    check("a_b:c", Err(InvalidSource::Scheme));
    check(&"a".repeat(MAX_SOURCE_BYTES), Ok(()));
    check(&"a".repeat(MAX_SOURCE_BYTES + 1), Err(InvalidSource::Long { bytes: MAX_SOURCE_BYTES + 1 }));
}

#[test]
fn configured_source_applies_only_to_cloudevents_formats() {
    let event = event();
    let format = binary().with_source("https://example.com/orders").unwrap();
    assert_eq!(system(&format.render(&event, "ce_"), "ce_source"), Some("https://example.com/orders"));
    let format = structured().with_source("https://example.com/orders").unwrap();
    assert_eq!(format.as_str(), "cloudevents-structured");
    let body = format.render(&event, "").body;
    assert!(String::from_utf8_lossy(&body).contains(r#""source":"https://example.com/orders""#));
    assert_eq!(Format::Debezium.with_source("/x").unwrap(), Format::Debezium);
}

#[test]
fn attribute_headers_use_protocol_prefix() {
    let event = event();
    for prefix in ["ce-", "ce_", "cloudEvents:", ""] {
        let message = binary().render(&event, prefix);
        let names: Vec<_> = message.system.iter().map(|(name, _)| name.strip_prefix(prefix).unwrap()).collect();
        let expected = ["specversion", "id", "source", "type", "subject", "time", "partitionkey", "aggregatetype"];
        assert_eq!(names, expected, "{prefix}");
    }
}

#[test]
fn custom_header_is_renamed_only_if_the_message_format_reserves_its_name() {
    let own = |format: &Format, prefix: &str, name: &str| {
        let mut event = event();
        event.headers = [(name.to_owned(), "own".to_owned())].into();
        let message = format.render(&event, prefix);
        assert!(message.system.iter().all(|(system, value)| value != "own" || system.ends_with("traceparent")));
        let is_kept = message.own == [(name, "own")];
        assert_eq!(message.renamed == [(outbox_core::wire::rename(name), "own")], !is_kept, "{name}");
        is_kept
    };
    let check = |format: &str, prefix: &str, kept: &[&str], renamed: &[&str]| {
        let format: Format = format.parse().unwrap();
        for name in kept {
            assert!(own(&format, prefix, name), "{format:?} {prefix} {name} should be kept");
        }
        for name in renamed {
            assert!(!own(&format, prefix, name), "{format:?} {prefix} {name} should be renamed");
        }
    };
    check("plain", "", &["id", "ce-id", "traceparent", "x-event-id"], &["Event-ID", "content-type", "CREATED-AT"]);
    check("debezium", "", &["event-id", "ce-id", "traceparent"], &["id", "Id", "eventtype", "Content-Type"]);
    for mode in ["cloudevents", "cloudevents-structured"] {
        check(mode, "ce-", &["id", "traceparent", "ce", "cedar-x", "c"], &["ce-id", "CE-Any", "ce_id", "content-type"]);
        let non_attributes = ["traceparent", "ce-id", "cloudEvents", "cloudEventsX:id", "żółć-a"];
        check(mode, "cloudEvents:", &non_attributes, &["cloudEvents:id", "CLOUDEVENTS_new"]);
    }
    check("cloudevents", "", &["tenant"], &["subject", "ID"]);
}

#[test]
fn forwarded_attribute_with_an_invalid_name_is_sent_as_a_header() {
    let mut event = event();
    let id = event.event_id.to_string();
    let headers =
        [("outbox-cloudevent", id.as_str()), ("ce-id", "1"), ("ce_id", "1"), ("ce-a.b", "2"), ("ce-data", "3")];
    event.headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

    let message = binary().render(&event, "ce-");

    assert_eq!(system(&message, "ce-id"), Some("1"));
    let sent: Vec<_> = message.event_headers().collect();
    assert_eq!(sent, [("outbox-header-ce-a.b", "2"), ("outbox-header-ce-data", "3")]);
}

#[test]
fn traceparent_attribute_is_copied_from_a_header_of_any_case_but_lowercase_wins() {
    let trace = |headers: &[(&str, &str)]| {
        let mut event = event();
        event.headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let message = binary().render(&event, "ce-");
        assert_eq!(message.own.len(), headers.len(), "the trace context is also sent as headers");
        system(&message, "ce-traceparent").map(str::to_owned)
    };
    assert_eq!(trace(&[]), None);
    assert_eq!(trace(&[("TraceParent", "00-a")]), Some("00-a".to_owned()));
    assert_eq!(trace(&[("TraceParent", "00-a"), ("traceparent", "00-b")]), Some("00-b".to_owned()));
    assert_eq!(trace(&[("traceparent", "")]), None, "an attribute must not be empty");
}

#[test]
fn cloudevents_attribute_is_percent_encoded_only_if_it_contains_a_forbidden_character() {
    let check = |given: &str, expected: &str| {
        let mut event = event();
        event.aggregate_id = given.to_owned();
        let message = binary().render(&event, "ce-");
        assert_eq!(system(&message, "ce-subject"), Some(expected));
        assert_eq!(system(&message, "ce-partitionkey"), Some(expected));
        let read: serde_json::Value = serde_json::from_str(&json(&event)).unwrap();
        assert_eq!(read["subject"], expected, "the same in both modes");
    };
    check("50% ü \"x\" \\", "50% ü \"x\" \\");
    check("a\nb", "a%0Ab");
    check("a\nb%", "a%0Ab%25");
    check("\u{7f}\u{80}\u{9f}\u{a0}", "%7F%C2%80%C2%9F\u{a0}");
    check(
        "\u{fffe}\u{1ffff}\u{fdd0}\u{fdef}\u{fffd}\u{fdf0}",
        "%EF%BF%BE%F0%9F%BF%BF%EF%B7%90%EF%B7%AF\u{fffd}\u{fdf0}",
    );
}

#[test]
fn empty_or_invalid_optional_attributes_are_omitted() {
    let mut event = event();
    event.aggregate_id = String::new();
    event.aggregate_type = String::new();
    event.payload = Payload::bytes("x", "");
    let year_10000 = Duration::from_secs(253_402_300_800);
    event.created_at = SystemTime::UNIX_EPOCH + year_10000;
    let message = binary().render(&event, "");
    let names: Vec<_> = message.system.iter().map(|(name, _)| name.as_ref()).collect();
    assert_eq!(names, ["specversion", "id", "source", "type"]);
    assert!(!json(&event).contains("datacontenttype"));
    event.created_at -= Duration::from_micros(1);
    assert_eq!(system(&binary().render(&event, ""), "time"), Some("9999-12-31T23:59:59.999999Z"));
}

#[test]
fn structured_mode_embeds_json_verbatim_and_other_payloads_as_base64() {
    let check = |payload: Payload, end: &str| {
        let mut event = event();
        event.payload = payload;
        let text = json(&event);
        assert!(text.ends_with(end), "{text}");
        serde_json::from_str::<serde_json::Value>(&text).unwrap();
    };
    // Number formatting, duplicate keys and escape sequences are preserved.
    let odd = r#"{"a":1.10,"a":100000000000000000000,"s":"\u00e9\/"}"#;
    check(Payload::raw_json(odd), &format!(r#""datacontenttype":"application/json","data":{odd}}}"#));
    check(Payload::raw_json("null"), r#""data":null}"#);
    check(Payload::typed_json("1", "a/b+json"), r#""datacontenttype":"a/b+json","data":1}"#);
    check(Payload::typed_json("1", ""), r#""datacontenttype":"application/json","data":1}"#);
    check(Payload::typed_json("1", "text/plain"), r#""datacontenttype":"text/plain","data_base64":"MQ=="}"#);
    check(Payload::raw_json(" \"text\"\n"), r#""data":"text"}"#);
    let deep = format!("{}{}", "[".repeat(100), "]".repeat(100));
    check(Payload::raw_json(deep.clone()), &format!(r#""data":{deep}}}"#));
    check(Payload::bytes(vec![0, 0xff], "a/b"), r#""datacontenttype":"a/b","data_base64":"AP8="}"#);
    check(Payload::bytes("{}", "application/json"), r#""datacontenttype":"application/json","data_base64":"e30="}"#);
    check(Payload::bytes("", "a/b"), r#""data_base64":""}"#);
    // Invalid JSON must not corrupt the envelope or inject attributes into it.
    check(Payload::raw_json(r#"1,"id":"forged""#), r#""data_base64":"MSwiaWQiOiJmb3JnZWQi"}"#);
    check(Payload::raw_json("{"), r#""data_base64":"ew=="}"#);
    check(Payload::raw_json(""), r#""data_base64":""}"#);
    check(Payload::raw_json(vec![b'"', 0xff, b'"']), r#""data_base64":"Iv8i"}"#);
}

#[test]
fn structured_mode_sets_content_type_and_no_format_headers() {
    let event = event();
    let message = structured().render(&event, "ce-");
    assert_eq!(message.content_type, STRUCTURED_CONTENT_TYPE);
    assert_eq!(message.system, []);
}

/// In binary mode, the payload's content type would make consumers mistake the payload for the outer event.
#[test]
fn payload_that_is_itself_a_cloudevent_is_sent_in_structured_mode() {
    let mut event = event();
    for content_type in ["application/cloudevents+json", " APPLICATION/CloudEvents-batch+json"] {
        event.payload = Payload::bytes("{}", content_type);
        assert_eq!(binary().render(&event, "ce-"), structured().render(&event, "ce-"));
    }
    event.payload = Payload::bytes("{}", "application/cloud");
    assert_eq!(binary().render(&event, "ce-").content_type, "application/cloud");
}

#[test]
fn event_router_default_topic_parses_and_renders() {
    let syntax = TopicSyntax::new(249).with_separator('.');
    let topic = TopicTemplate::parse(DEBEZIUM_TOPIC, syntax).unwrap();
    assert_eq!(topic.render(&event()).unwrap(), "outbox.event.order");
}
