//! Checks that only a repeat of the same send is a duplicate. See [`SendKey`](outbox_core::SendKey).

use std::slice;

use outbox_core::Envelope;

use super::{PublisherHarness, arrived_ids, event, events, ids, publish, publish_all};

/// A broker that deduplicates drops a retry, even if a transform has changed its headers. Any other broker delivers it.
pub async fn retry_with_other_headers_is_the_same_send(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let first = event("one", 1);
    publish_all(&*publisher, slice::from_ref(&first)).await;

    let mut retry = first.clone();
    retry.attempt = 2;
    retry.headers.insert("attempt".to_owned(), "2".to_owned());
    publish(&*publisher, slice::from_ref(&retry)).await.remove(0).expect("a duplicate must not fail");

    // The aggregate's next event shows that nothing more is on its way.
    let next = event("one", 2);
    publish_all(&*publisher, slice::from_ref(&next)).await;

    let expected = if harness.claims().deduplicates { ids([&first, &next]) } else { ids([&first, &retry, &next]) };
    assert_eq!(arrived_ids(&harness.arrived(expected.len()).await), expected);
}

/// A replay or a redrive, which differs from the first delivery only in its row ID, arrives with the same event ID.
pub async fn replayed_event_is_delivered_again(harness: &dyn PublisherHarness) {
    let first = event("one", 1);
    let mut replayed = first.clone();
    replayed.id = 2;
    assert_each_arrives(harness, &[first, replayed]).await;
}

/// Different events with one event ID all arrive, even from one batch.
pub async fn events_that_share_an_id_are_all_delivered(harness: &dyn PublisherHarness) {
    let mut batch = events(5);
    let shared_id = batch[0].event_id;
    for event in &mut batch {
        event.event_id = shared_id;
    }
    publish_all(&*harness.publisher().await, &batch).await;

    let mut arrived = harness.arrived(batch.len()).await;
    assert_eq!(arrived_ids(&arrived), ids(&batch));
    arrived.sort_by(|one, other| one.body.cmp(&other.body));
    for (message, sent) in arrived.iter().zip(&batch) {
        assert_eq!(message.body, sent.payload.data());
    }
}

/// Equal rows all arrive if they come from different outboxes, or go to different destinations of a fan-out.
pub async fn each_outbox_and_destination_delivers_its_copy(harness: &dyn PublisherHarness) {
    let original = event("one", 1);
    let copies = ["billing", "shipping"].map(|name| {
        let mut copy = original.clone();
        copy.add_send_scope(name);
        copy
    });
    assert_each_arrives(harness, &copies).await;
}

/// Publishes the events one after another, and asserts that none is taken for a duplicate.
async fn assert_each_arrives(harness: &dyn PublisherHarness, events: &[Envelope]) {
    let publisher = harness.publisher().await;
    for event in events {
        publish_all(&*publisher, slice::from_ref(event)).await;
    }
    assert_eq!(arrived_ids(&harness.arrived(events.len()).await), ids(events));
}
