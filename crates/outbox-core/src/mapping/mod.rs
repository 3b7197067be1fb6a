//! Maps the parts of another producer's message to the fields of an event.
//!
//! A consumer needs an ID, a type and an aggregate for each event. A relay sends these as headers, so its messages
//! bypass the mapping unless [`always`](MessageMapping::always) is set. For any other message, a [`MessageMapping`]
//! names the [`Part`] that holds each field: a header, the body, the key, the topic, or the message's position at the
//! broker, such as its partition and offset.
//!
//! A field that is not mapped has a default. A source whose format is CloudEvents or Debezium takes its defaults from
//! that format instead. If the consumer has a handler for the event's type, the aggregate type defaults to the one that
//! the handler declares, and otherwise to the placeholder `*`.
//!
//! Three settings need more words than their fields have:
//!
//! - `id_scope`. Event IDs are UUIDs, so any other ID is hashed into one. The hash includes a namespace, which keeps
//!   equal IDs of unrelated producers apart. By default the namespace is the topic, or for a position the broker's
//!   address. This setting replaces both.
//! - `content_type`. By default, it is the message's content type, or else a guess from the payload. If a mapped one
//!   is found, a JSON string that the `payload` path selects loses its quotes.
//! - `always`. A stream processor may transform a relay's message and copy its headers. The result still looks like the
//!   relay's, so it would bypass the mapping without this setting.
//!
//! ```
//! use outbox_core::mapping::{Field, MessageMapping, Part};
//!
//! let mapping = MessageMapping::default()
//!     .with_event_id(Field::header("message-id").with_fallback(Part::Position))
//!     .with_event_type(Field::path(["type"]))
//!     .with_aggregate_id(Part::Key);
//! assert!(mapping.validate().is_ok());
//! ```

mod field;

use serde::Deserialize;

pub use self::field::{Field, Part, Step};
use crate::{ConfigError, MAX_NAME_BYTES};

/// The maximum number of steps in a path. Each step scans JSON, so this and [`MAX_FALLBACKS`] bound the work per
/// message.
const MAX_STEPS: usize = 8;

/// The maximum number of fallbacks of one field.
const MAX_FALLBACKS: usize = 3;

/// The `mapping` table of a source. Attach it to a subscriber with [`Mapped`](crate::Mapped).
///
/// Messages in the relay's own plain or CloudEvents format are mapped only with [`always`](Self::always). The
/// CloudEvents and Debezium formats replace the defaults with their own.
///
/// # Event IDs
/// - A position is hashed with the broker's address, and an ID that is not a UUID with the topic. If the address or
///   topic can vary, set `id_scope` to a fixed name.
/// - Different events of one aggregate that share an ID can count as duplicates. Identify them by position.
/// - The rows of a Debezium snapshot share one CloudEvents `id`. For those, an HTTP handler must record `webhook-id`,
///   and use no batches.
///
/// # Headers and keys
/// | A message has | The event has |
/// |---|---|
/// | A binary key or header, such as the Kafka `Long` 7 | `0x0000000000000007` |
/// | The header `tag` three times | `tag` with the last value, `tag-1` and `tag-2` |
/// | The header `app:version` | `app%3aversion`, for an HTTP handler |
/// | A compressed body | The same body and its `content-encoding`. A `path` cannot search it |
///
/// If an HTTP handler's server refuses large headers, raise its limit or use batches. An undecodable message has its
/// key and topic in the headers `outbox-key` and `outbox-topic`.
///
/// # Debezium's defaults
/// | Field | Read from |
/// |---|---|
/// | Event ID | The header `id` |
/// | Event type | The header `eventType` or `type`, or else the topic |
/// | Aggregate type | The topic, after `outbox.event.` |
/// | Aggregate ID | The key. Records without one share the ID `*`, and are handled one at a time |
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
#[non_exhaustive]
pub struct MessageMapping {
    /// Identifies duplicates. A value that is not a UUID is hashed into one. Default: the position.
    pub event_id: Option<Field>,
    /// Default: the topic.
    pub event_type: Option<Field>,
    /// Default: that of the event type's handler, or else `*`.
    pub aggregate_type: Option<Field>,
    /// Events with the same aggregate are handled in order. Default: the key.
    pub aggregate_id: Option<Field>,
    /// Default: the body, byte for byte.
    pub payload: Option<Field>,
    /// Default: the message's, or else what the payload looks like. With it, a payload that is a JSON string is
    /// unquoted.
    pub content_type: Option<Field>,
    /// An RFC 3339 timestamp. Default: the time of receipt.
    pub created_at: Option<Field>,
    /// Hashed with IDs that are not UUIDs instead of the topic, and with positions instead of the broker's address.
    pub id_scope: Option<String>,
    /// Makes each event an aggregate of its own. Conflicts with `aggregate_id`. Default `false`.
    pub unordered: bool,
    /// Skips messages with a null body. Default `false`.
    pub skip_tombstones: bool,
    /// Also maps messages in the relay's own format, as from a stream processor that copies headers. Default `false`.
    pub always: bool,
}

impl MessageMapping {
    /// Sets [`event_id`](Self::event_id).
    #[must_use]
    pub fn with_event_id(mut self, field: impl Into<Field>) -> Self {
        self.event_id = Some(field.into());
        self
    }

    /// Sets [`event_type`](Self::event_type).
    #[must_use]
    pub fn with_event_type(mut self, field: impl Into<Field>) -> Self {
        self.event_type = Some(field.into());
        self
    }

    /// Sets [`aggregate_type`](Self::aggregate_type).
    #[must_use]
    pub fn with_aggregate_type(mut self, field: impl Into<Field>) -> Self {
        self.aggregate_type = Some(field.into());
        self
    }

    /// Sets [`aggregate_id`](Self::aggregate_id).
    #[must_use]
    pub fn with_aggregate_id(mut self, field: impl Into<Field>) -> Self {
        self.aggregate_id = Some(field.into());
        self
    }

    /// Sets [`payload`](Self::payload).
    #[must_use]
    pub fn with_payload(mut self, field: impl Into<Field>) -> Self {
        self.payload = Some(field.into());
        self
    }

    /// Sets [`content_type`](Self::content_type).
    #[must_use]
    pub fn with_content_type(mut self, field: impl Into<Field>) -> Self {
        self.content_type = Some(field.into());
        self
    }

    /// Sets [`created_at`](Self::created_at).
    #[must_use]
    pub fn with_created_at(mut self, field: impl Into<Field>) -> Self {
        self.created_at = Some(field.into());
        self
    }

    /// Sets [`id_scope`](Self::id_scope).
    #[must_use]
    pub fn with_id_scope(mut self, scope: impl Into<String>) -> Self {
        self.id_scope = Some(scope.into());
        self
    }

    /// Sets [`unordered`](Self::unordered).
    #[must_use]
    pub const fn with_unordered(mut self, unordered: bool) -> Self {
        self.unordered = unordered;
        self
    }

    /// Sets [`skip_tombstones`](Self::skip_tombstones).
    #[must_use]
    pub const fn with_skip_tombstones(mut self, skip_tombstones: bool) -> Self {
        self.skip_tombstones = skip_tombstones;
        self
    }

    /// Sets [`always`](Self::always).
    #[must_use]
    pub const fn with_always(mut self, always: bool) -> Self {
        self.always = always;
        self
    }

    /// Checks the limits, and refuses choices that would drop or reorder events unnoticed.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.unordered && self.aggregate_id.is_some() {
            return Err(ConfigError::new("unordered", "conflicts with `aggregate_id`"));
        }

        let fields = [
            ("event_id", &self.event_id),
            ("event_type", &self.event_type),
            ("aggregate_type", &self.aggregate_type),
            ("aggregate_id", &self.aggregate_id),
            ("payload", &self.payload),
            ("content_type", &self.content_type),
            ("created_at", &self.created_at),
        ];
        for (name, field) in fields {
            if let Some(field) = field {
                check_chain(name, field).map_err(|problem| ConfigError::new(name, problem))?;
            }
        }

        Ok(())
    }
}

/// Checks a field and its fallbacks. `name` is its key in the mapping.
fn check_chain(name: &str, field: &Field) -> Result<(), String> {
    let fallbacks = field.chain().skip(1).count();
    if fallbacks > MAX_FALLBACKS {
        return Err(format!("has more than {MAX_FALLBACKS} fallbacks"));
    }

    for alternative in field.chain() {
        if alternative.path.len() > MAX_STEPS {
            return Err(format!("has a `path` of more than {MAX_STEPS} steps"));
        }
        check_suits_key(name, alternative)?;
        check_part(alternative)?;
    }
    Ok(())
}

/// Applies the rules that hold only for certain keys of the mapping.
fn check_suits_key(name: &str, field: &Field) -> Result<(), &'static str> {
    match (name, &field.part) {
        // `until` cuts a text value at a given character. A payload is always taken whole.
        ("payload", _) if field.until.is_some() => Err("takes no `until`"),
        ("event_id", Part::Value(_) | Part::Topic) => {
            Err("cannot be a constant or the topic, because every later message would be dropped as a duplicate")
        }
        ("aggregate_id", Part::Position) => Err("cannot be the position; to give up order, set `unordered = true`"),
        _ => Ok(()),
    }
}

/// Checks that the field's part can be read as the field says.
fn check_part(field: &Field) -> Result<(), String> {
    match &field.part {
        Part::Value(_) | Part::Topic | Part::Position if !field.path.is_empty() => {
            Err("has a `path`, which reads only the body, the key or a header".into())
        }
        Part::Value(text) | Part::Header(text) if text.trim().is_empty() || text.len() > MAX_NAME_BYTES => {
            Err(format!("needs a `header` or `value` of 1 to {MAX_NAME_BYTES} bytes"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named() {
        for (json, expected) in [
            (r#"{"event_typ": {"from": "key"}}"#, "unknown field `event_typ`"),
            (r#"{"event_type": "type"}"#, "a table with `header`"),
            (r#"{"event_type": {}}"#, "needs `header`"),
            (r#"{"event_type": {"from": "offset"}}"#, "`position`"),
            (r#"{"event_type": {"header": "a", "value": "b"}}"#, "only one"),
            (r#"{"event_type": {"path": [-1]}}"#, "array index"),
            (r#"{"payload": {"path": [0,0,0,0,0,0,0,0,0]}}"#, "payload: has a `path` of more than 8"),
            (r#"{"event_id": {"header": "a", "fallback": {"value": "b"}}}"#, "event_id: cannot be a constant"),
            (r#"{"aggregate_id": {"from": "position"}}"#, "`unordered = true`"),
            (r#"{"aggregate_id": {"from": "key"}, "unordered": true}"#, "conflicts"),
        ] {
            let error = match serde_json::from_str::<MessageMapping>(json) {
                Ok(mapping) => mapping.validate().unwrap_err().to_string(),
                Err(error) => error.to_string(),
            };
            assert!(error.contains(expected), "{json}: {error}");
        }
    }
}
