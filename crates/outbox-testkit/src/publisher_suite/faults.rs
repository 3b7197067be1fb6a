//! Checks against a broker that is unavailable, hangs or loses acknowledgements.

use outbox_core::{ErrorKind, Publisher};

use super::{
    Fault, HIGH_LATENCY, IMPATIENCE, PublisherHarness, arrived_ids, assert_all, event, events, ids, not_claimed,
    partly_not_claimed, publish_all, publish_until_confirmed, publish_within, sorted,
};

/// If the broker is unavailable from the start, nothing is sent, and both `publish` and `check` fail as `Unavailable`.
/// `publish` must return within `IMPATIENCE` (10 s).
#[doc(alias = "unreachable_broker_returns_unavailable")]
pub async fn a_broker_that_is_away_is_unavailable(harness: &dyn PublisherHarness) {
    if !harness.set_fault(Fault::Refuse).await {
        return not_claimed("faults");
    }
    let publisher = harness.impatient().await;
    assert_all(&publish_within(IMPATIENCE, &*publisher, &events(20)).await, ErrorKind::Unavailable);
    let error = publisher.check().await.expect_err("the broker is unavailable");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    harness.set_fault(Fault::None).await;
    let batch = events(1);
    publish_until_confirmed(&*publisher, &batch[0]).await;
    let mut arrived = arrived_ids(&harness.arrived(1).await);
    arrived.dedup(); // an attempt that timed out may also have been delivered
    assert_eq!(arrived, ids(&batch), "nothing may be sent during the outage");
}

/// When the broker becomes unavailable, the first call may be unconfirmed. After `check` has failed, nothing more is
/// sent.
#[doc(alias = "lost_connection_is_never_reported_as_success")]
pub async fn a_broker_that_goes_away_is_never_a_success(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    for event in &events(3) {
        publish_until_confirmed(&*publisher, event).await;
    }
    if !harness.set_fault(Fault::Refuse).await {
        return not_claimed("faults");
    }
    for outcome in publish_within(IMPATIENCE, &*publisher, &events(20)).await {
        let kind = outcome.expect_err("the broker is unavailable").kind();
        assert!(matches!(kind, ErrorKind::Unavailable | ErrorKind::Unconfirmed), "{kind}");
    }
    publisher.check().await.expect_err("the broker is unavailable");
    assert_all(&publish_within(IMPATIENCE, &*publisher, &events(20)).await, ErrorKind::Unavailable);
}

/// Every event whose acknowledgement is lost is unconfirmed.
#[doc(alias = "lost_acknowledgement_returns_unconfirmed")]
pub async fn a_cut_reply_is_unconfirmed(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    let first = event("one", 1);
    publish_until_confirmed(&*publisher, &first).await;
    // The number of deliveries so far. It can exceed one if an attempt timed out but was still delivered.
    let before = harness.arrived(1).await.len();
    if !harness.set_fault(Fault::CutReplies).await {
        return not_claimed("faults");
    }
    let batch = events(20);
    assert_all(&publish_within(IMPATIENCE, &*publisher, &batch).await, ErrorKind::Unconfirmed);
    let mut arrived = arrived_ids(&harness.arrived(before + batch.len()).await);
    arrived.retain(|id| *id != first.event_id.to_string());
    assert_eq!(sorted(arrived), sorted(ids(&batch)), "the unconfirmed events must have been delivered");
}

/// If the broker keeps connections open but stops responding, `publish` reports every event as `Unconfirmed` within
/// `IMPATIENCE` (10 s).
#[doc(alias = "unresponsive_broker_times_out_as_unconfirmed")]
pub async fn a_broker_that_hangs_is_unconfirmed_in_time(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    publish_until_confirmed(&*publisher, &event("one", 1)).await;
    if !harness.set_fault(Fault::Blackhole).await {
        return not_claimed("faults");
    }
    assert_all(&publish_within(IMPATIENCE, &*publisher, &events(20)).await, ErrorKind::Unconfirmed);
    let check = tokio::time::timeout(IMPATIENCE, publisher.check()).await.expect("the check must be bounded");
    if harness.check_awaits_response() {
        assert_eq!(check.expect_err("the broker hangs").kind(), ErrorKind::Unavailable);
    }
}

/// With high latency and default timeouts, every event is acknowledged and none is sent twice.
#[doc(alias = "publish_succeeds_with_high_latency")]
pub async fn a_slow_broker_still_confirms(harness: &dyn PublisherHarness) {
    if !harness.set_fault(Fault::Latency(HIGH_LATENCY)).await {
        return not_claimed("faults");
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
#[doc(alias = "publisher_reconnects_after_network_faults")]
pub async fn it_recovers_without_being_rebuilt(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    let mut confirmed = events(1);
    publish_until_confirmed(&*publisher, &confirmed[0]).await;
    for fault in [Fault::Refuse, Fault::CutReplies, Fault::Blackhole] {
        if !harness.set_fault(fault).await {
            return not_claimed("faults");
        }
        for outcome in publish_within(IMPATIENCE, &*publisher, &events(5)).await {
            outcome.expect_err("no event can be acknowledged during the fault");
        }
        harness.set_fault(Fault::None).await;
        let after = events(20);
        for event in &after {
            publish_until_confirmed(&*publisher, event).await;
        }
        confirmed.extend(after);
    }
    let arrived = arrived_ids(&harness.arrived(confirmed.len()).await);
    for id in ids(&confirmed) {
        assert!(arrived.contains(&id), "acknowledged but not delivered: {id}");
    }
}

/// An outage is never reported as the definite failure of an event, whether the event is sent in a batch or alone.
/// Earlier failures do not affect `check`. See [Blame](outbox_core::Publisher#blame).
#[doc(alias = "outage_is_not_reported_as_event_failure")]
pub async fn an_outage_blames_no_event(harness: &dyn PublisherHarness) {
    let publisher = harness.impatient().await;
    publish_until_confirmed(&*publisher, &event("one", 1)).await;
    if !harness.set_fault(Fault::Refuse).await {
        return not_claimed("faults");
    }
    assert_no_blame(&*publisher).await;
    harness.set_fault(Fault::None).await;
    let Some(publisher) = harness.failing().await else { return partly_not_claimed("unexplained errors") };
    assert_no_blame(&*publisher).await;
    publisher.check().await.expect("the destination is reachable");
}

async fn assert_no_blame(publisher: &dyn Publisher) {
    for count in [5, 1] {
        for outcome in publish_within(super::PATIENCE, publisher, &events(count)).await {
            let error = outcome.expect_err("the destination fails");
            let blames_event =
                error.kind() == ErrorKind::Rejected || error.kind() == ErrorKind::Failed && !error.is_ambiguous();
            assert!(!blames_event, "an outage must not use attempts: {error}");
        }
    }
}
