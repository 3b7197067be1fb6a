//! Headers and a JSON wrapper that are derived from an event's fields.
//!
//! A route applies its [`MessageTemplate`] to each event just before publishing it. The free functions at the end are
//! for other crates of this project: the relay's configuration warnings, and publishers with a limit on headers.
//!
//! The relay renders the template into a copy, in a transform around the publisher, so the stored event never changes.
//! It marks the route's headers in that copy, for brokers that have room for only some.

mod body;
#[cfg(test)]
mod tests;
mod text;

use std::fmt;

use serde_json::Value;

use self::body::{Body, PAYLOAD};
use self::text::Text;
pub use self::text::{TemplateSample, find_placeholder};
use crate::{ConfigError, Envelope, Headers, MAX_CONTENT_TYPE_BYTES, Payload, PublishError};

/// The limit of AMQP, which is the lowest among the supported brokers.
const MAX_HEADER_NAME_BYTES: usize = 255;

/// Gives messages the headers and the body that another team's consumer expects. Apply it with
/// `outbox_relay::Transform::from_template`. The default changes nothing.
///
/// The placeholders are `{event_id}`, `{event_type}`, `{aggregate_type}`, `{aggregate_id}`, `{created_at}` and
/// `{header:NAME}`. Write `{{` and `}}` for literal braces.
///
/// - The headers replace the event's headers of the same name, but not those of the message format.
/// - An event is rejected if it lacks a placeholder's header, or if a wrapped payload is not JSON.
/// - TOML has no `null`, so a configuration file writes such a body as JSON: `body = '["{payload}", null]'`.
/// - A destination inherits its route's `headers` and `body`. `headers = {}` and `body = "{payload}"` turn them off.
///
/// ```
/// use outbox_core::MessageTemplate;
///
/// let template = MessageTemplate::default()
///     .with_header("name", "{event_type}")?
///     .with_body(&serde_json::json!({ "pattern": "{event_type}", "data": "{payload}" }))?;
/// # Ok::<(), outbox_core::ConfigError>(())
/// ```
#[derive(Clone, Default)]
pub struct MessageTemplate {
    headers: Vec<(String, Text)>,
    body: Option<Body>,
    content_type: Option<String>,
}

impl MessageTemplate {
    /// Adds a header. It replaces an event's header of that name in any case, but not one of the message format.
    ///
    /// # Errors
    /// Fails on an invalid name or an unknown placeholder.
    pub fn with_header(mut self, name: &str, template: &str) -> Result<Self, ConfigError> {
        let key = format!("headers.{}", name.escape_debug());
        let has_valid_length = (1..=MAX_HEADER_NAME_BYTES).contains(&name.len());
        if !has_valid_length || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            let problem = format!("the name must have 1 to {MAX_HEADER_NAME_BYTES} visible ASCII characters");
            return Err(ConfigError::new(key, problem));
        }
        if name.eq_ignore_ascii_case("content-type") {
            return Err(ConfigError::new(key, "set `content_type` instead"));
        }

        self.headers.push((name.to_owned(), Text::parse(key, template)?));
        Ok(self)
    }

    /// Sets the body, an object or array of up to 32 levels. Its strings are templates, and its names are literal. The
    /// value `"{payload}"` stands for the JSON payload, byte for byte. As the whole body, it wraps nothing.
    ///
    /// # Errors
    /// Fails on any other value, an empty object or an unknown placeholder.
    pub fn with_body(mut self, template: &Value) -> Result<Self, ConfigError> {
        self.body = match template {
            Value::Object(members) if members.is_empty() => {
                return Err(ConfigError::new("body", "is empty; to send the payload unwrapped, use \"{payload}\""));
            }
            Value::Object(_) | Value::Array(_) => Some(Body::parse(template)?),
            _ if template == PAYLOAD => None,
            _ => return Err(ConfigError::new("body", "must be a table or an array, or valid JSON for one")),
        };
        Ok(self)
    }

    /// Sets the content type. Default: `application/json` with a body, and otherwise the event's.
    ///
    /// # Errors
    /// Fails unless it is printable ASCII of at most [`MAX_CONTENT_TYPE_BYTES`], without placeholders.
    pub fn with_content_type(mut self, content_type: &str) -> Result<Self, ConfigError> {
        let has_valid_length = (1..=MAX_CONTENT_TYPE_BYTES).contains(&content_type.len());
        let is_printable = content_type.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if !has_valid_length || !is_printable || content_type.contains('{') {
            let problem =
                format!("must have 1 to {MAX_CONTENT_TYPE_BYTES} printable ASCII characters, and no placeholder");
            return Err(ConfigError::new("content_type", problem));
        }

        self.content_type = Some(content_type.to_owned());
        Ok(self)
    }

    /// Whether the message contains the payload.
    #[must_use]
    pub fn has_payload(&self) -> bool {
        self.body.as_ref().is_none_or(Body::has_payload)
    }

    /// Changes the copies of an event's payload and headers that are sent.
    ///
    /// # Errors
    /// Returns `Rejected`, naming the key, if the event lacks a header or a wrapped payload is not JSON.
    pub fn apply(&self, event: &Envelope, payload: &mut Payload, headers: &mut Headers) -> Result<(), PublishError> {
        headers.retain(|name, _| !self.sets_header(name));
        for (name, text) in &self.headers {
            headers.insert(name.clone(), text.render(event)?.into_owned());
        }

        if let Some(body) = &self.body {
            *payload = Payload::raw_json(body.render(event)?);
        }

        if let Some(content_type) = self.content_type.as_deref()
            && content_type != payload.content_type()
        {
            *payload = Payload::bytes(payload.data().clone(), content_type);
        }

        Ok(())
    }

    fn sets_header(&self, name: &str) -> bool {
        self.headers.iter().any(|(ours, _)| ours.eq_ignore_ascii_case(name))
    }
}

/// Omits the values, which may contain secrets.
impl fmt::Debug for MessageTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageTemplate").finish_non_exhaustive()
    }
}

/// Returns a sample of each header, and of each string in the body.
#[must_use]
pub fn template_samples(template: &MessageTemplate) -> Vec<TemplateSample> {
    let mut samples = Vec::new();
    for (name, text) in &template.headers {
        samples.push(text.sample(Some(name)));
    }
    if let Some(body) = &template.body {
        samples.extend(body.texts().map(|text| text.sample(None)));
    }
    samples
}

/// Records that an event's headers include those of a template, for a publisher that has room for only some headers.
pub fn mark_route_headers(event: &mut Envelope, template: &MessageTemplate) {
    event.route_headers.extend(template.headers.iter().map(|(name, _)| name.clone()));
}

/// Returns the names that [`mark_route_headers`] has recorded.
#[must_use]
pub fn route_headers(event: &Envelope) -> &[String] {
    &event.route_headers
}
