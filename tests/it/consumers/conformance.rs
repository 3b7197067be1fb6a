//! Every subscriber passes the same suite.

use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_testkit::memory::{MemoryLog, MemoryQueue};
use outbox_testkit::subscriber_suite as suite;

use crate::fixtures::deadline::until;

async fn connected(broker: &str) -> Connected {
    let subscription = Subscription::provision(broker).await;
    Connected(subscription.clone(), subscription.publisher())
}

macro_rules! conformance {
    ($module:ident, $subscription:expr) => {
        mod $module {
            conformance!(@ $subscription, acknowledged_messages_arrive_once_and_unchanged);
            conformance!(@ $subscription, no_message_stops_the_subscriber);
            conformance!(@ $subscription, different_messages_with_one_event_id_all_arrive);
            conformance!(@ $subscription, every_header_arrives_whole);
            conformance!(@ $subscription, successor_of_a_crashed_subscriber_leaves_no_gap);
            conformance!(@ $subscription, concurrent_subscribers_keep_each_aggregates_order);
            conformance!(@ $subscription, equal_foreign_messages_have_different_origins);
            conformance!(@ $subscription, batches_are_bounded_by_bytes);
            conformance!(@ $subscription, progress_and_rewind_agree_with_the_messages);
            conformance!(@ $subscription, recreated_destination_is_read_from_its_beginning);
        }
    };
    (@ $subscription:expr, $check:ident) => {
        #[tokio::test(flavor = "multi_thread")]
        async fn $check() {
            use super::*;
            let subscription = $subscription;
            Box::pin(suite::$check(&subscription)).await;
        }
    };
}

conformance!(memory, MemoryQueue::new());
conformance!(rabbitmq, connected("rabbitmq").await);
conformance!(rabbitmq_quorum, connected("rabbitmq-quorum").await);
conformance!(nats, connected("nats").await);
conformance!(kafka, connected("kafka").await);
conformance!(redis, connected("redis").await);
conformance!(sqs, connected("sqs").await);

/// The simulation's broker carries no real messages, so only the checks of order and positions apply.
mod memory_log {
    conformance!(@ MemoryLog::default(), successor_of_a_crashed_subscriber_leaves_no_gap);
    conformance!(@ MemoryLog::default(), concurrent_subscribers_keep_each_aggregates_order);
    conformance!(@ MemoryLog::default(), progress_and_rewind_agree_with_the_messages);
    conformance!(@ MemoryLog::default(), recreated_destination_is_read_from_its_beginning);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_destination_is_named_on_rabbitmq_nats_kafka_redis_and_sqs() {
    for broker in ["rabbitmq", "nats", "kafka", "redis", "sqs"] {
        let existing = Subscription::provision(broker).await;
        existing.subscriber().check_subscription().await.unwrap();
        let mut subscriber = Subscription { name: format!("absent{}", existing.name), ..existing }.subscriber();
        // The first event creates a Redis stream.
        let checked = subscriber.check_subscription().await;
        assert_eq!(
            checked.as_ref().is_err_and(|error| error.to_string().contains("absent")),
            broker != "redis",
            "{checked:?}"
        );
        until(broker, async || {
            let error = subscriber.receive(1).await.err();
            error.inspect(|error| println!("{error}")).is_some_and(|error| error.to_string().contains("absent"))
        })
        .await;
    }
}
