//! The health check: verifies that the cluster responds and, optionally, that a topic is usable.

use std::collections::HashSet;

use krafka::KrafkaError;
use krafka::admin::DescribeClusterOptions;
use krafka::error::ErrorCode;
use outbox_core::{ErrorKind, PublishError};

use crate::config::KafkaConfig;
use crate::connection::{Session, TopicVerifier, with_timeout};
use crate::hedge::hedged;

/// Health checks look up this topic on brokers without `DescribeCluster`. It does not need to exist.
const PROBE_TOPIC: &str = "outbox-health-check";

/// Checks that the cluster responds, without requiring any permission or topic.
pub(crate) async fn check_cluster(session: &Session, config: &KafkaConfig) -> Result<(), PublishError> {
    let result = probe_cluster(session, config).await;
    let may_be_unsupported = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Misconfigured);
    if !may_be_unsupported {
        return result;
    }

    // The broker may not support `DescribeCluster`. The client detects that without sending a request, so look up a
    // topic instead to find out whether the cluster responds.
    match probe_topic(session, PROBE_TOPIC, config).await {
        // An error that names the topic, such as that it does not exist, came from the cluster.
        Err(error) if error.topic().is_some() => Ok(()),
        result => result,
    }
}

/// Describes the cluster, and records in the session whether it responded.
pub(crate) async fn probe_cluster(session: &Session, config: &KafkaConfig) -> Result<(), PublishError> {
    let request = describe_cluster(session, config);
    let result = with_timeout(request, config.connect_timeout, "the cluster health check failed").await;

    record_health(session, &result);
    result
}

/// Describes `topic`, and records in the session whether the cluster responded.
pub(crate) async fn probe_topic(session: &Session, topic: &str, config: &KafkaConfig) -> Result<(), PublishError> {
    let result = describe_topic(session, topic, config).await;

    record_health(session, &result);
    result
}

async fn describe_cluster(session: &Session, config: &KafkaConfig) -> krafka::Result<()> {
    let options = DescribeClusterOptions::default().timeout(config.connect_timeout);
    match hedged(|| session.admin.describe_cluster(options.clone())).await {
        // A denied `DescribeCluster` counts as success: publishing does not need that permission, and the denial proves
        // that the cluster responds.
        Ok(_) | Err(KrafkaError::Broker { code: ErrorCode::ClusterAuthorizationFailed, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn describe_topic(session: &Session, topic: &str, config: &KafkaConfig) -> Result<(), PublishError> {
    let described = TopicVerifier { session, config }.fetch_partition_counts(&HashSet::from([topic])).await;
    for (_, partition_count) in described {
        partition_count?;
    }
    Ok(())
}

fn record_health(session: &Session, result: &Result<(), PublishError>) {
    match result {
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            session.require_probe();
            // The fault may be in this client, such as an expired login or an outdated list of brokers.
            session.mark_broken();
        }
        _ => session.clear_probe_requirement(),
    }
}
