//! The service's rules and responses that the emulator lacks, on a stub server.

use std::sync::atomic::{AtomicBool, Ordering};

use outbox_core::{Envelope, ErrorKind, Outcome, Publisher as _};
use outbox_fixtures::publishing::{deliver_in_order, error, events, events_of_one_aggregate, publish};
use outbox_fixtures::webhook::Reply;
use outbox_pubsub::{OnUnroutable, PubSubPublisher};
use outbox_testkit::publisher_suite::ordered;

use crate::fixture::{Stub, config, refusal, success};

/// Returns an event for each character, which is its aggregate ID.
fn events_of(aggregates: &str) -> Vec<Envelope> {
    let mut events = events(aggregates.len().try_into().unwrap());
    for (event, aggregate) in events.iter_mut().zip(aggregates.chars()) {
        event.aggregate_id = aggregate.to_string();
    }
    events
}

fn summary(outcomes: &[Outcome]) -> Vec<&'static str> {
    let word = |outcome: &Outcome| match outcome {
        Ok(_) => "stored",
        Err(error) if error.is_deferred() => "deferred",
        Err(error) => error.kind().as_str(),
    };
    outcomes.iter().map(word).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_aggregate_gets_its_own_request() {
    let stub = Stub::start(success).await;

    let outcomes = stub.publisher("orders").publish(&ordered(&events_of("aaabbc"))).await.into_outcomes(6);

    assert_eq!(summary(&outcomes), ["stored"; 6]);
    let mut sizes: Vec<usize> = stub.publishes().iter().map(|call| call.messages().len()).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unordered_events_of_an_aggregate_share_requests() {
    let stub = Stub::start(success).await;

    let outcomes = publish(&stub.publisher("orders"), &events_of(&format!("{}b", "a".repeat(1_300)))).await;

    assert_eq!(summary(&outcomes), ["stored"; 1_301]);
    let mut sizes: Vec<usize> = stub.publishes().iter().map(|call| call.messages().len()).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 300, 1_000]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_event_that_was_sent_alone_is_blamed_for_a_schema_error() {
    let stub = Stub::start(|call| {
        let is_invalid = call.messages().iter().any(|message| message["attributes"]["event-type"] == "invalid");
        if is_invalid { refusal(400, "INVALID_ARGUMENT") } else { success(call) }
    })
    .await;
    let publisher = stub.publisher("orders");
    let mut events = events_of("aaaa");
    "invalid".clone_into(&mut events[2].event_type);

    let first = publisher.publish(&ordered(&events)).await.into_outcomes(4);
    let second = publisher.publish(&ordered(&events[2..])).await.into_outcomes(2);

    assert_eq!(summary(&first), ["stored", "stored", "deferred", "deferred"]);
    assert_eq!(summary(&second), ["failed", "deferred"]);
    assert!(error(&second[0]).is_ambiguous());
    assert_eq!(summary(&publish(&publisher, &events).await), ["stored", "stored", "failed", "stored"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_topic_or_permission_pauses_its_topic_and_a_quota_the_route() {
    let stub = Stub::start(|call| match call.line.as_str() {
        "POST topics/app-a:publish" => refusal(404, "NOT_FOUND"),
        "POST topics/app-b:publish" => refusal(403, "PERMISSION_DENIED"),
        "POST topics/app-c:publish" => refusal(429, "RESOURCE_EXHAUSTED"),
        "POST topics/app-d:publish" => refusal(500, "INTERNAL"),
        _ => success(call),
    })
    .await;

    let outcomes = publish(&stub.publisher("app-{aggregate_id}"), &events_of("abcde")).await;

    assert_eq!(summary(&outcomes), ["misconfigured", "misconfigured", "throttled", "unconfirmed", "stored"]);
    let topics: Vec<_> = outcomes[..4].iter().map(|outcome| error(outcome).topic()).collect();
    assert_eq!(topics, [Some("app-a"), Some("app-b"), None, Some("app-d")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_that_would_drop_events_gets_none_unless_the_account_may_not_look() {
    let stub = Stub::start(|call| match call.line.as_str() {
        "GET topics/app-a/subscriptions" | "GET topics/app-a" | "GET topics/app-b/subscriptions" => {
            Reply::text(200, "{}")
        }
        "GET topics/app-b" => Reply::text(200, r#"{"messageRetentionDuration": "604800s"}"#),
        "GET topics/app-c/subscriptions" => refusal(403, "PERMISSION_DENIED"),
        "GET topics/app-d/subscriptions" => refusal(429, "RESOURCE_EXHAUSTED"),
        _ => success(call),
    })
    .await;

    let outcomes = publish(&stub.publisher("app-{aggregate_id}"), &events_of("abcde")).await;

    assert_eq!(summary(&outcomes), ["misconfigured", "stored", "stored", "stored", "stored"]);
    assert_eq!(error(&outcomes[0]).topic(), Some("app-a"));
    assert_eq!(stub.publishes().len(), 4);

    let config = config(&stub.endpoint, "app-a").with_on_unroutable(OnUnroutable::Drop);
    let outcomes = publish(&PubSubPublisher::connect(config).unwrap(), &events(1)).await;
    assert!(outcomes[0].as_ref().unwrap().dropped);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_after_an_empty_page_is_found() {
    let has_listed = AtomicBool::new(false);
    let stub = Stub::start(move |call| {
        let is_first_page = call.line.ends_with("/subscriptions") && !has_listed.swap(true, Ordering::Relaxed);
        if is_first_page { Reply::text(200, r#"{"nextPageToken": "a+b="}"#) } else { success(call) }
    })
    .await;

    assert_eq!(summary(&publish(&stub.publisher("orders"), &events(1)).await), ["stored"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn success_without_an_id_for_each_message_is_unconfirmed() {
    let stub = Stub::start(|call| match call.line.as_str() {
        "POST topics/app-a:publish" => Reply::text(200, "Ok"),
        "POST topics/app-b:publish" => Reply::text(200, "{}"),
        "POST topics/app-c:publish" => Reply::text(200, r#"{"messageIds": []}"#),
        _ => success(call),
    })
    .await;

    let outcomes = publish(&stub.publisher("app-{aggregate_id}"), &events_of("abc")).await;

    assert_eq!(summary(&outcomes), ["unconfirmed"; 3]);
    assert_eq!(stub.publishes().len(), 3, "the publisher must not retry");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_check_needs_no_permission_beyond_publishing() {
    let stub = Stub::start(|call| match call.line.as_str() {
        "GET topics/hidden" => refusal(403, "PERMISSION_DENIED"),
        "GET topics/disabled" => Reply::text(
            403,
            r#"{"error": {"status": "PERMISSION_DENIED", "details": [{"reason": "SERVICE_DISABLED"}]}}"#,
        ),
        "GET topics/behind-a-proxy" => Reply::status(403),
        _ => refusal(404, "NOT_FOUND"),
    })
    .await;
    let check = async |topic| stub.publisher(topic).check().await.map_err(|error| error.kind());

    assert_eq!(check("hidden").await, Ok(()));
    assert_eq!(check("{aggregate_type}").await, Ok(()));
    assert_eq!(check("missing").await, Err(ErrorKind::Misconfigured));
    assert_eq!(check("disabled").await, Err(ErrorKind::Misconfigured));
    assert_eq!(check("behind-a-proxy").await, Err(ErrorKind::Misconfigured));
}

#[tokio::test(flavor = "multi_thread")]
async fn health_check_of_a_template_fails_if_the_whole_project_is_denied() {
    for (reason, passes) in
        [("USER_PROJECT_DENIED", false), ("BILLING_DISABLED", false), ("IAM_PERMISSION_DENIED", true)]
    {
        let body = format!(r#"{{"error": {{"status": "PERMISSION_DENIED", "details": [{{"reason": "{reason}"}}]}}}}"#);
        let stub = Stub::start(move |_| Reply::text(403, &body)).await;
        assert_eq!(stub.publisher("{aggregate_type}").check().await.is_ok(), passes, "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_resumes_in_order_after_any_documented_error() {
    for (code, status) in [
        (400, "FAILED_PRECONDITION"),
        (400, "INVALID_ARGUMENT"),
        (401, "UNAUTHENTICATED"),
        (403, "PERMISSION_DENIED"),
        (404, "NOT_FOUND"),
        (409, "ABORTED"),
        (409, "ALREADY_EXISTS"),
        (429, "RESOURCE_EXHAUSTED"),
        (499, "CANCELLED"),
        (500, "INTERNAL"),
        (502, "BAD_GATEWAY"),
        (503, "UNAVAILABLE"),
        (504, "DEADLINE_EXCEEDED"),
    ] {
        let has_refused = AtomicBool::new(false);
        let stub = Stub::start(move |call| {
            let is_first_publish = !call.messages().is_empty() && !has_refused.swap(true, Ordering::Relaxed);
            if is_first_publish { refusal(code, status) } else { success(call) }
        })
        .await;
        let events = events_of_one_aggregate(3);
        assert_eq!(deliver_in_order(&stub.publisher("orders"), &events).await, [0; 0], "{status}");

        let calls = stub.publishes();
        let accepted = calls.iter().skip(1).flat_map(|call| call.messages());
        let ids: Vec<_> = accepted.map(|message| message["attributes"]["event-id"].as_str().unwrap()).collect();
        assert_eq!(ids, events.iter().map(|event| event.event_id.to_string()).collect::<Vec<_>>(), "{status}");
    }
}
