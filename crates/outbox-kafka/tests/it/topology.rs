//! Topics that are missing, created late or deleted.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};

use crate::fixture::{Topic, arrived_ids, connect, error, events, ids, new_config, publish, shared_address, until};

/// A timeout longer than the test, so a call that returns cannot have waited for it.
const HOUR: Duration = Duration::from_secs(3600);

/// The error names the missing topic, other topics are not delayed, and publishing succeeds once the topic is created.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_topic_fails_only_its_events_until_created() {
    let address = shared_address();
    let existing = Topic::created(&address).await;
    let missing = Topic::bare(&address).await;
    let config = new_config(&address).with_topic("{header:topic}");
    let publisher = connect(config.with_confirm_timeout(HOUR).with_connect_timeout(HOUR));
    let mut batch = events(100);
    for (number, event) in batch.iter_mut().enumerate() {
        let topic = if number % 10 == 3 { &missing.name } else { &existing.name };
        event.headers.insert("topic".into(), topic.clone());
    }
    let (unroutable, sent): (Vec<_>, Vec<_>) =
        batch.iter().cloned().partition(|event| event.headers["topic"] == missing.name);
    for (event, outcome) in batch.iter().zip(publish(&publisher, &batch).await) {
        if event.headers["topic"] == existing.name {
            assert!(outcome.is_ok(), "{outcome:?}");
            continue;
        }
        let error = error(&outcome);
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(missing.name.as_str())));
        assert_eq!(error.topic(), Some(&*publisher.topic(event)));
        assert!(error.report().contains("UnknownTopicOrPartition"), "{}", error.report());
    }
    publisher.check().await.unwrap();

    missing.create(&missing.name).await;
    until(|| async { publish(&publisher, &unroutable).await.iter().all(Result::is_ok) }).await;
    assert_eq!(arrived_ids(&existing.arrived(sent.len()).await), ids(&sent));
    let mut arrived = arrived_ids(&missing.arrived(unroutable.len()).await);
    arrived.dedup();
    assert_eq!(arrived, ids(&unroutable));
}

/// Runs the health check before publishing, so the check discovers that the topic was deleted. The `responses` module
/// covers the case in which a produce request discovers it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_topic_is_reported_as_misconfigured_until_recreated() {
    let address = shared_address();
    let topic = Topic::created(&address).await;
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    assert!(publish(&publisher, &events(3)).await.iter().all(Result::is_ok));
    topic.delete().await;
    let missing = (ErrorKind::Misconfigured, Some(topic.name.as_str()));
    let check = publisher.check().await.unwrap_err();
    assert_eq!((check.kind(), check.topic()), missing);
    for outcome in publish(&publisher, &events(3)).await {
        assert_eq!((error(&outcome).kind(), error(&outcome).topic()), missing);
    }
    topic.create(&topic.name).await;
    until(|| async { publish(&publisher, &events(3)).await.iter().all(Result::is_ok) }).await;
    publisher.check().await.unwrap();
}
