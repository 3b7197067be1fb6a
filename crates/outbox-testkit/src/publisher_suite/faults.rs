//! Checks against a broker that is unavailable, hangs or loses acknowledgements.

use outbox_core::{Envelope, ErrorKind, Publisher};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Fault, HIGH_LATENCY, IMPATIENCE, PATIENCE, PublisherHarness, RETRY_PAUSE, arrived_ids, assert_all,
    assert_delivered, event, events, ids, is_transient, not_claimed, partly_not_claimed, publish, publish_all,
    publish_until_confirmed, sorted,
};
use crate::tier::workload;

/// If the broker is unavailable from the start, nothing is sent, and both `publish` and `check` fail as `Unavailable`.
pub async fn unreachable_broker_returns_unavailable(harness: &dyn PublisherHarness) {
    if !harness.set_fault(Fault::Refuse).await {
        return not_claimed("fault injection");
    }
    let publisher = harness.impatient().await;
    assert_all(&publish(&*publisher, &events(20)).await, ErrorKind::Unavailable);
    if harness.implements_check() {
        let error = publisher.check().await.expect_err("the broker is unavailable");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    } else {
        partly_not_claimed("a health check");
    }
    harness.set_fault(Fault::None).await;
    let batch = events(1);
    publish_until_confirmed(&*publisher, &batch[0]).await;
    let mut arrived = arrived_ids(&harness.arrived(1).await);
    arrived.dedup(); // an attempt that timed out may also have been delivered
    assert_eq!(arrived, ids(&batch), "nothing may be sent during the outage");
}

/// When the broker becomes unavailable, the first call may be unconfirmed. After `check` has failed, nothing more is
/// sent.
pub async fn lost_connection_is_never_reported_as_success(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    for event in &events(3) {
        publish_until_confirmed(&*publisher, event).await;
    }
    if !harness.set_fault(Fault::Refuse).await {
        return not_claimed("fault injection");
    }
    for outcome in publish(&*publisher, &events(20)).await {
        let kind = outcome.expect_err("the broker is unavailable").kind();
        assert!(matches!(kind, ErrorKind::Unavailable | ErrorKind::Unconfirmed), "{kind}");
    }
    if harness.implements_check() {
        publisher.check().await.expect_err("the broker is unavailable");
    }
    assert_all(&publish(&*publisher, &events(20)).await, ErrorKind::Unavailable);
}

/// Every event whose acknowledgement is lost is unconfirmed.
pub async fn lost_acknowledgement_returns_unconfirmed(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    let started = Instant::now();
    loop {
        let Some(batch) = publish_unconfirmed(harness, &*publisher, Fault::CutReplies).await else {
            return not_claimed("fault injection");
        };
        let sent = sorted(ids(&batch));
        let arrived = arrivals_of(harness, &sent).await;
        if arrived.len() >= sent.len() {
            assert_eq!(sorted(arrived), sent, "each unconfirmed event must arrive once");
            return;
        }

        // The timeout expired before every event was written, so it was not only acknowledgements that were lost.
        assert!(started.elapsed() < PATIENCE, "the unconfirmed events must have been delivered");
        harness.set_fault(Fault::None).await;
    }
}

/// Returns the deliveries of these events, once there are as many or [`IMPATIENCE`] has elapsed.
async fn arrivals_of(harness: &dyn PublisherHarness, sent: &[String]) -> Vec<String> {
    let started = Instant::now();
    loop {
        let mut arrived = arrived_ids(&harness.arrived(1).await);
        arrived.retain(|id| sent.contains(id));
        if arrived.len() >= sent.len() || started.elapsed() >= IMPATIENCE {
            return arrived;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Injects the fault once the publisher is connected, and returns a batch whose events were all reported as unconfirmed.
/// The fault stays in place. Returns `None` if the harness cannot inject it.
///
/// On a slow machine, a short timeout can expire before an event is sent. A publisher may report that, if it is true.
/// The call can also outlast [`IMPATIENCE`]. The fault is then injected again for another batch.
async fn publish_unconfirmed(
    harness: &dyn PublisherHarness,
    publisher: &dyn Publisher,
    fault: Fault,
) -> Option<Vec<Envelope>> {
    let started = Instant::now();
    let mut unsent = Vec::new();
    loop {
        publish_until_confirmed(publisher, &event("one", 1)).await;
        if !harness.set_fault(fault).await {
            return None;
        }

        let batch = events(20);
        let called = Instant::now();
        let outcomes = publish(publisher, &batch).await;
        let took = called.elapsed();

        let unsent_before = unsent.len();
        for (event, outcome) in batch.iter().zip(&outcomes) {
            let error = outcome.as_ref().expect_err("no event can be acknowledged during the fault");
            assert!(is_transient(error), "expected a transient error: {}", error.report());
            if error.kind() != ErrorKind::Unconfirmed {
                unsent.push(event.event_id.to_string());
            }
        }

        if !unsent.is_empty() {
            let arrived = arrived_ids(&harness.arrived(1).await);
            assert!(!unsent.iter().any(|id| arrived.contains(id)), "a delivered event was reported as not sent");
        }
        if unsent.len() == unsent_before && took < IMPATIENCE {
            return Some(batch);
        }

        assert!(
            started.elapsed() < PATIENCE,
            "expected only unconfirmed events within {IMPATIENCE:?}; got {outcomes:?} after {took:?}"
        );
        harness.set_fault(Fault::None).await;
    }
}

/// If the broker keeps connections open but stops responding, `publish` reports every event as `Unconfirmed` within
/// `IMPATIENCE` (10 s).
pub async fn unresponsive_broker_times_out_as_unconfirmed(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    if publish_unconfirmed(harness, &*publisher, Fault::Blackhole).await.is_none() {
        return not_claimed("fault injection");
    }
    let check = timeout(PATIENCE, publisher.check()).await.expect("the check must be bounded");
    if harness.implements_check() && harness.check_awaits_response() {
        assert_eq!(check.expect_err("the broker hangs").kind(), ErrorKind::Unavailable);
    }
}

/// With high latency and default timeouts, every event is acknowledged and none is sent twice.
pub async fn publish_succeeds_with_high_latency(harness: &dyn PublisherHarness) {
    if !harness.set_fault(Fault::Latency(HIGH_LATENCY)).await {
        return not_claimed("fault injection");
    }
    let publisher = harness.publisher().await;
    let mut sent = events(20);
    publish_all(&*publisher, &sent).await;
    publisher.check().await.expect("latency must not fail the health check");
    let more = events(20);
    publish_all(&*publisher, &more).await;
    sent.extend(more);
    assert_eq!(
        sorted(arrived_ids(&harness.arrived(sent.len()).await)),
        sorted(ids(&sent)),
        "each event must arrive once"
    );
}

/// The publisher recovers from each fault, and does not attribute earlier responses to later events.
pub async fn publisher_reconnects_after_network_faults(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    let mut confirmed = events(1);
    publish_until_confirmed(&*publisher, &confirmed[0]).await;
    for fault in [Fault::Refuse, Fault::CutReplies, Fault::Blackhole] {
        if !harness.set_fault(fault).await {
            return not_claimed("fault injection");
        }
        for outcome in publish(&*publisher, &events(5)).await {
            outcome.expect_err("no event can be acknowledged during the fault");
        }
        harness.set_fault(Fault::None).await;
        let after = events(workload(5, 10, 20));
        for event in &after {
            publish_until_confirmed(&*publisher, event).await;
        }
        confirmed.extend(after);
    }
    assert_delivered(harness, &confirmed).await;
}

/// An outage is never reported as the definite failure of an event, whether the event is sent in a batch or alone.
/// Earlier failures do not affect `check`. See [Blame](outbox_core::Publisher#blame).
pub async fn outage_is_not_reported_as_event_failure(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    publish_until_confirmed(&*publisher, &event("one", 1)).await;
    if !harness.set_fault(Fault::Refuse).await {
        return not_claimed("fault injection");
    }
    assert_no_blame(&*publisher).await;
    harness.set_fault(Fault::None).await;
    let Some(publisher) = harness.failing().await else { return partly_not_claimed("errors without a known cause") };
    assert_no_blame(&*publisher).await;
    publisher.check().await.expect("the destination is reachable");
}

async fn assert_no_blame(publisher: &dyn Publisher) {
    for count in [5, 1] {
        for outcome in publish(publisher, &events(count)).await {
            let error = outcome.expect_err("the destination fails");
            let blames_event =
                error.kind() == ErrorKind::Rejected || error.kind() == ErrorKind::Failed && !error.is_ambiguous();
            assert!(!blames_event, "an outage must not use attempts: {error}");
        }
    }
}
