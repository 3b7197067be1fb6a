//! The body of an event.

use std::error::Error;
use std::fmt;

use bytes::Bytes;
use serde::Serialize;

/// The maximum content type length in UTF-8 bytes, which is the limit of an AMQP short string.
pub const MAX_CONTENT_TYPE_BYTES: usize = 255;

const JSON_TYPE: &str = "application/json";

/// The body of an event. It passes through to the broker byte for byte and is never parsed into a tree.
#[derive(Clone, PartialEq, Eq)]
pub enum Payload {
    /// The text of one JSON value, in UTF-8.
    Json(Bytes),
    /// Like [`Json`](Self::Json), with a JSON media type other than `application/json`. Create it with
    /// [`typed_json`](Self::typed_json).
    #[non_exhaustive]
    TypedJson {
        /// The text of one JSON value, in UTF-8.
        data: Bytes,
        /// Media type, for example `application/vnd.api+json`, at most [`MAX_CONTENT_TYPE_BYTES`].
        content_type: String,
    },
    /// Opaque bytes with the content type that describes them.
    Bytes {
        /// The bytes as they will be on the wire. May be empty.
        data: Bytes,
        /// Media type, for example `application/x-protobuf`, at most [`MAX_CONTENT_TYPE_BYTES`]. Without one it is
        /// `application/octet-stream`.
        content_type: Option<String>,
    },
}

impl Payload {
    /// Serializes a value to JSON.
    ///
    /// # Errors
    /// Fails if the value's `Serialize` implementation fails or produces a map with non-string keys.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Self, PayloadError> {
        let json = serde_json::to_vec(value).map_err(PayloadError::new)?;
        Ok(Self::Json(json.into()))
    }

    /// Wraps serialized JSON. The syntax is validated when the event is enqueued.
    #[must_use]
    pub fn raw_json(json: impl Into<Bytes>) -> Self {
        Self::Json(json.into())
    }

    /// Wraps serialized JSON and its content type. An empty type means `application/json`.
    ///
    /// If the type is not a JSON type, the text counts as opaque bytes. A format must not embed it as a JSON value then,
    /// because CloudEvents consumers would read the payload `"a"` as the text `a`.
    #[must_use]
    pub fn typed_json(json: impl Into<Bytes>, content_type: impl Into<String>) -> Self {
        let content_type: String = content_type.into();
        if content_type.is_empty() || content_type == JSON_TYPE {
            Self::Json(json.into())
        } else if is_json_type(&content_type) {
            Self::TypedJson { data: json.into(), content_type }
        } else {
            Self::bytes(json, content_type)
        }
    }

    /// Wraps opaque bytes and their content type.
    ///
    /// To frame Avro for a Confluent schema registry, prefix a zero byte and the schema ID as four big-endian bytes.
    /// Protobuf then needs the message's index: a zero byte for the file's first message. Look up the schema ID before
    /// the transaction, so that a slow registry holds no locks.
    #[must_use]
    pub fn bytes(data: impl Into<Bytes>, content_type: impl Into<String>) -> Self {
        Self::Bytes { data: data.into(), content_type: Some(content_type.into()) }
    }

    /// Returns the message body.
    #[must_use]
    pub const fn data(&self) -> &Bytes {
        match self {
            Self::Json(data) | Self::TypedJson { data, .. } | Self::Bytes { data, .. } => data,
        }
    }

    /// Returns the media type of the message body.
    #[must_use]
    pub fn content_type(&self) -> &str {
        match self {
            Self::Json(_) => JSON_TYPE,
            Self::TypedJson { content_type, .. } => content_type,
            Self::Bytes { content_type, .. } => content_type.as_deref().unwrap_or("application/octet-stream"),
        }
    }
}

/// Shows the length, never the content: payloads do not belong in logs.
impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({}, {} bytes)", self.content_type(), self.data().len())
    }
}

pub(crate) fn is_json_type(content_type: &str) -> bool {
    let without_parameters = content_type.split(';').next().unwrap_or_default();
    let media_type = without_parameters.trim().to_ascii_lowercase();
    media_type.ends_with("/json") || media_type.ends_with("+json")
}

/// A value could not be serialized as the payload of an event.
#[derive(Debug, thiserror::Error)]
#[error("the payload could not be serialized")]
pub struct PayloadError(#[source] Box<dyn Error + Send + Sync>);

impl PayloadError {
    /// Wraps an error from a custom encoder.
    pub fn new(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(source.into())
    }
}
