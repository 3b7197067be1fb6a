//! Checks of delivered messages and their reported outcomes.

use std::collections::{HashMap, HashSet};

use outbox_core::{Envelope, Headers, Outcome, Payload, PublishError, Publisher, Receipt};

use super::{
    Fault, PublisherHarness, arrived_ids, event, events, fill, ids, kinds, not_claimed, ordered, partly_not_claimed,
    publish, publish_all, publish_all_despite_throttling, sorted,
};
use crate::tier::workload;

/// Every event arrives once, with its ID, payload and headers unchanged.
pub async fn delivers_id_payload_and_headers_unchanged(harness: &dyn PublisherHarness) {
    let mut batch = events(4);
    batch[0].payload = Payload::raw_json("{ \"a\" : 1.10, \"a\":\t12345678901234567890 }");
    batch[1].payload = Payload::bytes(vec![1, 0xff, b'\n', 0], "application/x-test");
    batch[2].headers = Headers::from([
        ("traceparent".to_owned(), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned()),
        ("tenant".to_owned(), "a b".to_owned()),
    ]);
    batch[3].payload = Payload::raw_json(format!("\"{}\"", "x".repeat(200_000)));
    let publisher = harness.publisher().await;
    publish_all(&*publisher, &batch).await;

    let arrived = harness.arrived(batch.len()).await;
    assert_eq!(sorted(arrived_ids(&arrived)), sorted(ids(&batch)));
    for sent in &batch {
        let id = sent.event_id.to_string();
        let message = arrived.iter().find(|message| message.event_id == id).expect("the IDs were compared above");
        assert_eq!(message.body, sent.payload.data(), "the body must be unchanged");
        let system = [
            ("event-id", id.as_str()),
            ("event-type", &sent.event_type),
            ("aggregate-type", &sent.aggregate_type),
            ("aggregate-id", &sent.aggregate_id),
            ("created-at", "2024-02-29T23:59:59.999999Z"),
            ("content-type", sent.payload.content_type()),
        ];
        let own = sent.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        for (name, value) in system.into_iter().chain(own) {
            assert_eq!(message.headers.get(name).map(String::as_str), Some(value), "header {name}");
        }
    }
}

/// A failure is reported at the event's own index, wherever it is in the batch.
pub async fn outcomes_match_batch_order(harness: &dyn PublisherHarness) {
    let Some(max) = harness.claims().max_event_bytes else {
        return not_claimed("a size limit, which is needed to fail one event");
    };
    let publisher = harness.publisher().await;
    for bad in [0, 5, 9] {
        let mut batch = events(10);
        fill(harness, &mut batch[bad], max + 1);
        let failed: Vec<_> = kinds(&publish(&*publisher, &batch).await).iter().map(Result::is_err).collect();
        let expected: Vec<_> = (0..10).map(|index| index == bad).collect();
        assert_eq!(failed, expected, "event {bad} is too large");
    }
}

/// An empty batch returns an empty report, even while the broker is unavailable.
pub async fn empty_batch_performs_no_io(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    if !harness.set_fault(Fault::Refuse).await {
        partly_not_claimed("fault injection, so the empty batch was sent to a healthy broker");
    }
    assert!(publish(&*publisher, &[]).await.is_empty());
}

/// A batch that exceeds the broker's count and byte limits is split and delivered.
pub async fn batch_exceeding_broker_limits_is_split(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let mut batch = events(workload(300, 1_100, 2_500));
    for event in batch.iter_mut().step_by(workload(15, 25, 50)) {
        event.payload = Payload::bytes(vec![b'x'; 60_000], "text/plain");
    }
    publish_all_despite_throttling(&*publisher, &batch).await;
    let arrived = harness.arrived(batch.len()).await;
    assert_eq!(sorted(arrived_ids(&arrived)), sorted(ids(&batch)));
}

/// An aggregate's events arrive in order if each is published after the previous one is acknowledged.
pub async fn sequential_publishes_preserve_order(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let batch: Vec<_> = (1..=50).map(|number| event("one", number)).collect();
    for event in &batch {
        publish_all(&*publisher, std::slice::from_ref(event)).await;
    }
    assert_eq!(arrived_ids(&harness.arrived(batch.len()).await), ids(&batch));
}

/// If `keeps_order_in_batch` is declared, an aggregate's events in one call arrive in order, and none is sent after a
/// failure.
///
/// Otherwise the check is skipped, because the relay never puts two events of an aggregate in one `publish` call.
pub async fn batch_order_matches_declared_capability(harness: &dyn PublisherHarness) {
    if !harness.claims().keeps_order_in_batch {
        return not_claimed("order within a batch");
    }
    let publisher = harness.publisher().await;
    let mut batch: Vec<_> =
        (1..=60).zip(["a", "b", "c"].into_iter().cycle()).map(|(number, key)| event(key, number)).collect();
    publish_all(&*publisher, &batch).await;
    let mut expected: HashMap<String, Vec<String>> = HashMap::new();
    for event in &batch {
        expected.entry(event.aggregate_id.clone()).or_default().push(event.event_id.to_string());
    }
    let mut found: HashMap<String, Vec<String>> = HashMap::new();
    for message in harness.arrived(batch.len()).await {
        found.entry(message.headers["aggregate-id"].clone()).or_default().push(message.event_id);
    }
    assert_eq!(found, expected);

    let Some(max) = harness.claims().max_event_bytes else {
        return partly_not_claimed("a size limit, which is needed to fail an event in the middle of a batch");
    };
    batch = (1..=3).map(|number| event("d", number)).collect();
    fill(harness, &mut batch[1], max + 1);
    let outcomes = publish(&*publisher, &batch).await;
    assert!(outcomes[0].is_ok() && outcomes[1].is_err() && outcomes[2].is_err(), "{outcomes:?}");
    let arrived = arrived_ids(&harness.arrived(61).await);
    assert!(!arrived.contains(&batch[2].event_id.to_string()), "event sent after its predecessor failed");
}

/// If the publisher declares `deduplicates`, a repeated send is dropped; otherwise it is delivered. The receipt
/// marks it as a duplicate only if the harness claims `reports_duplicates`.
pub async fn deduplication_matches_declared_capability(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let batch = [event("one", 1)];
    publish_all(&*publisher, &batch).await;
    let again = publish(&*publisher, &batch).await.remove(0).expect("a duplicate must not fail");
    let marker = [event("two", 2)];
    publish_all(&*publisher, &marker).await;
    let copies = if harness.claims().deduplicates { 1 } else { 2 };
    let arrived = arrived_ids(&harness.arrived(copies + 1).await);
    let id = batch[0].event_id.to_string();
    assert_eq!(arrived.iter().filter(|arrived| **arrived == id).count(), copies);
    let is_reported = harness.claims().deduplicates && harness.reports_duplicates();
    assert_eq!(again, if is_reported { Receipt::duplicate() } else { Receipt::confirmed() });
}

/// Concurrent calls of different sizes each return their own outcomes.
pub async fn concurrent_publishes_deliver_every_event(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let batches: Vec<_> = (0..workload(10, 20, 40)).map(|call| events(if call % 10 == 0 { 120 } else { 3 })).collect();
    let mut calls = tokio::task::JoinSet::new();
    for batch in batches.clone() {
        let publisher = std::sync::Arc::clone(&publisher);
        calls.spawn(async move { publish_all_despite_throttling(&*publisher, &batch).await });
    }
    while let Some(call) = calls.join_next().await {
        call.expect("a concurrent call panicked");
    }
    let sent = ids(batches.iter().flatten());
    assert_eq!(sorted(arrived_ids(&harness.arrived(sent.len()).await)), sorted(sent));
}

/// An ordered batch acknowledges a prefix of each aggregate's events and stores nothing else. An oversized event ends
/// its aggregate's prefix and affects no other aggregate.
pub async fn ordered_batch_stores_prefix_of_each_aggregate(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    let mut pending: Vec<_> =
        (0..).zip("aaaaabbbbbccccc".chars()).map(|(number, key)| event(&key.to_string(), number)).collect();
    let oversized = harness.claims().max_event_bytes.map(|max| {
        fill(harness, &mut pending[7], max + 1);
        pending[7].id
    });
    let mut acknowledged = Vec::new();
    while !pending.is_empty() {
        let outcomes = publish_as_relay(&*publisher, &pending).await;
        let (mut stopped, mut blocked, mut deferred) = (Vec::new(), None, Vec::new());
        for (event, outcome) in pending.into_iter().zip(outcomes) {
            let is_behind = stopped.contains(&event.aggregate_id);
            match outcome {
                Ok(_) if !is_behind => {
                    acknowledged.push(event);
                    continue;
                }
                Err(error) if Some(event.id) == oversized && !error.is_deferred() && !is_behind => {
                    blocked = Some(event.aggregate_id.clone());
                }
                Err(error) if error.is_deferred() || is_behind => deferred.push(event.clone()),
                other => panic!("event {}: {other:?}", event.id),
            }
            stopped.push(event.aggregate_id);
        }
        deferred.retain(|event| Some(&event.aggregate_id) != blocked.as_ref());
        pending = deferred;
    }
    assert_eq!(acknowledged.len(), if oversized.is_some() { 12 } else { 15 });
    let mut arrived = harness.arrived(acknowledged.len()).await;
    arrived.sort_by_key(|message| message.headers["aggregate-id"].clone());
    acknowledged.sort_by_key(|event| event.id);
    assert_eq!(arrived_ids(&arrived), ids(&acknowledged));
}

/// Publishes an ordered batch. Unless the publisher accepts one, only each aggregate's first event is sent, and the
/// others are deferred.
async fn publish_as_relay(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    if events.iter().any(|event| publisher.accepts_ordered_batches(event)) {
        return publish(publisher, &ordered(events)).await;
    }

    let mut aggregates = HashSet::new();
    let firsts: Vec<usize> =
        (0..events.len()).filter(|&index| aggregates.insert(&events[index].aggregate_id)).collect();
    let batch: Vec<Envelope> = firsts.iter().map(|&index| events[index].clone()).collect();

    let mut outcomes = vec![Err(PublishError::deferred()); events.len()];
    for (index, outcome) in firsts.into_iter().zip(publish(publisher, &batch).await) {
        outcomes[index] = outcome;
    }
    outcomes
}
