//! A text with placeholders. Unlike in a topic, values are not escaped.
//!
//! The relay's CLI checks each text with the letter `a` in place of its placeholders, to warn
//! about a template before any event is sent.

use std::borrow::Cow;

use crate::publishing::placeholder::{Field, MissingHeader, Placeholder};
use crate::{ConfigError, Envelope, ErrorKind, PublishError, rfc3339_micros};

const UNBALANCED: &str = "has unbalanced braces; write `{{` and `}}` for literal ones";

/// The template of a header's value, or of a string in the body.
#[derive(Clone)]
pub(super) struct Text {
    /// The configuration key, for errors.
    key: String,
    parts: Vec<Part>,
}

#[derive(Clone)]
enum Part {
    Literal(String),
    Field(Field),
    EventId,
    CreatedAt,
}

impl Text {
    pub(super) fn parse(key: String, template: &str) -> Result<Self, ConfigError> {
        match parse_parts(template) {
            Ok(parts) => Ok(Self { key, parts }),
            Err(problem) => Err(ConfigError::new(key, problem)),
        }
    }

    pub(super) fn render<'a>(&'a self, event: &'a Envelope) -> Result<Cow<'a, str>, PublishError> {
        let mut text = Cow::Borrowed("");
        for part in &self.parts {
            text += match part {
                Part::Literal(literal) => Cow::Borrowed(literal.as_str()),
                Part::Field(field) => Cow::Borrowed(field.value(event).map_err(|header| self.lacks_header(header))?),
                Part::EventId => Cow::Owned(event.event_id.to_string()),
                Part::CreatedAt => Cow::Owned(rfc3339_micros(event.created_at)),
            };
        }

        Ok(text)
    }

    /// Renders the text with one letter for each placeholder.
    pub(super) fn sample(&self, header: Option<&str>) -> TemplateSample {
        let mut text = String::new();
        for part in &self.parts {
            match part {
                Part::Literal(literal) => text.push_str(literal),
                _ => text.push('a'),
            }
        }

        TemplateSample { key: self.key.clone(), header: header.map(str::to_owned), text }
    }

    fn lacks_header(&self, header: MissingHeader<'_>) -> PublishError {
        let detail = format!("`{}` needs header `{}`, which is missing or empty", self.key, header.name);
        PublishError::new(ErrorKind::Rejected, detail)
    }
}

/// A text of a template, with one letter for each placeholder.
#[expect(missing_debug_implementations, reason = "the text may be a secret")]
pub struct TemplateSample {
    /// The configuration key.
    pub key: String,
    /// The name of the header, unless the text is in the body.
    pub header: Option<String>,
    /// The rendered text.
    pub text: String,
}

/// Returns the name of the first placeholder in a text that is sent literally.
#[must_use]
pub fn find_placeholder(text: &str) -> Option<&str> {
    text.split('{')
        .skip(1)
        .filter_map(|after_brace| after_brace.split_once('}'))
        .map(|(name, _)| name.trim())
        .find(|name| *name == "payload" || parse_placeholder(name).is_ok())
}

/// Splits a template into literal text and placeholders.
fn parse_parts(template: &str) -> Result<Vec<Part>, String> {
    let mut parts = Vec::new();
    let mut rest = template;

    while let Some(brace) = rest.find(['{', '}']) {
        let (literal, from_brace) = rest.split_at(brace);

        if from_brace.starts_with("{{") || from_brace.starts_with("}}") {
            // The first brace of the pair ends the literal, and the second is skipped.
            parts.push(Part::Literal(rest[..=brace].to_owned()));
            rest = &from_brace[2..];
        } else {
            let after_brace = from_brace.strip_prefix('{').ok_or(UNBALANCED)?;
            let (name, after) = after_brace.split_once('}').ok_or(UNBALANCED)?;
            parts.push(Part::Literal(literal.to_owned()));
            parts.push(parse_placeholder(name)?);
            rest = after;
        }
    }

    parts.push(Part::Literal(rest.to_owned()));
    Ok(parts)
}

fn parse_placeholder(name: &str) -> Result<Part, String> {
    if let Some(placeholder) = Placeholder::parse(name) {
        return Ok(Part::Field(placeholder.field));
    }

    match name {
        "event_id" => Ok(Part::EventId),
        "created_at" => Ok(Part::CreatedAt),
        "payload" => Err("`{payload}` must be a whole value of `body`".to_owned()),
        _ => Err(format!(
            "unknown placeholder `{{{}}}`; expected one of {{event_id}}, {{event_type}}, {{aggregate_type}}, \
             {{aggregate_id}}, {{created_at}} and {{header:NAME}}",
            name.escape_debug()
        )),
    }
}
