//! Reads and caches the maximum batch size of each topic. Ordered batches must stay within it, because the client
//! splits a batch that is too large.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use krafka::admin::{AdminClient, ConfigEntry, ConfigResource, DescribeConfigsOptions};

use crate::config::KafkaConfig;

/// The topic settings that limit the size of a batch. A broker rejects a batch that exceeds either one.
const SETTINGS: [&str; 2] = ["max.message.bytes", "segment.bytes"];

/// The age at which a cached limit is refreshed.
const MAX_AGE: Duration = Duration::from_secs(4);

/// The delay before retrying a failed lookup. The usual cause is a missing privilege, which the broker logs each time.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The cache is cleared when it holds this many topics.
const MAX_TOPICS: usize = 10_000;

/// A cache of each topic's maximum batch size, if known, and the time at which to read it again.
#[derive(Debug, Default)]
pub(crate) struct Limits(Mutex<HashMap<String, (Option<usize>, Instant)>>);

impl Limits {
    fn topics(&self) -> MutexGuard<'_, HashMap<String, (Option<usize>, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the topic has no known limit because a recent lookup failed.
    pub(crate) fn is_unavailable(&self, topic: &str) -> bool {
        self.topics().get(topic).is_some_and(|(limit, due)| limit.is_none() && Instant::now() < *due)
    }

    /// Returns the maximum batch size of each topic, after refreshing stale entries. Omits topics with no known limit.
    pub(crate) async fn get<'t>(
        &self,
        admin: &AdminClient,
        topics: Vec<&'t str>,
        config: &KafkaConfig,
    ) -> HashMap<&'t str, usize> {
        let now = Instant::now();
        let is_due = |topic: &&str| self.topics().get(*topic).is_none_or(|(_, due)| *due <= now);
        let due: Vec<&str> = topics.iter().copied().filter(is_due).collect();
        for (topic, described) in describe(admin, &due, config).await {
            let (limit, mut known) = (described.as_ref().ok().copied().or(config.topic_max_bytes), self.topics());
            if known.len() >= MAX_TOPICS {
                known.clear();
            }
            // A transient error, such as a failover, does not indicate a missing privilege, so it is retried sooner.
            let is_persistent = described.as_ref().is_err_and(|failure| !failure.is_transient);
            let previous = known
                .insert(topic.to_owned(), (limit, Instant::now() + if is_persistent { RETRY_DELAY } else { MAX_AGE }));
            if let (Err(failure), None, None | Some((Some(_), _))) = (described, limit, previous) {
                tracing::info!("{}", failure.advice(topic));
            }
        }
        let known = self.topics();
        topics.into_iter().filter_map(|topic| Some((topic, known.get(topic)?.0?))).collect()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Failure {
    cause: String,
    is_transient: bool,
}

impl Failure {
    fn of(error: &krafka::KrafkaError) -> Self {
        Self { cause: error.to_string(), is_transient: error.is_retriable() }
    }

    pub(crate) fn advice(&self, topic: &str) -> String {
        format!(
            "topic `{topic}` gets one event per aggregate and round trip, because its size limit cannot be read ({}); \
             grant DESCRIBE_CONFIGS on the topic, or set topic_max_bytes to its max.message.bytes",
            self.cause
        )
    }
}

/// Reads each topic's maximum batch size from the cluster, bypassing the cache.
pub(crate) async fn describe<'t>(
    admin: &AdminClient,
    topics: &[&'t str],
    config: &KafkaConfig,
) -> Vec<(&'t str, Result<usize, Failure>)> {
    if topics.is_empty() {
        return Vec::new();
    }
    let options = DescribeConfigsOptions::default()
        .config_names(SETTINGS.map(str::to_owned).into())
        .timeout(config.connect_timeout);
    let described = admin.describe_configs(topics.iter().map(|topic| ConfigResource::topic(*topic)), options).await;
    let limit = |topic: &str| match described.as_ref().map(|topics| topics.get(&ConfigResource::topic(topic))) {
        Err(error) | Ok(Some(Err(error))) => Err(Failure::of(error)),
        Ok(entries) => entries
            .and_then(|entries| smallest_limit(entries.as_ref().ok()?))
            .ok_or_else(|| Failure { cause: "the broker does not report it".to_owned(), is_transient: false }),
    };
    topics.iter().map(|topic| (*topic, limit(topic))).collect()
}

fn smallest_limit(entries: &[ConfigEntry]) -> Option<usize> {
    let [message, segment] =
        SETTINGS.map(|name| entries.iter().find(|entry| entry.name == name)?.value.as_deref()?.parse::<usize>().ok());
    Some(message?.min(segment.unwrap_or(usize::MAX)))
}
