//! Checks of how unpublishable events are classified.

use outbox_core::ErrorKind;
use outbox_core::wire::original_name;

use super::{PublisherHarness, arrived_ids, assert_all, event, events, fill, ids, kinds, not_claimed, publish, sorted};

/// An oversized event is rejected with a reason. The rest of its batch, and an event at the size limit, are delivered.
pub async fn oversized_event_is_rejected_without_failing_batch(harness: &dyn PublisherHarness) {
    let Some(max) = harness.claims().max_event_bytes else { return not_claimed("a size limit") };
    let publisher = harness.publisher().await;
    let mut batch = events(7);
    fill(harness, &mut batch[2], max);
    fill(harness, &mut batch[3], max + 1);
    let outcomes = publish(&*publisher, &batch).await;
    let mut expected = [Ok(()); 7];
    expected[3] = Err(ErrorKind::Rejected);
    assert_eq!(kinds(&outcomes), expected);
    let report = outcomes[3].as_ref().expect_err("rejected").report();
    assert!(report.contains(&(max + 1).to_string()), "the error must state the event's size: {report}");

    let too_large = batch.remove(3);
    let arrived = arrived_ids(&harness.arrived(batch.len()).await);
    assert_eq!(sorted(arrived.clone()), sorted(ids(&batch)));
    assert!(!arrived.contains(&too_large.event_id.to_string()));
}

/// A missing destination is reported as neither an event failure nor an outage.
pub async fn missing_destination_returns_misconfigured(harness: &dyn PublisherHarness) {
    let Some(publisher) = harness.lost().await else { return not_claimed("a missing destination") };
    for _ in 0..2 {
        let batch = events(5);
        let outcomes = publish(&*publisher, &batch).await;
        assert_all(&outcomes, ErrorKind::Misconfigured);
        for (event, outcome) in batch.iter().zip(outcomes) {
            if let Some(topic) = outcome.expect_err("misconfigured").topic() {
                assert_eq!(topic, publisher.topic(event), "the error's topic must match `Publisher::topic`");
            }
        }
    }
}

/// A header set by the producer cannot override a header of the message format.
pub async fn event_headers_cannot_override_system_headers(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let mut forged = event("one", 1);
    for name in ["event-id", "Aggregate-Id", "CONTENT-TYPE"] {
        forged.headers.insert(name.to_owned(), "forged".to_owned());
    }
    let outcomes = publish(&*publisher, std::slice::from_ref(&forged)).await;
    assert!(outcomes[0].is_ok(), "{outcomes:?}");
    let message = harness.arrived(1).await.remove(0);
    assert_eq!(message.event_id, forged.event_id.to_string());
    for (name, value) in &message.headers {
        assert!(value != "forged" || original_name(name).is_some(), "{:?}", message.headers);
    }
}

/// Backpressure is reported as `Throttled` with the topic, so the relay uses no attempt and pauses only that topic.
pub async fn full_topic_does_not_affect_other_topics(harness: &dyn PublisherHarness) {
    let Some(publisher) = harness.with_full_topic().await else { return not_claimed("a full topic") };
    let mut batch = events(3);
    super::FULL_EVENT_TYPE.clone_into(&mut batch[1].event_type);
    let outcomes = publish(&*publisher, &batch).await;
    let (error, topic) = (outcomes[1].as_ref().expect_err("the topic is full"), publisher.topic(&batch[1]));
    assert_eq!(error.kind(), ErrorKind::Throttled, "{error}");
    // A publisher with a single topic has no other topic to check, and need not name it in the error.
    if topic != publisher.topic(&batch[0]) {
        assert_eq!(error.topic(), Some(&*topic), "{error}");
        assert!(outcomes[0].is_ok() && outcomes[2].is_ok(), "{outcomes:?}");
        super::publish_all(&*publisher, &events(2)).await;
    }
}
