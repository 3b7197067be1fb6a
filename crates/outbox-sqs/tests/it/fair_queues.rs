//! Message groups on standard queues.

use outbox_sqs::SqsPublisher;

use crate::fixture::stub::{Response, Stub, entry_ids};
use crate::fixture::{events, publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_header_sets_the_message_group_on_standard_queues_only() {
    let (sender, requests) = std::sync::mpsc::channel();
    let stub = Stub::start(move |request| {
        sender.send(request.clone()).unwrap();
        Response::json(&Response::success(entry_ids(request)))
    })
    .await;
    let mut config = stub.config().with_tenant_header("tenant");
    let mut batch = events(3);
    batch[0].headers.insert("tenant".into(), "acme".into());
    batch[1].headers.insert("tenant".into(), "with spaces".into());
    let outcomes = publish(&SqsPublisher::connect(config.clone()).unwrap(), &batch).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");

    let request: serde_json::Value = requests.try_recv().unwrap();
    let entries = request["Entries"].as_array().unwrap();
    assert_eq!(entries[0]["MessageGroupId"], "acme");
    assert!(entries[1]["MessageGroupId"].as_str().unwrap().starts_with("sha256-"));
    assert!(entries[2]["MessageGroupId"].is_null());
    assert!(entries.iter().all(|entry| entry["MessageDeduplicationId"].is_null()));

    config.queue_url.push_str(".fifo");
    assert!(SqsPublisher::connect(config).unwrap_err().to_string().contains("tenant_header"));
}
