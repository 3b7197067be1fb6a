//! Derives the settings of a new stream from the configuration, and compares existing streams with them. Performs no
//! I/O.

use std::time::Duration;

use async_nats::Client;
use outbox_core::{BrokerObject, ObjectState, units};
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::config::NatsConfig;
use crate::lenient;
use crate::stream_info::{StreamConfig, StreamInfo, nanos, number_or_null};

/// The default time for which a stream recognizes a repeated event ID. After an outage, the relay resends the events
/// that were not acknowledged, so the window must be longer than most outages.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(600);
/// A `max_age` below this is a risk, because an ordinary outage of a consumer could outlast it.
const SHORT_RETENTION: Duration = Duration::from_secs(86_400);
const CLUSTER_REPLICAS: u8 = 3;
const NEARLY_FULL_PERCENT: u64 = 80;

/// The stream that a configuration asks for on a particular server.
pub(crate) struct StreamSpec<'a> {
    config: &'a NatsConfig,
    replicas: u8,
    duplicate_window: Duration,
    server_supports_batches: bool,
}

impl<'a> StreamSpec<'a> {
    pub(crate) fn new(config: &'a NatsConfig, client: &Client) -> Self {
        let is_clustered = client.server_info().cluster.is_some();
        let default_replicas = if is_clustered { CLUSTER_REPLICAS } else { 1 };
        // The server refuses a duplicate window that is longer than `max_age`.
        let default_window = DUPLICATE_WINDOW.min(config.max_age.unwrap_or(Duration::MAX));

        Self {
            config,
            replicas: config.replicas.unwrap_or(default_replicas),
            duplicate_window: config.duplicate_window.unwrap_or(default_window),
            server_supports_batches: client.is_server_compatible(2, 14, 0),
        }
    }

    pub(crate) fn new_stream(&self, name: &str, subjects: &[String]) -> NewStream {
        NewStream {
            name: name.to_owned(),
            subjects: subjects.to_vec(),
            storage: "file",
            retention: "limits",
            discard: "new",
            max_age: nanos(self.config.max_age.unwrap_or_default()),
            max_bytes: self.config.max_bytes,
            duplicate_window: nanos(self.duplicate_window),
            num_replicas: self.replicas,
            allow_batched: self.server_supports_batches,
        }
    }

    /// Returns the configured `max_bytes` if the stream has a lower limit. An unlimited stream needs no growth.
    pub(crate) fn max_bytes_to_grow_to(&self, found: &StreamConfig) -> Option<usize> {
        match (found.size_limit(), self.config.max_bytes) {
            (Some(current), Some(wanted)) if current < wanted => Some(wanted),
            _ => None,
        }
    }

    /// Describes a stream, with the risks and differences that matter to both publishers and subscribers.
    pub(crate) fn describe(&self, stream: &StreamInfo, state: ObjectState) -> BrokerObject {
        let found = &stream.config;
        let mut object = BrokerObject::new("stream", found.name(), state).with_detail(summary(found));

        if found.storage == "memory" {
            object.add_risk("it has memory storage, so a restart loses its events");
        }
        report_discard_policy(&mut object, found);
        self.compare_limits(&mut object, found);
        if stream.discards_messages() {
            object.add_difference("it has interest retention and no consumer, so events wait; add a durable consumer");
        }
        self.compare_replicas(&mut object, stream);

        object
    }

    /// Adds the differences that matter only to a publisher.
    pub(crate) fn compare_publishing(&self, object: &mut BrokerObject, stream: &StreamInfo) {
        if let Some(fullness) = fullness(stream) {
            object.add_difference(format!("it {fullness}"));
        }

        if stream.config.duplicate_window() < self.duplicate_window {
            let wanted = units::format_duration(self.duplicate_window);
            object.add_difference(format!("its duplicate window is shorter than {wanted}"));
        }

        if !stream.config.allow_batched && self.server_supports_batches {
            object.add_difference("it lacks allow_batched, so an aggregate gets one event per round trip");
        }
    }

    fn compare_limits(&self, object: &mut BrokerObject, found: &StreamConfig) {
        let age_limit = found.age_limit();
        if let Some(age) = age_limit
            && age < SHORT_RETENTION
        {
            object.add_risk(format!("max_age deletes unread events after only {}", units::format_duration(age)));
        } else if let Some(wanted) = self.config.max_age
            && age_limit != Some(wanted)
        {
            object.add_difference(format!("its max_age is not {}", units::format_duration(wanted)));
        }

        let size_limit = found.size_limit();
        if let Some(wanted) = self.config.max_bytes
            && size_limit != Some(wanted)
        {
            let can_grow = self.max_bytes_to_grow_to(found).is_some();
            let remedy = if can_grow { "; `outbox-relay provision --grow` raises it" } else { "" };
            object.add_difference(format!("its max_bytes is not {}{remedy}", units::format_size(wanted)));
        }

        let is_unlimited = age_limit.is_none() && size_limit.is_none() && found.max_msgs.is_none();
        if is_unlimited && found.retention == "limits" {
            object.add_difference(
                "it has no max_age or max_bytes, so it grows until the server refuses other streams too",
            );
        }
    }

    fn compare_replicas(&self, object: &mut BrokerObject, stream: &StreamInfo) {
        let replicas = stream.config.num_replicas.unwrap_or(1);
        let wanted = u64::from(self.replicas);

        if replicas == 1 && wanted > 1 && stream.is_in_cluster() {
            object.add_risk("it has one replica in a cluster, so the loss of that server loses its events");
        } else if replicas != wanted && self.config.replicas.is_some() {
            object.add_difference(format!("it has {replicas} replicas instead of {wanted}"));
        }
    }
}

/// The body of a request to create a stream. Durations are in nanoseconds.
#[derive(Serialize)]
pub(crate) struct NewStream {
    pub(crate) name: String,
    subjects: Vec<String>,
    storage: &'static str,
    retention: &'static str,
    discard: &'static str,
    /// 0 is unlimited.
    max_age: u64,
    #[serde(serialize_with = "unlimited_as_minus_one")]
    max_bytes: Option<usize>,
    duplicate_window: u64,
    pub(crate) num_replicas: u8,
    /// Omitted unless it is set, because an older server may refuse a field that it does not know.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    allow_batched: bool,
}

impl NewStream {
    /// Returns the settings in the form in which the server would report them. Both forms have the same JSON.
    pub(crate) fn to_config(&self) -> StreamConfig {
        lenient::read(&json!(self))
    }
}

fn unlimited_as_minus_one<S: Serializer>(limit: &Option<usize>, serializer: S) -> Result<S::Ok, S::Error> {
    match limit {
        Some(limit) => limit.serialize(serializer),
        None => serializer.serialize_i64(-1),
    }
}

/// Lists a stream's main settings on one line.
pub(crate) fn summary(settings: &StreamConfig) -> String {
    let mut parts = vec![
        format!("subjects `{}`", settings.subjects.join("` `")),
        format!("{} storage", settings.storage),
        format!("replicas {}", number_or_null(settings.num_replicas)),
    ];

    if let Some(age) = settings.age_limit() {
        parts.push(format!("max_age {}", units::format_duration(age)));
    }
    if let Some(size) = settings.size_limit() {
        parts.push(format!("max_bytes {}", units::format_size(size)));
    }

    parts.push(format!("discard {}", settings.discard));
    parts.push(format!("duplicate window {}", units::format_duration(settings.duplicate_window())));
    if settings.allow_batched {
        parts.push("allow_batched".to_owned());
    }

    parts.join(", ")
}

/// Says how full a stream is, if it is near a limit at which it refuses events. The text follows the stream's name, as
/// in "… is at 90% of max_bytes, where publishing stops".
pub(crate) fn fullness(stream: &StreamInfo) -> Option<String> {
    let StreamInfo { config, state, .. } = stream;
    if config.discard != "new" {
        return None;
    }

    nearly_full(state.bytes, config.max_bytes, "max_bytes")
        .or_else(|| nearly_full(state.messages, config.max_msgs, "max_msgs"))
}

fn nearly_full(used: Option<u64>, limit: Option<u64>, setting: &str) -> Option<String> {
    let percent = used?.saturating_mul(100).checked_div(limit?)?;
    if percent < NEARLY_FULL_PERCENT {
        return None;
    }
    Some(format!("is at {percent}% of {setting}, where publishing stops"))
}

/// Reports the settings with which a stream makes room by deleting events that may be unread.
fn report_discard_policy(object: &mut BrokerObject, found: &StreamConfig) {
    if found.discard == "old" {
        if found.max_bytes.is_some() {
            object.add_risk("it has discard `old`, so max_bytes deletes unread events");
        } else if found.max_msgs.is_some() {
            object.add_risk("it has discard `old`, so max_msgs deletes unread events");
        } else {
            object.add_difference("it has discard `old`; set `new` before you limit its size");
        }
    }

    if found.max_msgs_per_subject.is_some() && !found.discard_new_per_subject {
        object.add_risk("max_msgs_per_subject deletes unread events");
    }
}
