//! A JSON document around the payload.

use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::text::Text;
use crate::events::payload::is_json_type;
use crate::{ConfigError, Envelope, ErrorKind, Payload, PublishError};

/// The value that stands for the event's payload.
pub(super) const PAYLOAD: &str = "{payload}";

const MAX_DEPTH: usize = 32;

/// Enough for most wrappers, so that the buffer need not grow.
const USUAL_OVERHEAD: usize = 256;

/// A JSON template, flattened into the pieces that are written one after another.
#[derive(Clone)]
pub(super) struct Body {
    pieces: Vec<Piece>,
}

#[derive(Clone)]
enum Piece {
    /// Punctuation, names and constants.
    Syntax(String),
    /// A JSON string, which may contain placeholders.
    String(Text),
    /// The event's payload. `key` is its configuration key, for errors.
    Payload { key: String },
}

impl Body {
    pub(super) fn parse(template: &Value) -> Result<Self, ConfigError> {
        let mut body = Self { pieces: Vec::new() };
        body.add("body".to_owned(), template, 0)?;
        Ok(body)
    }

    pub(super) fn has_payload(&self) -> bool {
        self.pieces.iter().any(|piece| matches!(piece, Piece::Payload { .. }))
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &Text> {
        self.pieces.iter().filter_map(|piece| match piece {
            Piece::String(text) => Some(text),
            _ => None,
        })
    }

    pub(super) fn render(&self, event: &Envelope) -> Result<Vec<u8>, PublishError> {
        let mut json = Vec::with_capacity(event.payload.data().len() + USUAL_OVERHEAD);

        for piece in &self.pieces {
            match piece {
                Piece::Syntax(text) => json.extend_from_slice(text.as_bytes()),
                Piece::String(text) => {
                    let rendered = text.render(event)?;
                    let _ = serde_json::to_writer(&mut json, &rendered); // writing to a Vec can't fail
                }
                Piece::Payload { key } => {
                    require_json(key, &event.payload)?;
                    json.extend_from_slice(event.payload.data());
                }
            }
        }

        Ok(json)
    }

    /// Appends the pieces of one JSON value. `key` is its configuration key, such as `body.data.0`.
    fn add(&mut self, key: String, template: &Value, depth: usize) -> Result<(), ConfigError> {
        if depth > MAX_DEPTH {
            return Err(ConfigError::new("body", format!("is nested more than {MAX_DEPTH} levels deep")));
        }

        match template {
            Value::String(text) if text == PAYLOAD => self.pieces.push(Piece::Payload { key }),
            Value::String(text) => self.pieces.push(Piece::String(Text::parse(key, text)?)),
            Value::Array(items) => self.add_array(&key, items, depth)?,
            Value::Object(members) => self.add_object(&key, members, depth)?,
            constant => self.add_syntax(&constant.to_string()),
        }

        Ok(())
    }

    fn add_array(&mut self, key: &str, items: &[Value], depth: usize) -> Result<(), ConfigError> {
        self.add_syntax("[");
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                self.add_syntax(",");
            }
            self.add(format!("{key}.{index}"), item, depth + 1)?;
        }
        self.add_syntax("]");

        Ok(())
    }

    fn add_object(&mut self, key: &str, members: &Map<String, Value>, depth: usize) -> Result<(), ConfigError> {
        self.add_syntax("{");
        for (index, (name, member)) in members.iter().enumerate() {
            if index > 0 {
                self.add_syntax(",");
            }
            let quoted_name = Value::from(name.as_str());
            self.add_syntax(&format!("{quoted_name}:"));
            self.add(format!("{key}.{}", name.escape_debug()), member, depth + 1)?;
        }
        self.add_syntax("}");

        Ok(())
    }

    fn add_syntax(&mut self, text: &str) {
        match self.pieces.last_mut() {
            Some(Piece::Syntax(earlier)) => earlier.push_str(text),
            _ => self.pieces.push(Piece::Syntax(text.to_owned())),
        }
    }
}

/// Checks that the payload can be embedded in the wrapper.
///
/// A JSON payload was validated when it was stored. Bytes were not, and could otherwise add members to the wrapper.
fn require_json(key: &str, payload: &Payload) -> Result<(), PublishError> {
    let Payload::Bytes { data, .. } = payload else { return Ok(()) };

    let has_json_type = is_json_type(payload.content_type());
    let is_valid = serde_json::from_slice::<&RawValue>(data).is_ok();

    let content_type = payload.content_type().escape_debug();
    let cause = match (has_json_type, is_valid) {
        (true, true) => return Ok(()),
        (false, true) => format!("the event's content type is `{content_type}`; write it as `application/json`"),
        (_, false) => format!("the event's payload of type `{content_type}` is not valid JSON"),
    };
    Err(PublishError::new(ErrorKind::Rejected, format!("`{key}` needs a JSON payload, but {cause}")))
}
