//! Error responses, on a stub server.

use std::sync::{Arc, Mutex};

use outbox_fixtures::publishing::{COMMON_AWS_ERRORS, deliver_in_order, events_of_one_aggregate};

use crate::fixture::{Stub, is_publish, refusal, success};

const PUBLISH_BATCH_ERRORS: [(&str, u16); 20] = [
    ("AuthorizationError", 403),
    ("BatchEntryIdsNotDistinct", 400),
    ("BatchRequestTooLong", 400),
    ("EmptyBatchRequest", 400),
    ("EndpointDisabled", 400),
    ("InternalError", 500),
    ("InvalidBatchEntryId", 400),
    ("InvalidParameter", 400),
    ("InvalidSecurity", 403),
    ("KMSAccessDenied", 400),
    ("KMSDisabled", 400),
    ("KMSInvalidState", 400),
    ("KMSNotFound", 400),
    ("KMSOptInRequired", 403),
    ("KMSThrottling", 400),
    ("NotFound", 404),
    ("ParameterValueInvalid", 400),
    ("PlatformApplicationDisabled", 400),
    ("TooManyEntriesInBatchRequest", 400),
    ("ValidationException", 400),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_resumes_in_order_after_any_documented_error() {
    for (code, status) in PUBLISH_BATCH_ERRORS.into_iter().chain(COMMON_AWS_ERRORS) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&requests);
        let stub = Stub::start(move |request| {
            if !is_publish(request) {
                return success(request);
            }
            let mut seen = seen.lock().unwrap();
            seen.push(request.to_owned());
            if seen.len() == 2 { refusal(status, code) } else { success(request) }
        })
        .await;

        let events = events_of_one_aggregate(3);
        let rejected = deliver_in_order(&stub.publisher("orders.fifo"), &events).await;
        let too_large: &[i64] = if code == "BatchRequestTooLong" { &[2] } else { &[] };
        assert_eq!(rejected, too_large, "{code}");

        let index = |request: &String| events.iter().position(|event| request.contains(&event.event_id.to_string()));
        let sent: Vec<_> = requests.lock().unwrap().iter().filter_map(index).collect();
        assert_eq!(sent, [0, 1, 1, 2], "{code}");
    }
}
