//! Validates an event before it is written.

use serde_json::value::RawValue;

use crate::{Headers, MAX_CONTENT_TYPE_BYTES, MAX_NAME_BYTES, Payload, PayloadError};

/// A validation error, detected before any SQL is sent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidEvent {
    /// A name is empty or only white space.
    #[error("{field} must not be empty or only white space")]
    EmptyName {
        /// `aggregate_type`, `aggregate_id` or `event_type`.
        field: &'static str,
    },
    /// A name is longer than [`MAX_NAME_BYTES`].
    #[error("{field} must be at most {MAX_NAME_BYTES} bytes, got {bytes}")]
    LongName {
        /// `aggregate_type`, `aggregate_id` or `event_type`.
        field: &'static str,
        /// Its length in UTF-8 bytes.
        bytes: usize,
    },
    /// The content type is longer than [`MAX_CONTENT_TYPE_BYTES`].
    #[error("content_type must be at most {MAX_CONTENT_TYPE_BYTES} bytes, got {bytes}")]
    LongContentType {
        /// Its length in UTF-8 bytes.
        bytes: usize,
    },
    /// A string contains U+0000, which PostgreSQL cannot store.
    #[error("{field} must not contain the character U+0000")]
    Nul {
        /// The field, or `header <name>`.
        field: String,
    },
    /// A header has an empty name.
    #[error("a header name must not be empty")]
    EmptyHeaderName,
    /// The payload is not a single valid JSON value.
    #[error("the payload is not valid JSON")]
    Json(#[source] serde_json::Error),
    /// The event's own `payload` function failed.
    #[error(transparent)]
    Payload(#[from] PayloadError),
}

impl InvalidEvent {
    /// Validates an event without accessing the database.
    ///
    /// The JSON check is a streaming scan, which accepts numbers of any size and nesting of any depth. PostgreSQL
    /// rejects nesting beyond its `max_stack_depth`, several thousand levels by default.
    ///
    /// # Errors
    /// Returns the first validation failure.
    pub fn check(
        aggregate_type: &str,
        aggregate_id: &str,
        event_type: &str,
        payload: &Payload,
        headers: &Headers,
    ) -> Result<(), Self> {
        check_name("aggregate_type", aggregate_type)?;
        check_name("aggregate_id", aggregate_id)?;
        check_name("event_type", event_type)?;
        check_headers(headers)?;
        check_payload(payload)
    }
}

fn check_name(field: &'static str, name: &str) -> Result<(), InvalidEvent> {
    if name.trim().is_empty() {
        return Err(InvalidEvent::EmptyName { field });
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(InvalidEvent::LongName { field, bytes: name.len() });
    }
    if name.contains('\0') {
        return Err(InvalidEvent::Nul { field: field.to_owned() });
    }

    Ok(())
}

fn check_headers(headers: &Headers) -> Result<(), InvalidEvent> {
    for (name, value) in headers {
        if name.is_empty() {
            return Err(InvalidEvent::EmptyHeaderName);
        }
        if name.contains('\0') || value.contains('\0') {
            let field = format!("header {}", name.replace('\0', "\u{fffd}"));
            return Err(InvalidEvent::Nul { field });
        }
    }

    Ok(())
}

fn check_payload(payload: &Payload) -> Result<(), InvalidEvent> {
    match payload {
        Payload::Json(json) => {
            serde_json::from_slice::<&RawValue>(json).map_err(InvalidEvent::Json)?;
            Ok(())
        }
        Payload::TypedJson { data, content_type } => {
            serde_json::from_slice::<&RawValue>(data).map_err(InvalidEvent::Json)?;
            check_content_type(content_type)
        }
        Payload::Bytes { content_type: Some(content_type), .. } => check_content_type(content_type),
        Payload::Bytes { content_type: None, .. } => Ok(()),
    }
}

fn check_content_type(content_type: &str) -> Result<(), InvalidEvent> {
    if content_type.contains('\0') {
        return Err(InvalidEvent::Nul { field: "content_type".to_owned() });
    }
    if content_type.len() > MAX_CONTENT_TYPE_BYTES {
        return Err(InvalidEvent::LongContentType { bytes: content_type.len() });
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_accepts_deeply_nested_json_and_large_numbers() {
        let check = |json: String, valid: bool| {
            let checked = InvalidEvent::check("a", "b", "c", &Payload::raw_json(json.clone()), &Headers::new());
            assert_eq!(checked.is_ok(), valid, "{} bytes", json.len());
        };
        check(format!("{}{}", "[".repeat(100_000), "]".repeat(100_000)), true);
        check(format!("{}{}", "[".repeat(100_000), "]".repeat(99_999)), false);
        check(format!("1{}", "0".repeat(1000)), true);
    }
}
