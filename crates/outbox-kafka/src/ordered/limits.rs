//! Reads and caches each topic's size limit for a record batch.
//!
//! The client splits a batch that the broker finds too large, so an ordered batch must stay within its topic's limit.
//!
//! A publish reads a topic's limit on first use, and a background task then refreshes it. If there is no recent
//! reading, the setting `topic_max_bytes` takes its place. Without that too, the topic gets no ordered batches.

use std::collections::HashMap;
use std::time::Duration;

use krafka::admin::{AdminClient, ConfigEntry, ConfigResource, DescribeConfigsOptions};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::KafkaConfig;
use crate::hedge::hedged;

const MAX_MESSAGE_BYTES_SETTING: &str = "max.message.bytes";
const SEGMENT_BYTES_SETTING: &str = "segment.bytes";
/// The topic settings that limit the size of a batch. A broker rejects a batch that exceeds either one.
const SETTINGS: [&str; 2] = [MAX_MESSAGE_BYTES_SETTING, SEGMENT_BYTES_SETTING];

/// The age at which a cached limit is no longer trusted. The manual tells operators to keep a route paused for 5 s
/// after lowering a limit, so the old value has expired when publishing resumes.
const MAX_AGE: Duration = Duration::from_secs(4);

/// The delay before repeating a refused lookup. The usual cause is a missing privilege, which the broker logs each
/// time.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The cache is cleared when it holds this many topics.
const MAX_TOPICS: usize = 10_000;

/// A cache of each topic's limit.
#[derive(Debug, Default)]
pub(crate) struct Limits(Mutex<HashMap<String, Lookup>>);

impl Limits {
    /// Returns `false` only if the topic is known to be unable to use ordered batches. Makes no request.
    pub(crate) fn may_batch(&self, topic: &str, config: &KafkaConfig) -> bool {
        if !config.ordered_batches {
            return false;
        }

        match self.0.lock().get(topic) {
            Some(lookup) => lookup.limit(config).is_some(),
            // The first publish to the topic will look it up.
            None => true,
        }
    }

    /// Returns the limit of each topic that can use ordered batches, and omits the others. Asks the cluster only about
    /// topics that are not in the cache; an expired or failed lookup is left to [`refresh`](Self::refresh).
    pub(crate) async fn get_or_fetch<'t>(
        &self,
        admin: &AdminClient,
        topics: Vec<&'t str>,
        config: &KafkaConfig,
    ) -> HashMap<&'t str, usize> {
        if !config.ordered_batches {
            return HashMap::new();
        }

        let uncached: Vec<&str> = topics.iter().copied().filter(|topic| !self.0.lock().contains_key(*topic)).collect();
        self.fetch_and_cache(admin, &uncached, config).await;

        let cache = self.0.lock();
        let mut limits = HashMap::new();
        for topic in topics {
            if let Some(lookup) = cache.get(topic)
                && let Some(limit) = lookup.limit(config)
            {
                limits.insert(topic, limit);
            }
        }
        limits
    }

    /// Repeats the cached lookups of the `active` topics, which were published to recently. Evicts all other topics.
    pub(crate) async fn refresh(&self, admin: &AdminClient, active: &[String], config: &KafkaConfig) {
        let due: Vec<&str> = {
            let mut cache = self.0.lock();
            evict_inactive(&mut cache, active);
            active.iter().map(String::as_str).filter(|topic| cache.get(*topic).is_some_and(Lookup::is_due)).collect()
        };

        self.fetch_and_cache(admin, &due, config).await;
    }

    /// Discards a limit that may have been lowered, so that it is read again before the next ordered batch. A failed
    /// lookup holds no limit. It stays cached, because otherwise the next publish would repeat it and wait for it.
    pub(crate) fn invalidate(&self, topic: &str) {
        let mut cache = self.0.lock();
        if cache.get(topic).is_some_and(|lookup| lookup.result.is_ok()) {
            cache.remove(topic);
        }
    }

    /// Reads the limits of `topics` from the cluster and caches the results.
    async fn fetch_and_cache(&self, admin: &AdminClient, topics: &[&str], config: &KafkaConfig) {
        let requested_at = Instant::now();
        for (topic, result) in fetch(admin, topics, config).await {
            let mut cache = self.0.lock();
            if cache.len() >= MAX_TOPICS {
                cache.clear();
            }

            let was_refused = cache.get(topic).is_some_and(Lookup::is_refused);
            if let Err(error) = &result {
                // Tell the operator once, and only if the refusal prevents ordered batches.
                let is_new_refusal = error.is_refusal && !was_refused;
                if is_new_refusal && config.topic_max_bytes.is_none() {
                    tracing::info!("{}", error.advice(topic));
                }
            }

            cache.insert(topic.to_owned(), Lookup { result, requested_at });
        }
    }
}

/// Moves the active topics to a new map. `retain` would have to search the list `active` for every cached topic.
fn evict_inactive(cache: &mut HashMap<String, Lookup>, active: &[String]) {
    let mut kept = HashMap::new();
    for topic in active {
        if let Some((topic, lookup)) = cache.remove_entry(topic) {
            kept.insert(topic, lookup);
        }
    }
    *cache = kept;
}

/// The latest attempt to read a topic's limit.
#[derive(Debug)]
struct Lookup {
    result: Result<usize, LookupError>,
    requested_at: Instant,
}

impl Lookup {
    /// Returns the limit that was read if it is recent, or else the configured one.
    fn limit(&self, config: &KafkaConfig) -> Option<usize> {
        match self.result {
            Ok(limit) if self.requested_at.elapsed() < MAX_AGE => Some(limit),
            _ => config.topic_max_bytes,
        }
    }

    fn is_refused(&self) -> bool {
        self.result.as_ref().is_err_and(|error| error.is_refusal)
    }

    /// Whether a refresh should repeat the lookup: always, except that a refused one waits for [`RETRY_DELAY`].
    fn is_due(&self) -> bool {
        !self.is_refused() || self.requested_at.elapsed() >= RETRY_DELAY
    }
}

/// The reason that a topic's limit could not be read.
#[derive(Debug, Clone)]
pub(crate) struct LookupError {
    cause: String,
    /// Whether the reason is a lasting one, unlike a failover or a timeout.
    is_refusal: bool,
}

impl LookupError {
    fn of(error: &krafka::KrafkaError) -> Self {
        Self { cause: error.to_string(), is_refusal: !error.is_retriable() }
    }

    /// Explains the fix to the operator, and the consequence: each round trip carries only one event of an aggregate.
    pub(crate) fn advice(&self, topic: &str) -> String {
        format!(
            "topic `{topic}` gets one event per aggregate and round trip, because its size limit cannot be read ({}); \
             grant DESCRIBE_CONFIGS on the topic, or set topic_max_bytes to its max.message.bytes",
            self.cause
        )
    }
}

/// Reads each topic's maximum batch size from the cluster, bypassing the cache.
pub(crate) async fn fetch<'t>(
    admin: &AdminClient,
    topics: &[&'t str],
    config: &KafkaConfig,
) -> Vec<(&'t str, Result<usize, LookupError>)> {
    if topics.is_empty() {
        return Vec::new();
    }

    let options = DescribeConfigsOptions::default()
        .config_names(SETTINGS.map(str::to_owned).into())
        .timeout(config.connect_timeout);
    let resources: Vec<ConfigResource> = topics.iter().map(|topic| ConfigResource::topic(*topic)).collect();

    // `hedged` repeats a request that stays unanswered, in case it went to an unresponsive broker.
    match hedged(|| admin.describe_configs(resources.clone(), options.clone())).await {
        Ok(described) => topics.iter().map(|topic| (*topic, limit_of(topic, &described))).collect(),
        Err(error) => topics.iter().map(|topic| (*topic, Err(LookupError::of(&error)))).collect(),
    }
}

/// Finds a topic's limit in the response to `DescribeConfigs`.
fn limit_of(
    topic: &str,
    described: &HashMap<ConfigResource, krafka::Result<Vec<ConfigEntry>>>,
) -> Result<usize, LookupError> {
    let limit = match described.get(&ConfigResource::topic(topic)) {
        Some(Ok(entries)) => smallest_limit(entries),
        Some(Err(error)) => return Err(LookupError::of(error)),
        None => None,
    };

    limit.ok_or_else(|| LookupError { cause: "the broker does not report it".to_owned(), is_refusal: true })
}

/// Returns `None` unless the broker reports `max.message.bytes`, the main limit. `segment.bytes` is normally far
/// larger, so it only counts if it is reported.
fn smallest_limit(entries: &[ConfigEntry]) -> Option<usize> {
    let message_bytes = size_setting(entries, MAX_MESSAGE_BYTES_SETTING)?;
    let segment_bytes = size_setting(entries, SEGMENT_BYTES_SETTING).unwrap_or(usize::MAX);
    Some(message_bytes.min(segment_bytes))
}

fn size_setting(entries: &[ConfigEntry], name: &str) -> Option<usize> {
    let entry = entries.iter().find(|entry| entry.name == name)?;
    entry.value.as_deref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use krafka::testing::FakeBroker;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_limit_is_neither_used_nor_waited_for() {
        let broker = FakeBroker::start_in_memory(1);
        let admin = broker.kafka().connect().await.unwrap().admin();
        let (limits, config) = (Limits::default(), KafkaConfig::default());
        limits.0.lock().insert("t".to_owned(), Lookup { result: Ok(10_000), requested_at: Instant::now() });
        assert_eq!(limits.get_or_fetch(&admin, vec!["t"], &config).await["t"], 10_000);

        tokio::time::advance(MAX_AGE).await;
        assert!(limits.get_or_fetch(&admin, vec!["t"], &config).await.is_empty());
        assert!(!limits.may_batch("t", &config));
        // The fake broker lacks `DescribeConfigs`, so every lookup is refused.
        assert!(!limits.0.lock()["t"].is_refused());
        limits.refresh(&admin, &["t".to_owned()], &config).await;
        assert!(limits.0.lock()["t"].is_refused());
    }
}
