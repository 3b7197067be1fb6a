//! Keeps the client's partition counts equal to the cluster's.
//!
//! The client assigns a key to a partition by the partition count that it has cached, and never refreshes that count by
//! itself. Verifying a topic compares that count with the cluster's, and makes the client reload it if they
//! differ. The session lists the verified topics. A publish verifies any other, and a background task updates the list.

use std::collections::{HashMap, HashSet};

use futures_util::FutureExt as _;
use krafka::KrafkaError;
use krafka::admin::{DescribeTopicsOptions, ListTopicsOptions, TopicDescription};
use krafka::producer::Producer;
use outbox_core::{ErrorKind, PublishError};
use tokio::time::{Instant, timeout};

use super::producers::ProducerKind;
use super::session::{QUOTA_EXCEEDED, Session, with_timeout};
use crate::config::KafkaConfig;
use crate::error::{Stage, classify, unavailable, with_remedy};
use crate::hedge::hedged;

pub(crate) struct TopicVerifier<'a> {
    pub(crate) session: &'a Session,
    pub(crate) config: &'a KafkaConfig,
}

impl TopicVerifier<'_> {
    /// Verifies those of `topics` that need it. Returns the topics that cannot be used, each with its error.
    pub(crate) async fn verify_for_publish<'t>(
        &self,
        topics: impl IntoIterator<Item = &'t str>,
    ) -> HashMap<String, PublishError> {
        let requested_at = Instant::now();
        let mut unverified = HashSet::new();
        for topic in topics {
            let is_verified = self.session.verified_topics().use_if_verified(topic, requested_at);
            if !is_verified {
                unverified.insert(topic);
            }
        }
        if unverified.is_empty() {
            return HashMap::new();
        }

        let mut unusable = HashMap::new();
        for (topic, cluster_count) in self.fetch_partition_counts(&unverified).await {
            let verified = match cluster_count {
                Ok(count) => self.align_client(&topic, count).await,
                Err(error) => Err(error),
            };

            match verified {
                Ok(()) => self.session.verified_topics().insert(topic, requested_at),
                Err(error) => {
                    unusable.insert(topic, error);
                }
            }
        }
        unusable
    }

    /// Forgets idle topics, and compares the partition counts of the others with the cluster's.
    ///
    /// A topic whose count has changed no longer counts as verified, so the next publish looks it up. If the cluster
    /// does not respond, nothing changes, because the partition leaders may still be available.
    pub(super) async fn reverify_active(&self) {
        let requested_at = Instant::now();
        let active = self.session.verified_topics().retain_active(Instant::now());
        let Ok(found) = self.request_metadata(&active).await else { return };
        // All producers share the client's metadata. This one is asked because it exists from the start.
        let Some(producer) = self.session.producers.get(ProducerKind::Batched) else { return };

        for (topic, described) in found {
            let client_count = cached_partition_count(&producer, &topic);
            match described {
                Ok(described) if client_count == Some(described.partitions.len()) => {
                    self.session.verified_topics().mark_verified(&topic, requested_at);
                }
                // The broker was unreachable, which does not show that the count has changed.
                Err(error) if classify(&error, Stage::Preparing).kind == ErrorKind::Unavailable => {}
                _ => self.session.invalidate_topic(&topic),
            }
        }
    }

    /// Asks the cluster for the partition count of each topic. If the request fails, every topic gets its error.
    pub(crate) async fn fetch_partition_counts(
        &self,
        topics: &HashSet<&str>,
    ) -> Vec<(String, Result<usize, PublishError>)> {
        let topics: Vec<String> = topics.iter().copied().map(str::to_owned).collect();
        let found = match self.request_metadata(&topics).await {
            Ok(found) => found,
            Err(error) => {
                self.session.require_probe();
                let error = self.attribute_to_quota(error);
                return topics.into_iter().map(|topic| (topic, Err(error.clone()))).collect();
            }
        };

        let mut counts = Vec::with_capacity(found.len());
        for (topic, described) in found {
            let count = match described {
                Ok(described) => Ok(described.partitions.len()),
                Err(error) => Err(self.on_topic_error(&topic, error)),
            };
            counts.push((topic, count));
        }
        counts
    }

    /// Requests the metadata of `topics`. For an empty list, the client sends nothing.
    async fn request_metadata(
        &self,
        topics: &[String],
    ) -> Result<HashMap<String, krafka::Result<TopicDescription>>, PublishError> {
        let options = DescribeTopicsOptions::default().timeout(self.config.connect_timeout);
        // `hedged` repeats a request that stays unanswered, in case it went to an unresponsive broker.
        let request = hedged(|| self.session.admin.describe_topics(topics, options.clone()));
        with_timeout(request, self.config.connect_timeout, "cannot fetch topic metadata").await
    }

    /// Makes the client use `cluster_count` as the partition count of `topic`, or fails.
    async fn align_client(&self, topic: &str, cluster_count: usize) -> Result<(), PublishError> {
        let producer = self.session.producer(ProducerKind::Batched, self.config).await?;

        let reloading = self.reload_if_different(&producer, topic, cluster_count);
        match timeout(self.config.connect_timeout, reloading).await {
            Ok(Ok(client_count)) if client_count == cluster_count => Ok(()),
            // The reload has reached a broker with another count. `Throttled` pauses only this topic until they agree.
            Ok(Ok(_)) => {
                let detail = format!("brokers disagree about the partition count of topic `{topic}`; nothing was sent");
                Err(PublishError::new(ErrorKind::Throttled, detail).with_topic(topic))
            }
            Ok(Err(error)) => Err(self.on_topic_error(topic, error)),
            Err(_elapsed) => {
                let detail = format!("cannot fetch topic metadata within {:?}", self.config.connect_timeout);
                Err(self.attribute_to_quota(unavailable(detail)))
            }
        }
    }

    /// Returns the client's partition count of `topic`, after reloading it if it differs from `count`.
    async fn reload_if_different(&self, producer: &Producer, topic: &str, count: usize) -> krafka::Result<usize> {
        let cached = producer.partitions_for(topic).await?.len();
        if cached == count {
            return Ok(count);
        }

        // `list_topics` is the client's only public call that refreshes its metadata without reading from a partition.
        self.session.admin.list_topics(ListTopicsOptions::default().timeout(self.config.connect_timeout)).await?;
        tracing::warn!(
            topic,
            from = cached,
            to = count,
            "the partition count changed; aggregates move to other partitions"
        );

        Ok(producer.partitions_for(topic).await?.len())
    }

    /// Reports `Unavailable` as `Throttled` while the broker enforces a quota. Such a broker also delays metadata
    /// requests on the same connection, so their timeouts do not indicate an outage.
    fn attribute_to_quota(&self, error: PublishError) -> PublishError {
        if error.kind() != ErrorKind::Unavailable {
            return error;
        }

        let is_throttled = self.session.measure_throttling();
        if is_throttled {
            return PublishError::new(ErrorKind::Throttled, format!("{QUOTA_EXCEEDED}; {}", error.report()));
        }
        error
    }

    /// Updates the session's health and its verified topics after a failed lookup, and returns the error to report.
    fn on_topic_error(&self, topic: &str, error: KrafkaError) -> PublishError {
        self.session.invalidate_topic(topic);

        let classification = classify(&error, Stage::Preparing);
        if classification.kind == ErrorKind::Unavailable {
            self.session.require_probe();
        }
        if !classification.only_topic {
            self.session.mark_broken();
        }

        let detail = format!("topic `{topic}` can't be used");
        let publish_error = PublishError::new(classification.kind, detail).with_source(with_remedy(error));
        if classification.only_topic { publish_error.with_topic(topic) } else { publish_error }
    }
}

/// Returns the partition count of `topic` if the client can tell it without waiting for a broker.
pub(crate) fn cached_partition_count(producer: &Producer, topic: &str) -> Option<usize> {
    match producer.partitions_for(topic).now_or_never() {
        Some(Ok(partitions)) => Some(partitions.len()),
        _ => None,
    }
}
