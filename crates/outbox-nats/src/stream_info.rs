//! Streams as JetStream's API describes them. Performs no I/O.
//!
//! Fields are read [leniently](crate::lenient), so that one unexpected field does not hide the others:
//! - `or_default` turns `null`, or a value of another type, into the default, which for an `Option` is `None`.
//! - `some_if_present` gives `Some` whenever the field is there, whatever its value.
//! - `limit` gives `None` for "unlimited".
//! - `list` gives the default for an item of another type, and `strings` skips it.

use std::time::Duration;

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use crate::lenient::{self, limit, list, or_default, some_if_present, strings};
use crate::topic;

/// A stream's settings and state, or the error that the server returned instead.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamInfo {
    #[serde(deserialize_with = "some_if_present")]
    pub(crate) error: Option<Refusal>,
    #[serde(deserialize_with = "config_with_original")]
    pub(crate) config: StreamConfig,
    #[serde(deserialize_with = "or_default")]
    pub(crate) state: StreamState,
    #[serde(deserialize_with = "or_default")]
    cluster: Cluster,
    /// The creation time, in RFC 3339.
    #[cfg(feature = "subscriber")]
    #[serde(deserialize_with = "or_default")]
    pub(crate) created: Option<String>,
}

impl StreamInfo {
    pub(crate) fn is_in_cluster(&self) -> bool {
        self.cluster.name.is_some()
    }

    /// Whether the stream acknowledges messages without storing them, because no consumer is interested in them.
    pub(crate) fn discards_messages(&self) -> bool {
        self.config.retention == "interest" && self.state.consumer_count == Some(0)
    }
}

/// The response to `$JS.API.STREAM.LIST`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamList {
    #[serde(deserialize_with = "some_if_present")]
    pub(crate) error: Option<Refusal>,
    #[serde(deserialize_with = "list")]
    pub(crate) streams: Vec<StreamInfo>,
}

/// A stream's settings.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: Option<String>,
    #[serde(deserialize_with = "strings")]
    pub(crate) subjects: Vec<String>,
    /// `file` or `memory`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) storage: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) num_replicas: Option<u64>,
    /// In nanoseconds.
    #[serde(deserialize_with = "or_default")]
    duplicate_window: u64,
    /// Whether the stream accepts the batch protocol of nats-server 2.14.
    #[serde(deserialize_with = "or_default")]
    pub(crate) allow_batched: bool,

    /// `limits`, `interest` or `workqueue`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) retention: String,
    /// Which messages give way at a limit: `old` or `new`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) discard: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) discard_new_per_subject: bool,
    /// In nanoseconds.
    #[serde(deserialize_with = "limit")]
    pub(crate) max_age: Option<u64>,
    #[serde(deserialize_with = "limit")]
    pub(crate) max_bytes: Option<u64>,
    #[serde(deserialize_with = "limit")]
    pub(crate) max_msgs: Option<u64>,
    #[serde(deserialize_with = "limit")]
    pub(crate) max_msgs_per_subject: Option<u64>,
    #[cfg(feature = "subscriber")]
    /// Whether a message may replace earlier ones, by means of a header.
    #[serde(deserialize_with = "or_default")]
    pub(crate) allow_rollup_hdrs: bool,

    // With any of the next three settings, the stream holds other subjects than those in `subjects`. Only their
    // presence matters, and a `Value` accepts any JSON, so they need no lenient reader.
    #[cfg(feature = "subscriber")]
    pub(crate) mirror: Option<Value>,
    #[cfg(feature = "subscriber")]
    pub(crate) sources: Option<Value>,
    pub(crate) subject_transform: Option<Value>,

    /// All settings as the server sent them, including those that this struct lacks.
    #[serde(skip)]
    original: Map<String, Value>,
}

impl StreamConfig {
    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name.as_deref() == Some(name)
    }

    /// Whether the stream stores every subject that `filter` matches.
    pub(crate) fn covers(&self, filter: &str) -> bool {
        self.subjects.iter().any(|own_filter| topic::covers(own_filter, filter))
    }

    pub(crate) fn age_limit(&self) -> Option<Duration> {
        self.max_age.map(Duration::from_nanos)
    }

    /// Returns `max_bytes` as a `usize`. A limit beyond that type, on a 32-bit platform, counts as unlimited.
    pub(crate) fn size_limit(&self) -> Option<usize> {
        usize::try_from(self.max_bytes?).ok()
    }

    pub(crate) fn duplicate_window(&self) -> Duration {
        Duration::from_nanos(self.duplicate_window)
    }

    /// Returns the body of an update that changes only `max_bytes`. An update replaces all of a stream's settings, so
    /// the body repeats the others exactly, known or not.
    pub(crate) fn update_request_with_max_bytes(&self, max_bytes: usize) -> Value {
        let mut settings = self.original.clone();
        settings.insert("max_bytes".to_owned(), json!(max_bytes));
        Value::Object(settings)
    }
}

/// What a stream holds.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamState {
    #[serde(deserialize_with = "or_default")]
    pub(crate) messages: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) bytes: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    consumer_count: Option<u64>,
    #[cfg(feature = "subscriber")]
    #[serde(deserialize_with = "or_default")]
    pub(crate) first_seq: Option<u64>,
    #[cfg(feature = "subscriber")]
    #[serde(deserialize_with = "or_default")]
    pub(crate) last_seq: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Cluster {
    #[serde(deserialize_with = "or_default")]
    name: Option<String>,
}

/// The error with which the server refused a request about streams.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Refusal {
    #[serde(deserialize_with = "or_default")]
    pub(crate) err_code: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) description: Option<String>,
}

impl Refusal {
    pub(crate) fn mentions(&self, text: &str) -> bool {
        self.description.as_ref().is_some_and(|description| description.contains(text))
    }

    /// Returns an error message for a refused `action`, such as "list streams".
    pub(crate) fn explain(&self, action: &str) -> String {
        let description = self.description.as_deref().unwrap_or_default();
        let code = number_or_null(self.err_code);
        format!("cannot {action}: {description} ({code})")
    }
}

/// Formats a number that the server may have omitted.
pub(crate) fn number_or_null(number: Option<u64>) -> String {
    json!(number).to_string()
}

/// Converts a duration to nanoseconds, the unit of all durations in the API.
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Reads the settings, and also keeps their JSON for [`StreamConfig::update_request_with_max_bytes`].
fn config_with_original<'de, D: Deserializer<'de>>(field: D) -> Result<StreamConfig, D::Error> {
    let json = Value::deserialize(field)?;
    let mut config: StreamConfig = lenient::read(&json);
    if let Value::Object(original) = json {
        config.original = original;
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_null_and_mistyped_fields_do_not_hide_the_others() {
        let stream: StreamInfo = lenient::read(&json!({
            "config": { "name": "S", "subjects": ["a.>", null], "storage": null, "allow_batched": "yes" },
            "state": { "bytes": 7, "messages": null },
            "cluster": null,
        }));

        assert!(stream.config.is_named("S") && stream.error.is_none());
        assert_eq!(stream.config.subjects, ["a.>"]);
        assert!(stream.config.storage.is_empty() && !stream.config.allow_batched && !stream.is_in_cluster());
        assert_eq!((stream.state.bytes, stream.state.messages), (Some(7), None));
        assert!(lenient::read::<StreamList>(&json!({ "streams": null })).streams.is_empty());
    }

    #[test]
    fn only_positive_numbers_are_limits() {
        for (value, expected) in [(json!(-1), None), (json!(0), None), (json!(null), None), (json!(5), Some(5))] {
            let config: StreamConfig = lenient::read(&json!({ "max_bytes": value }));
            assert_eq!(config.size_limit(), expected, "{value}");
        }
    }

    #[test]
    fn update_repeats_all_other_settings() {
        let config = json!({ "max_bytes": 5, "max_msgs": -1, "placement": null, "newer": { "a": [1] } });
        let list: StreamList = lenient::read(&json!({ "streams": [{ "config": config }] }));

        let expected = json!({ "max_bytes": 9, "max_msgs": -1, "placement": null, "newer": { "a": [1] } });
        assert_eq!(list.streams[0].config.update_request_with_max_bytes(9), expected);
    }
}
