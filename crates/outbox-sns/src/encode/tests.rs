use outbox_core::unstable::mark_route_headers;
use outbox_core::{MessageTemplate, Payload};
use outbox_fixtures::publishing::events;
use outbox_testkit::round_trip;

use super::*;

fn config() -> SnsConfig {
    SnsConfig::new("arn:aws:sns:eu-west-1:123456789012:orders")
}

/// Returns the event as a route that sets `tenant` passes it on, so that excess headers are packed.
fn with_route_header(mut event: Envelope) -> Envelope {
    mark_route_headers(&mut event, &MessageTemplate::default().with_header("tenant", "blue").unwrap());
    event
}

/// The emulator enforces neither the attribute limit of raw delivery nor the rule for values that filters read.
#[test]
fn events_round_trip_in_attributes_that_sns_can_filter_and_deliver_raw() {
    round_trip::check_round_trips(|format, event| {
        let sent = encode(&with_route_header(event.clone()), &config().with_format(format.clone())).ok()?;
        assert!(sent.attributes.len() <= 10);
        for (name, value) in &sent.attributes {
            assert_eq!(serde_json::to_string(value).unwrap(), format!("\"{value}\""), "{name}");
        }
        let attributes = sent.attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        Some(outbox_aws::decode::decode(format, attributes, &sent.body))
    });
}

#[test]
fn identifying_attributes_are_never_packed() {
    let mut event = events(1).remove(0).with_payload(Payload::bytes(vec![0xff_u8], "image/png"));
    event.headers.extend((0..12).map(|n| (format!("h{n}"), "v".to_owned())));
    let event = with_route_header(event);
    for (format, names) in [
        ("plain", ["event-type", "aggregate-type", "aggregate-id"]),
        ("cloudevents", ["ce-type", "ce-aggregatetype", "ce-subject"]),
    ] {
        let sent = encode(&event, &config().with_format(format.parse().unwrap())).unwrap();
        assert!(names.iter().all(|name| sent.attributes.iter().any(|(found, _)| found == name)), "{sent:?}");
    }
}

#[test]
fn empty_body_is_rejected() {
    let error = encode(&events(1).remove(0).with_payload(Payload::bytes("", "text/plain")), &config()).unwrap_err();
    assert_eq!(error.to_string(), "rejected: the payload is empty; SNS does not accept empty messages");
}
