//! What `check --connect` examines at a built-in broker, beyond the publisher's health check.

use outbox_core::PublishError;

use crate::cli::settings::DestinationSettings;
use crate::cli::settings::table::Support;

/// Returns warnings about a destination, or the reason why it is unusable.
///
/// A publisher that cannot be built has no warnings, because loading the configuration has already reported why.
#[allow(clippy::unused_async, clippy::match_single_binding, reason = "the build may have none of these brokers")]
pub(crate) async fn run(destination: &DestinationSettings) -> Result<Vec<String>, PublishError> {
    let table = &destination.broker;

    // A custom publisher may have taken a built-in broker's name.
    let Support::Enabled { .. } = table.support() else { return Ok(Vec::new()) };

    match table.name() {
        // Warns about topics that cannot take several events of an aggregate in one batch.
        #[cfg(feature = "kafka-base")]
        "kafka" => {
            let built = table.to_options().into_config().and_then(|mut config: outbox_kafka::KafkaConfig| {
                config.format = destination.format.clone();
                crate::url::kafka::publisher(config)
            });
            let Ok(publisher) = built else { return Ok(Vec::new()) };

            let warnings = publisher.unbatched_topics().await;
            outbox_core::Publisher::close(&publisher).await;
            warnings
        }
        #[cfg(feature = "nats")]
        "nats" => match table.to_options().into_config().and_then(outbox_nats::NatsPublisher::connect) {
            Ok(publisher) => nats_warnings(&publisher).await,
            Err(_) => Ok(Vec::new()),
        },
        // Warns about the server's settings.
        #[cfg(feature = "redis")]
        "redis" => match table.to_options().into_config().and_then(outbox_redis::RedisPublisher::connect) {
            Ok(publisher) => publisher.warnings().await,
            Err(_) => Ok(Vec::new()),
        },
        // Fails if Pub/Sub says that the account may not publish.
        #[cfg(feature = "pubsub")]
        "pubsub" => match table.to_options().into_config().and_then(crate::url::pubsub::publisher) {
            Ok(publisher) => publisher.check_permission().await.map(|()| Vec::new()),
            Err(_) => Ok(Vec::new()),
        },
        // Fails unless the endpoint is reachable and speaks HTTP, which detects a wrong port. It sends no event.
        #[cfg(feature = "webhook")]
        "webhook" => match table.to_options().into_config().and_then(outbox_webhook::WebhookPublisher::connect) {
            Ok(publisher) => publisher.examine().await.map(|()| Vec::new()),
            Err(_) => Ok(Vec::new()),
        },
        _ => Ok(Vec::new()),
    }
}

/// Warns about a missing stream or consumer, and about streams that cannot take several events of an aggregate in one
/// batch.
#[cfg(feature = "nats")]
async fn nats_warnings(publisher: &outbox_nats::NatsPublisher) -> Result<Vec<String>, PublishError> {
    let mut warnings = Vec::new();

    warnings.extend(publisher.missing_stream().await?);
    for name in publisher.partly_consumed_streams().await? {
        warnings.push(format!(
            "stream {name:?} has interest retention, so an event waits if no consumer's filter matches its subject; \
             add a durable consumer"
        ));
    }

    warnings.extend(publisher.batching_obstacle().await?);
    for name in publisher.unbatched_streams().await? {
        warnings.push(format!(
            "stream {name:?} gets one event per aggregate and round trip; if aggregates need more, set allow_batched \
             on it, which needs NATS 2.14"
        ));
    }

    Ok(warnings)
}
