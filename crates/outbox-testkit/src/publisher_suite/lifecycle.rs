//! Checks of capabilities, cancellation, closing and redaction.

use std::sync::Arc;

use outbox_core::{ErrorKind, PublishError};

use super::{
    Fault, PATIENCE, PublisherHarness, arrived_ids, assert_all, assert_delivered, events, not_claimed,
    partly_not_claimed, publish, publish_all, publish_all_despite_throttling,
};
use crate::tier::workload;

/// The publisher declares its documented capabilities, and `check` succeeds against a healthy broker.
pub async fn declared_capabilities_match_documentation(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    // The publish duration follows from the timeouts that the harness has chosen, so it is no claim about the broker.
    let mut claims = harness.claims();
    claims.publish_duration = publisher.capabilities().publish_duration;
    assert_eq!(publisher.capabilities(), claims);
    publisher.check().await.expect("the health check of a healthy broker failed");
    assert!(harness.arrived(0).await.is_empty(), "a health check must not send events");
}

/// Cancelling a call, as a timeout does, does not affect later outcomes.
pub async fn cancelled_publish_does_not_affect_later_calls(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    for polls in 0..8 {
        let batch = events(workload(25, 50, 150));
        let mut call = Box::pin(publisher.publish(&batch));
        for _ in 0..polls {
            if poll_once(call.as_mut()).await {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(call);
    }
    let kept = events(workload(50, 100, 200));
    publish_all_despite_throttling(&*publisher, &kept).await;
    assert_delivered(harness, &kept).await;
}

async fn poll_once<F: Future>(mut future: std::pin::Pin<&mut F>) -> bool {
    std::future::poll_fn(|cx| std::task::Poll::Ready(future.as_mut().poll(cx).is_ready())).await
}

/// `close` is idempotent. Afterwards nothing is sent, and `publish` and `check` return `Unavailable`.
pub async fn closed_publisher_returns_unavailable(harness: &dyn PublisherHarness) {
    if !harness.implements_close() {
        return not_claimed("closing");
    }
    let publisher = harness.publisher().await;
    let sent = events(3);
    publish_all(&*publisher, &sent).await;
    for _ in 0..2 {
        tokio::time::timeout(PATIENCE, publisher.close()).await.expect("close must be bounded");
    }
    assert_all(&publish(&*publisher, &events(3)).await, ErrorKind::Unavailable);
    if harness.implements_check() {
        assert_eq!(publisher.check().await.map_err(|error| error.kind()), Err(ErrorKind::Unavailable));
    }
    assert_eq!(harness.arrived(3).await.len(), 3);

    let unused = harness.publisher().await;
    tokio::time::timeout(PATIENCE, unused.close()).await.expect("close must be bounded");
    assert_all(&publish(&*unused, &events(1)).await, ErrorKind::Unavailable);
}

/// Calls in flight during `close` still return outcomes, and every reported success was delivered.
pub async fn close_flushes_in_flight_events(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;
    publish_all(&*publisher, &events(1)).await;
    let batch = events(workload(100, 250, 500));
    let call = {
        let (publisher, batch) = (Arc::clone(&publisher), batch.clone());
        tokio::spawn(async move { publish(&*publisher, &batch).await })
    };
    tokio::task::yield_now().await;
    tokio::time::timeout(PATIENCE, publisher.close()).await.expect("close must be bounded");
    let outcomes = call.await.expect("the publish call panicked");
    let confirmed = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    let arrived = arrived_ids(&harness.arrived(1 + confirmed).await);
    for (event, outcome) in batch.iter().zip(&outcomes) {
        match outcome {
            Ok(_) => assert!(arrived.contains(&event.event_id.to_string()), "acknowledged but not delivered"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.report()),
        }
    }
}

/// Neither `Debug` nor any error shows a secret or a payload.
pub async fn errors_and_debug_output_redact_secrets(harness: &dyn PublisherHarness) {
    const MARKER: &str = "payload-that-must-not-be-shown";
    let mut secrets = harness.secrets();
    secrets.push(MARKER.to_owned());
    let mut batch = events(2);
    batch[0].payload = outbox_core::Payload::bytes(MARKER, "text/plain");
    if let Some(max) = harness.claims().max_event_bytes {
        batch[1].payload = outbox_core::Payload::bytes(MARKER.repeat(max / MARKER.len() + 1), "text/plain");
    } else {
        partly_not_claimed("a size limit");
    }
    let publisher = harness.impatient().await;
    let mut output = vec![format!("{publisher:?}"), format!("{publisher:#?}")];
    let mut record_error =
        |error: &PublishError| output.extend([format!("{error:?}"), error.to_string(), error.report()]);
    publish(&*publisher, &batch).await.iter().filter_map(|outcome| outcome.as_ref().err()).for_each(&mut record_error);
    if let Some(lost) = harness.lost().await {
        publish(&*lost, &batch).await.iter().filter_map(|outcome| outcome.as_ref().err()).for_each(&mut record_error);
        if let Err(error) = lost.check().await {
            record_error(&error);
        }
    } else {
        partly_not_claimed("a missing destination");
    }
    if harness.set_fault(Fault::Refuse).await {
        let outcomes = publish(&*publisher, &batch).await;
        outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).for_each(&mut record_error);
        if let Err(error) = publisher.check().await {
            record_error(&error);
        }
    } else {
        partly_not_claimed("fault injection");
    }
    for text in output {
        for secret in &secrets {
            assert!(!text.contains(secret.as_str()), "output leaks `{secret}`: {text}");
        }
    }
}
