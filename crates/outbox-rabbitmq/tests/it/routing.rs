//! Routing and unroutable messages. The broker acks an unroutable message, but by default the publish must fail.

use lapin::types::AMQPValue;
use outbox_core::{Envelope, ErrorKind, Publisher, Receipt};
use outbox_fixtures::tier::workload;
use outbox_rabbitmq::{OnUnroutable, RabbitMqPublisher};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, EVENT_TYPE};

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, publish, publish_until_confirmed, shared_url};

/// With 100 messages in flight, lapin can attach a return to another message's confirm, so returns must be matched by
/// message ID. Trying many positions with persistent messages makes that mismatch certain to occur.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_unroutable_event_of_a_batch_fails() {
    let url = shared_url();
    for kind in Kind::ALL {
        let broker = Broker::bound(&url, kind).await;
        let publisher = broker.publisher();
        for unroutable in (0..100).step_by(workload(33, 14, 7)) {
            let mut batch = events(100);
            batch[unroutable].event_type = "chnaged".to_owned();
            let outcomes = publish(&publisher, &batch).await;
            for (index, outcome) in outcomes.iter().enumerate() {
                assert_eq!(
                    outcome.is_ok(),
                    index != unroutable,
                    "{kind:?}: event {index}, unroutable {unroutable}: {outcome:?}"
                );
            }
            let error = error(&outcomes[unroutable]);
            assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some("suite.chnaged")));
            assert_eq!(error.topic(), Some(&*publisher.topic(&batch[unroutable])));
            assert!(error.report().contains("NO_ROUTE (312)"), "{}", error.report());
            batch.remove(unroutable);
            assert_eq!(arrived_ids(&broker.take().await), ids(&batch));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unroutable_events_are_identified_across_concurrent_calls() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Quorum).await;
    let publisher = std::sync::Arc::new(broker.publisher());
    let mut calls = tokio::task::JoinSet::new();
    for (call, unroutable) in (0..workload(9, 30, 30)).zip([0, 1, 2].into_iter().cycle()) {
        let publisher = std::sync::Arc::clone(&publisher);
        calls.spawn(async move {
            let mut batch = events(20 + call);
            batch.iter_mut().skip(unroutable).step_by(3).for_each(|event| event.event_type = "astray".into());
            let outcomes = publish(&*publisher, &batch).await;
            for (event, outcome) in batch.iter().zip(&outcomes) {
                assert_eq!(outcome.is_ok(), event.event_type == EVENT_TYPE, "{outcome:?}");
            }
            batch.retain(|event| event.event_type == EVENT_TYPE);
            batch
        });
    }
    let routed: Vec<Envelope> = calls.join_all().await.into_iter().flatten().collect();
    assert_eq!(arrived_ids(&broker.take().await), ids(&routed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_fails_while_exchange_has_no_binding() {
    let url = shared_url();
    let broker = Broker::bare(&url).await;
    broker.declare_exchange(&[]).await;
    broker.declare_queue(Kind::Classic, &[]).await;
    let publisher = broker.publisher();
    publisher.check().await.unwrap();
    let batch = events(20);
    for outcome in publish(&publisher, &batch).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Misconfigured);
    }
    let key = format!("{AGGREGATE_TYPE}.{EVENT_TYPE}");
    broker.bind(&key).await;
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    assert_eq!(arrived_ids(&broker.take().await), ids(&batch), "the first attempt must not have been queued");

    broker.unbind(&key).await;
    for outcome in publish(&publisher, &batch).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Misconfigured);
    }
    broker.bind(&key).await;
    publish_until_confirmed(&publisher, &batch[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_succeeds_through_alternate_exchange_with_bound_queue() {
    let url = shared_url();
    let broker = Broker::bare(&url).await;
    let alternate = format!("{}-alternate", broker.exchange);
    broker.declare_fanout_exchange(&alternate).await;
    broker.declare_exchange(&[("alternate-exchange", AMQPValue::LongString(alternate.as_str().into()))]).await;
    broker.declare_queue(Kind::Classic, &[]).await;
    let publisher = broker.publisher();
    let batch = events(20);
    for outcome in publish(&publisher, &batch).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Misconfigured);
    }
    broker.bind_to(&alternate, "").await;
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    assert_eq!(arrived_ids(&broker.take().await), ids(&batch));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_exchange_routes_by_queue_name() {
    let url = shared_url();
    let broker = Broker::bare(&url).await;
    broker.declare_queue(Kind::Classic, &[]).await;
    let mut config = broker.config().with_topic(&broker.queue);
    config.exchange = String::new();
    let publisher = RabbitMqPublisher::connect(config).unwrap();
    publisher.check().await.unwrap();
    let batch = events(3);
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    assert_eq!(arrived_ids(&broker.take().await), ids(&batch));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_unroutable_rejects_or_drops_only_the_returned_event() {
    let broker = Broker::bound(&shared_url(), Kind::Classic).await;
    for (policy, expected) in
        [(OnUnroutable::DeadLetter, Err(ErrorKind::Rejected)), (OnUnroutable::Drop, Ok(Receipt::dropped()))]
    {
        let publisher = RabbitMqPublisher::connect(broker.config().with_on_unroutable(policy)).unwrap();
        let mut batch = events(3);
        batch[1].event_type = "viewed".to_owned();
        let outcomes = publish(&publisher, &batch).await;
        assert!(outcomes[1].as_ref().err().is_none_or(outbox_core::PublishError::is_dead_letter));
        let outcomes: Vec<_> = outcomes.into_iter().map(|outcome| outcome.map_err(|error| error.kind())).collect();
        assert_eq!(outcomes, [Ok(Receipt::confirmed()), expected, Ok(Receipt::confirmed())]);
        batch.remove(1);
        assert_eq!(arrived_ids(&broker.take().await), ids(&batch));
    }
}
