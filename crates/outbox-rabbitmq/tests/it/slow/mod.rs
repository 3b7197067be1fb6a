//! Fault scenarios, and tests that start a private broker.

mod auth;
mod backpressure;
mod limits;
mod outages;
#[cfg(feature = "subscriber")]
mod subscriber_faults;
#[cfg(feature = "tls")]
mod tls;

use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;

/// Adds a user and lowers the size limit in one call, because each `rabbitmqctl` starts an Erlang VM. RabbitMQ 3.10 reads
/// the limit from the application environment; RabbitMQ 4 caches it in a persistent term.
const SETUP: &str = r#"
    ok = rabbit_auth_backend_internal:add_user(<<"reader">>, <<"hunter2">>, <<"test">>),
    ok = rabbit_auth_backend_internal:set_permissions(<<"reader">>, <<"/">>, <<"^$">>, <<"^$">>, <<".*">>, <<"test">>),
    application:set_env(rabbit, max_message_size, 50000),
    persistent_term:put(max_message_size, 50000)."#;

/// The scenarios share one node, because each start uses a CPU for several seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_alarms_and_size_limit_on_private_broker() {
    let node = tokio::task::block_in_place(|| require("amqp", RabbitMq::start()));
    tokio::task::block_in_place(|| node.ctl(&["eval", SETUP])).unwrap();
    #[cfg(feature = "subscriber")]
    Box::pin(subscriber_faults::subscriber_needs_only_read_permission(&node)).await;
    Box::pin(backpressure::publishes_are_reported_as_throttled_immediately_while_the_broker_blocks_the_connection(
        &node,
    ))
    .await;
    Box::pin(limits::only_the_event_over_the_broker_size_limit_is_rejected(&node)).await;
}
