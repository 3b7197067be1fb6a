//! Requests with `max_batch_events`.

use outbox_core::{Envelope, ErrorKind, Payload, Publisher as _};
use outbox_webhook::WebhookPublisher;
use serde_json::{Value, json};

use crate::fixture::receiver::{Received, Receiver, Reply, SECRET};
use crate::fixture::{config, event, events, id, kinds, publish, publish_one};

fn batching(receiver: &Receiver, format: &str) -> WebhookPublisher {
    let config = config(receiver.url("/")).with_max_batch_events(100).with_format(format.parse().unwrap());
    WebhookPublisher::connect(config).unwrap()
}

fn elements(request: &Received) -> Vec<Value> {
    serde_json::from_slice(&request.body).unwrap()
}

fn with_header(number: i64, name: &str, value: &str) -> Envelope {
    let mut event = event(number);
    event.headers.insert(name.to_owned(), value.to_owned());
    event
}

#[tokio::test]
async fn single_event_is_a_signed_array_and_the_webhook_id_depends_on_all_events() {
    let receiver = Receiver::start().await;
    let publisher = batching(&receiver, "plain");
    let events = [with_header(1, "tenant", "blue"), event(2)];
    for events in [&events[..1], &events, &events[1..], &events] {
        assert!(publish(&publisher, events).await.iter().all(Result::is_ok));
    }

    let request = &receiver.received()[0];
    let expected = json!({
        "event_id": id(&events[0]), "event_type": "placed", "aggregate_type": "order", "aggregate_id": "1",
        "created_at": "2024-02-29T23:59:59.999999Z", "content_type": "application/json",
        "headers": {"tenant": "blue"}, "payload": {"number": 1},
    });
    assert_eq!(elements(request), [expected]);
    assert_eq!(request.headers["content-type"], "application/json");
    assert!(request.is_signed_by(SECRET) && !request.headers.contains_key("event-id"));

    let ids = receiver.ids();
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2] && ids[1] == ids[3], "{ids:?}");
}

#[tokio::test]
async fn cloudevents_share_a_request_unless_their_other_headers_differ() {
    for format in ["cloudevents", "cloudevents-structured"] {
        let receiver = Receiver::start().await;
        let events = [event(1), with_header(2, "traceparent", "00-1"), with_header(3, "tenant", "blue")];
        assert_eq!(kinds(&publish(&batching(&receiver, format), &events).await), [Ok(()); 3]);

        let [first, second] = &receiver.received()[..] else { panic!("{:?}", receiver.received()) };
        assert_eq!(first.headers["content-type"], "application/cloudevents-batch+json");
        let elements = elements(first);
        assert_eq!([&elements[0]["id"], &elements[1]["id"]], [&json!(id(&events[0])), &json!(id(&events[1]))]);
        assert_eq!((&elements[1]["data"], &elements[1]["traceparent"]), (&json!({"number": 2}), &json!("00-1")));
        assert_eq!(second.headers["tenant"], "blue");
    }
}

#[tokio::test]
async fn response_that_may_blame_an_event_splits_the_request_until_that_event_is_alone() {
    for (status, kind) in [(500, ErrorKind::Failed), (413, ErrorKind::Rejected), (404, ErrorKind::Misconfigured)] {
        let receiver = Receiver::start().await;
        receiver.respond_with(move |request| {
            let has_poison = elements(request).iter().any(|element| element["payload"]["number"] == 6);
            if has_poison { Reply::status(status) } else { request.accept() }
        });
        let mut events = events(16);
        events[6].aggregate_id = events[5].aggregate_id.clone();
        let outcomes = publish(&batching(&receiver, "plain"), &events).await;

        let mut expected = [Ok(()); 16];
        expected[5] = Err(kind);
        expected[6] = Err(ErrorKind::Unavailable);
        assert_eq!(kinds(&outcomes), expected);
        assert!(outcomes[6].as_ref().unwrap_err().is_deferred());
        assert!(receiver.received().len() <= 9, "{}", receiver.received().len());
    }
}

#[tokio::test]
async fn refusal_covers_the_whole_request_without_splitting_it() {
    let receiver = Receiver::start().await;
    receiver.respond_to_all(Reply::status(503));
    assert_eq!(kinds(&publish(&batching(&receiver, "plain"), &events(8)).await), [Err(ErrorKind::Throttled); 8]);
    assert_eq!(receiver.received().len(), 1);
}

#[tokio::test]
async fn confirmed_batch_needs_the_number_of_its_events_in_the_response() {
    let receiver = Receiver::start().await;
    let config = config(receiver.url("/")).with_max_batch_events(100);
    let publisher = WebhookPublisher::connect(config).unwrap();
    let events = events(3);

    let wrong = ["0", "2", "4", "", "three", "3, 3"].map(|value| Reply::with(200, "events-handled", value));
    for reply in wrong.into_iter().chain([Reply::status(204)]) {
        receiver.respond_to_all(reply.clone());
        for outcome in publish(&publisher, &events).await {
            let error = outcome.unwrap_err();
            assert_eq!((error.kind(), error.is_ambiguous()), (ErrorKind::Misconfigured, false), "{reply:?}");
            assert_eq!(error.topic(), Some(&*publisher.topic(&events[0])));
            assert!(
                ["events-handled", "here 3;", "confirm_batches = false"]
                    .iter()
                    .all(|text| error.report().contains(text)),
                "{error}"
            );
        }
    }

    receiver.respond_to_all(Reply::with(503, "events-handled", "3"));
    assert_eq!(kinds(&publish(&publisher, &events).await), [Err(ErrorKind::Throttled); 3]);
    receiver.respond_to_all(Reply::with(202, "Events-Handled", "3"));
    assert_eq!(kinds(&publish(&publisher, &events).await), [Ok(()); 3]);
}

#[tokio::test]
async fn json_that_is_stored_as_bytes_is_in_payload_and_only_there() {
    let receiver = Receiver::start().await;
    let config = config(receiver.url("/")).with_max_batch_events(100).with_max_message_bytes(1_000);
    let publisher = WebhookPublisher::connect(config).unwrap();

    let large = format!("\"{}\"", "x".repeat(500));
    for (content_type, data, expected) in [
        ("application/json;charset=utf-8", "{\"order\":\n7}\n", Some(json!({"order": 7}))),
        ("application/Problem+JSON", "7", Some(json!(7))),
        ("application/json;charset=utf-8", "1,\"event_id\":2", None),
        ("application/json;charset=utf-8", &large, Some(json!("x".repeat(500)))),
        ("application/json", "\u{feff}[7]", Some(json!([7]))),
        ("text/plain", "7", None),
    ] {
        let mut event = event(1);
        event.payload = Payload::bytes(data.to_owned(), content_type);
        publish_one(&publisher, &event).await.unwrap();

        let element = elements(receiver.received().last().unwrap()).remove(0);
        assert_eq!(element.get("payload"), expected.as_ref(), "{data}");
        assert_eq!(element.get("payload_base64").is_some(), expected.is_none(), "{data}");
        assert_eq!(element["content_type"], content_type);
    }
}

#[tokio::test]
async fn refusal_of_a_batch_has_its_response_only_in_the_full_report() {
    let receiver = Receiver::start().await;
    receiver.respond_to_all(Reply::text(422, "cannot read 4111"));

    let error = publish_one(&batching(&receiver, "plain"), &event(1)).await.unwrap_err();

    assert!(error.report().ends_with("returned 422 Unprocessable Entity"), "{error}");
    assert!(error.full_report().ends_with("\"cannot read 4111\""), "{}", error.full_report());
}

#[tokio::test]
async fn any_success_acknowledges_a_batch_if_confirmation_is_turned_off() {
    let receiver = Receiver::start().await;
    receiver.respond_to_all(Reply::status(204));
    let config = config(receiver.url("/")).with_max_batch_events(100).with_confirm_batches(false);
    assert_eq!(kinds(&publish(&WebhookPublisher::connect(config).unwrap(), &events(3)).await), [Ok(()); 3]);
}

#[test]
fn invalid_size_and_format_without_batches_are_refused() {
    let error = |events, format: &str| {
        let config = config("https://h/").with_max_batch_events(events).with_format(format.parse().unwrap());
        WebhookPublisher::connect(config).unwrap_err().to_string()
    };
    assert!(error(0, "plain").contains("max_batch_events: must be 1 to 1000, got 0"));
    assert!(error(1001, "plain").contains("got 1001"));
    assert!(error(10, "debezium").contains("the format `debezium` has no batches"));
}
