//! Handling of partial failures, error responses and missing responses.

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outbox_core::{ErrorKind, Payload, PublishError, Publisher};
use outbox_fixtures::publishing::{COMMON_AWS_ERRORS, deliver_in_order, events_of_one_aggregate};
use outbox_sqs::SqsPublisher;

use crate::fixture::stub::{Response, Stub, entry_ids};
use crate::fixture::{error, events, failed_as_expected, publish, until};

const SHORT: Duration = Duration::from_millis(300);

/// In the first batch of ten, two entries fail, one is not listed, and the response includes an unknown ID. The second
/// batch's response is cut off.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_failure_is_reported_per_entry() {
    let stub = Stub::start(|request| {
        let ids = entry_ids(request);
        if ids.len() == 3 {
            return Response::Truncated;
        }
        let mut response = Response::success(ids.iter().copied().filter(|id| !["1", "4", "7"].contains(id)));
        response["Successful"].as_array_mut().unwrap().push(Response::success(["4711"])["Successful"][0].clone());
        response["Failed"] = serde_json::json!([
            { "Id": "1", "Code": "InvalidMessageContents", "SenderFault": true, "Message": "not these characters" },
            { "Id": "4", "Code": "InternalError", "SenderFault": false },
        ]);
        Response::json(&response)
    })
    .await;
    let publisher = SqsPublisher::connect(stub.config()).unwrap();
    let outcomes = publish(&publisher, &events(13)).await;
    let kinds: Vec<_> = outcomes.iter().map(|outcome| outcome.as_ref().err().map(PublishError::kind)).collect();
    let expected: Vec<_> = (0..13)
        .map(|index| match index {
            1 => Some(ErrorKind::Rejected),
            4 => Some(ErrorKind::Throttled),
            7 | 10.. => Some(ErrorKind::Unconfirmed),
            _ => None,
        })
        .collect();
    assert_eq!(kinds, expected);
    assert!(error(&outcomes[1]).report().contains("InvalidMessageContents: not these characters"));
    assert_eq!(stub.requests(), 2, "no request may be retried");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_request_is_classified_by_code_and_not_retried() {
    let check = async |response: Response, kind: ErrorKind, at_check: ErrorKind, expected_text: &str| {
        let shown = format!("{response:?}");
        let stub = Stub::start(move |_| response.clone()).await;
        let publisher = SqsPublisher::connect(stub.config()).unwrap();
        for outcome in publish(&publisher, &events(10)).await {
            assert_eq!(error(&outcome).kind(), kind, "{shown}: {}", error(&outcome).report());
            assert!(error(&outcome).report().contains(expected_text), "{shown}: {}", error(&outcome).report());
            assert_eq!(error(&outcome).topic(), None);
        }
        assert_eq!(stub.requests(), 1, "{shown}");
        let check = publisher.check().await.unwrap_err();
        assert_eq!(check.kind(), at_check, "{shown}: {}", check.report());
        assert_eq!(stub.requests(), 2, "{shown}");
    };
    use ErrorKind::{Misconfigured, Throttled, Unavailable, Unconfirmed};
    let both = |kind| (kind, kind);
    for (response, (kind, at_check), expected_text) in [
        (Response::error(400, "com.amazonaws.sqs#QueueDoesNotExist"), both(Misconfigured), "QueueDoesNotExist"),
        (Response::error(403, "AccessDeniedException"), both(Misconfigured), "AccessDenied"),
        (Response::error(403, "InvalidClientTokenId"), both(Unavailable), "InvalidClientTokenId"),
        (Response::error(403, "ExpiredTokenException"), both(Unavailable), "ExpiredToken"),
        (Response::error(400, "ThrottlingException"), both(Throttled), "scripted error"),
        (Response::error(400, "com.amazonaws.sqs#RequestThrottled"), both(Throttled), "RequestThrottled"),
        (Response::error(503, "ServiceUnavailable"), both(Throttled), "ServiceUnavailable"),
        (Response::Status(503, "<html>".into()), both(Throttled), "503"),
        (Response::Status(404, "<html>".into()), both(Misconfigured), "404"),
        (Response::error(500, "InternalFailure"), (Unconfirmed, Unavailable), "InternalFailure"),
        (Response::Status(502, String::new()), (Unconfirmed, Unavailable), "502"),
        (Response::Status(200, "<html>".into()), (Unconfirmed, Unavailable), "no conclusive response"),
        (Response::Truncated, (Unconfirmed, Unavailable), "no conclusive response"),
    ] {
        check(response, kind, at_check, expected_text).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_request_times_out_and_is_not_retried() {
    let stub = Stub::start(|_| Response::Hang).await;
    let config = stub.config().with_request_timeout(SHORT).with_connect_timeout(SHORT);
    let publisher = SqsPublisher::connect(config).unwrap();
    let calls = Cell::new(0);
    // On a busy machine, a call may time out before its request is sent.
    until(|| async {
        calls.set(calls.get() + 1);
        let outcomes = publish(&publisher, &events(10)).await;
        let is_unconfirmed = failed_as_expected(&outcomes, |error| {
            (error.kind(), error.topic()) == (ErrorKind::Unconfirmed, None)
                && error.report().contains("did not respond within request_timeout (300ms)")
        });
        is_unconfirmed && stub.requests() > 0
    })
    .await;
    assert!(stub.requests() <= calls.get(), "a request was retried");
    assert_eq!(publisher.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

/// Some servers reject a whole batch because of one entry. Nothing was enqueued, so each event is resent individually.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_resent_one_by_one_if_one_of_them_gets_the_whole_batch_rejected() {
    let stub = Stub::start(|request| {
        let entries = request["Entries"].as_array().unwrap();
        if entries.iter().any(|entry| entry["MessageBody"] == "poison") {
            return Response::error(400, "InvalidMessageContents");
        }
        Response::json(&Response::success(entry_ids(request)))
    })
    .await;
    let publisher = SqsPublisher::connect(stub.config()).unwrap();
    let mut batch = events(20);
    batch[13].payload = Payload::bytes("poison", "text/plain");
    let outcomes = publish(&publisher, &batch).await;
    for (index, outcome) in outcomes.iter().enumerate() {
        assert_eq!(outcome.is_err(), index == 13, "{outcome:?}");
    }
    assert_eq!(error(&outcomes[13]).kind(), ErrorKind::Rejected);
    assert_eq!(stub.requests(), 2 + 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provisioning_names_the_missing_permission_and_reports_a_redrive_policy() {
    let provision = async |lookup: Response| {
        let denied = Response::error(403, "AccessDenied");
        let stub =
            Stub::start(move |request| if request["QueueName"].is_string() { denied.clone() } else { lookup.clone() })
                .await;
        SqsPublisher::connect(stub.config()).unwrap().provision(outbox_core::Provision::Create).await
    };
    for (code, permission) in [("QueueDoesNotExist", "sqs:CreateQueue"), ("AccessDenied", "sqs:GetQueueAttributes")] {
        let refusal = provision(Response::error(400, code)).await.unwrap_err().to_string();
        assert!(refusal.contains(permission), "{refusal}");
    }
    let attributes = serde_json::json!({ "Attributes": { "FifoQueue": "true", "RedrivePolicy": "{}" } });
    assert!(provision(Response::json(&attributes)).await.unwrap()[0].risks[0].contains("redrive policy"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_resumes_in_order_after_any_documented_error() {
    let of_send_message_batch = [
        "BatchEntryIdsNotDistinct",
        "BatchRequestTooLong",
        "EmptyBatchRequest",
        "InvalidAddress",
        "InvalidBatchEntryId",
        "InvalidSecurity",
        "KmsAccessDenied",
        "KmsDisabled",
        "KmsInvalidKeyUsage",
        "KmsInvalidState",
        "KmsNotFound",
        "KmsOptInRequired",
        "KmsThrottled",
        "QueueDoesNotExist",
        "RequestThrottled",
        "TooManyEntriesInBatchRequest",
        "UnsupportedOperation",
    ];

    for (code, status) in of_send_message_batch.map(|code| (code, 400)).into_iter().chain(COMMON_AWS_ERRORS) {
        let bodies = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&bodies);
        let stub = Stub::start(move |request| {
            let Some(body) = request["Entries"][0]["MessageBody"].as_str() else {
                return Response::json(&serde_json::json!({}));
            };
            let mut seen = seen.lock().unwrap();
            seen.push(body.to_owned());
            if seen.len() == 2 {
                Response::error(status, code)
            } else {
                Response::json(&Response::success(entry_ids(request)))
            }
        })
        .await;

        let rejected =
            deliver_in_order(&SqsPublisher::connect(stub.config()).unwrap(), &events_of_one_aggregate(3)).await;
        let too_large: &[i64] = if code == "BatchRequestTooLong" { &[2] } else { &[] };
        assert_eq!(rejected, too_large, "{code}");
        assert_eq!(*bodies.lock().unwrap(), [1, 2, 2, 3].map(|number| format!("{{\"number\":{number}}}")), "{code}");
    }
}
