//! Topic templates, which derive a topic name from an event's fields.

use thiserror::Error;

use crate::Envelope;
use crate::publishing::placeholder::{Field, MissingHeader, Placeholder};
use crate::wire::percent_encode;

/// The space to reserve in a topic for the values of its placeholders, so that it rarely has to grow.
const USUAL_VALUE_BYTES: usize = 32;

/// A parsed template such as `{aggregate_type}.{event_type}`. The name in `{header:NAME}` is case-insensitive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicTemplate {
    text: String,
    parts: Vec<Part>,
    syntax: TopicSyntax,
}

impl TopicTemplate {
    /// Parses a template for a broker's syntax.
    ///
    /// # Errors
    /// [`TopicError`] for unbalanced braces, unknown placeholders, reserved characters, or a template without
    /// placeholders that is too long.
    pub fn parse(template: &str, syntax: TopicSyntax) -> Result<Self, TopicError> {
        let parts = parse_parts(template, syntax)?;
        let parsed = Self { text: template.to_owned(), parts, syntax };
        if parsed.is_static() {
            parsed.check_length(template)?;
        }

        Ok(parsed)
    }

    /// The template as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether every event gets the same topic.
    #[must_use]
    pub fn is_static(&self) -> bool {
        self.parts.iter().all(|part| matches!(part, Part::Literal(_)))
    }

    /// Renders the topic of an event. Field values are percent-encoded, as [`TopicSyntax`] describes.
    ///
    /// # Errors
    /// Returns [`TopicError::MissingHeader`] or [`TopicError::TooLong`].
    pub fn render(&self, event: &Envelope) -> Result<String, TopicError> {
        self.render_with(event, |topic, value| topic.push_str(&percent_encode(value, |c| !self.syntax.needs_escape(c))))
    }

    /// Like [`render`](Self::render), with a custom escape, for a broker that does not allow `%` in a topic. `escape`
    /// appends a field's value to the topic, and must not write the [separator](TopicSyntax::separator).
    ///
    /// # Errors
    /// See [`render`](Self::render).
    pub fn render_with(&self, event: &Envelope, escape: impl Fn(&mut String, &str)) -> Result<String, TopicError> {
        let mut topic = String::with_capacity(self.text.len() + USUAL_VALUE_BYTES);
        for part in &self.parts {
            match part {
                Part::Literal(text) => topic.push_str(text),
                Part::Field { field, has_tokens_suffix } => {
                    let value = field.value(event).map_err(missing_header)?;
                    if *has_tokens_suffix {
                        self.push_tokens(&mut topic, value, &escape);
                    } else {
                        escape(&mut topic, value);
                    }
                }
            }
        }

        self.check_length(&topic)?;
        Ok(topic)
    }

    /// Returns the template's literal text, for validation against a broker's character set.
    pub fn literals(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Literal(text) => Some(text.as_str()),
            Part::Field { .. } => None,
        })
    }

    const fn check_length(&self, topic: &str) -> Result<(), TopicError> {
        if topic.len() > self.syntax.max_bytes {
            return Err(TopicError::TooLong { bytes: topic.len(), max_bytes: self.syntax.max_bytes });
        }
        Ok(())
    }

    /// Appends one token per dot-separated part. If any part is empty, the whole value is escaped as a single token,
    /// because brokers either reject empty tokens or never match them.
    fn push_tokens(&self, topic: &mut String, value: &str, escape: &impl Fn(&mut String, &str)) {
        if value.split('.').any(str::is_empty) {
            escape(topic, value);
            return;
        }

        // If the broker's topics have no tokens, the value simply keeps its dots.
        let separator = self.syntax.separator.unwrap_or('.');
        for (index, token) in value.split('.').enumerate() {
            if index > 0 {
                topic.push(separator);
            }
            escape(topic, token);
        }
    }
}

/// A broker's topic syntax: token separator, wildcards and maximum length.
///
/// A field's value always stays within one token: separators, wildcards, `%`, white space and control characters in the
/// value are percent-encoded byte by byte, so `{aggregate_id}` = `a.b` becomes `a%2Eb` if the separator is `.`. The
/// suffix `:tokens` on any placeholder splits a dotted value into one token per part: `order.placed` stays
/// `order.placed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicSyntax {
    /// The character between tokens, if the broker's topics have tokens.
    pub separator: Option<char>,
    /// The wildcard characters of subscriptions. They are escaped in field values and rejected in templates.
    pub wildcards: &'static [char],
    /// The maximum topic length in bytes. An event with a longer topic fails.
    pub max_bytes: usize,
}

impl TopicSyntax {
    /// Creates a syntax with a length limit and no tokens or wildcards.
    #[must_use]
    pub const fn new(max_bytes: usize) -> Self {
        Self { separator: None, wildcards: &[], max_bytes }
    }

    /// Sets the character between tokens.
    #[must_use]
    pub const fn with_separator(mut self, separator: char) -> Self {
        self.separator = Some(separator);
        self
    }

    /// Sets the wildcard characters of subscriptions.
    #[must_use]
    pub const fn with_wildcards(mut self, wildcards: &'static [char]) -> Self {
        self.wildcards = wildcards;
        self
    }

    /// Whether a character of a field's value must be percent-encoded.
    fn needs_escape(&self, c: char) -> bool {
        self.is_reserved(c) || Some(c) == self.separator || c == '%' || c.is_whitespace()
    }

    /// Whether a character is not allowed in a topic, not even in the template's literal text.
    fn is_reserved(&self, c: char) -> bool {
        self.wildcards.contains(&c) || c.is_control()
    }
}

/// An error in parsing or rendering a topic template.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum TopicError {
    /// A `{` without `}`, or a `}` without `{`.
    #[error("unbalanced braces in topic template `{template}`")]
    Unbalanced {
        /// The template.
        template: String,
    },
    /// A placeholder that does not exist.
    #[error(
        "unknown placeholder `{{{name}}}` in a topic template; expected one of {{event_type}}, {{aggregate_type}}, \
         {{aggregate_id}} and {{header:NAME}}, each with an optional `:tokens`"
    )]
    UnknownPlaceholder {
        /// The text between the braces.
        name: String,
    },
    /// The template's literal text contains a wildcard or a control character.
    #[error("topic template `{template}` contains {character:?}, which is reserved for subscribers or unprintable")]
    Reserved {
        /// The template.
        template: String,
        /// The character.
        character: char,
    },
    /// The event lacks a header that the template names.
    #[error("the topic template needs header `{name}`, which the event does not have")]
    MissingHeader {
        /// The name of the header that the template refers to.
        name: String,
    },
    /// The topic is longer than the broker allows.
    #[error("the topic has {bytes} bytes, the broker allows {max_bytes}")]
    TooLong {
        /// Length of the rendered topic.
        bytes: usize,
        /// The broker's limit.
        max_bytes: usize,
    },
}

/// A piece of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Literal(String),
    /// A placeholder, which may have the suffix `:tokens`.
    Field {
        field: Field,
        has_tokens_suffix: bool,
    },
}

/// Splits a template into literal text and placeholders.
fn parse_parts(template: &str, syntax: TopicSyntax) -> Result<Vec<Part>, TopicError> {
    let mut parts = Vec::new();
    let mut rest = template;

    while !rest.is_empty() {
        if let Some(after_brace) = rest.strip_prefix('{') {
            let (name, after) = after_brace.split_once('}').ok_or_else(|| unbalanced(template))?;
            parts.push(parse_placeholder(name)?);
            rest = after;
        } else {
            let end = rest.find('{').unwrap_or(rest.len());
            let (literal, after) = rest.split_at(end);
            parts.push(parse_literal(literal, template, syntax)?);
            rest = after;
        }
    }

    Ok(parts)
}

fn parse_placeholder(name: &str) -> Result<Part, TopicError> {
    match Placeholder::parse(name) {
        Some(Placeholder { field, has_tokens_suffix }) => Ok(Part::Field { field, has_tokens_suffix }),
        None => Err(TopicError::UnknownPlaceholder { name: name.to_owned() }),
    }
}

fn parse_literal(literal: &str, template: &str, syntax: TopicSyntax) -> Result<Part, TopicError> {
    if literal.contains('}') {
        return Err(unbalanced(template));
    }
    if let Some(character) = literal.chars().find(|&c| syntax.is_reserved(c)) {
        return Err(TopicError::Reserved { template: template.to_owned(), character });
    }

    Ok(Part::Literal(literal.to_owned()))
}

fn unbalanced(template: &str) -> TopicError {
    TopicError::Unbalanced { template: template.to_owned() }
}

fn missing_header(header: MissingHeader<'_>) -> TopicError {
    TopicError::MissingHeader { name: header.name.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EventId, Headers, Payload};
    use std::time::SystemTime;

    const DOTTED: TopicSyntax = TopicSyntax { separator: Some('.'), wildcards: &['*', '#'], max_bytes: 40 };

    fn event(aggregate_id: &str) -> Envelope {
        Envelope {
            id: 1,
            event_id: EventId::from_uuid(uuid::Uuid::nil()),
            aggregate_type: "order".into(),
            aggregate_id: aggregate_id.into(),
            event_type: "placed".into(),
            payload: Payload::raw_json("{}"),
            headers: Headers::from([("tenant".into(), "a b".into())]),
            created_at: SystemTime::UNIX_EPOCH,
            attempt: 1,
            batch_order: crate::BatchOrder::Any,
            route_headers: Vec::new(),
            send_scope: crate::events::send_key::SendScope::default(),
        }
    }

    #[test]
    fn tokens_modifier_leaves_dots_unescaped_in_any_placeholder() {
        let event = crate::NewEvent::new("shop.order", "eu.1", "placed", crate::Payload::raw_json("{}"));
        let event = Envelope::new(
            1,
            uuid::Uuid::nil().into(),
            event.with_header("key", "order.eu.*").with_header("tokens", "a.b"),
        );
        let syntax = TopicSyntax::new(255).with_separator('.').with_wildcards(&['*']);
        for (template, topic) in [
            ("{header:key:tokens}", "order.eu.%2A"),
            ("{header:tokens}", "a%2Eb"),
            ("{aggregate_id:tokens}", "eu.1"),
            (crate::wire::DEBEZIUM_TOPIC, "outbox.event.shop.order"),
        ] {
            assert_eq!(TopicTemplate::parse(template, syntax).unwrap().render(&event).unwrap(), topic);
        }
    }

    #[test]
    fn reserved_characters_in_field_values_are_escaped() {
        let check = |template: &str, aggregate_id: &str, topic: &str| {
            let template = TopicTemplate::parse(template, DOTTED).unwrap();
            assert_eq!(template.render(&event(aggregate_id)).unwrap(), topic);
        };
        check("{aggregate_type}.{event_type}", "1", "order.placed");
        check("x.{aggregate_id}", "a.b", "x.a%2Eb");
        check("x.{aggregate_id}", "#*%\r\n", "x.%23%2A%25%0D%0A");
        check("x.{aggregate_id}", "zażółć", "x.zażółć");
        check("x.{aggregate_id}", "a\u{a0}b", "x.a%C2%A0b");
        check("{header:tenant}", "1", "a%20b");
        check("{header:Tenant}", "1", "a%20b");
        check("", "1", "");
    }

    #[test]
    fn tokens_modifier_replaces_dots_in_event_type_with_the_topic_separator() {
        let check = |separator: char, event_type: &str, topic: &str| {
            let syntax = TopicSyntax { separator: Some(separator), ..DOTTED };
            let template = TopicTemplate::parse("{event_type:tokens}", syntax).unwrap();
            let event = Envelope { event_type: event_type.into(), ..event("1") };
            assert_eq!(template.render(&event).unwrap(), topic);
        };
        check('.', "order.placed", "order.placed");
        check('/', "order.placed", "order/placed");
        check('.', "placed", "placed");
        check('.', "order.*.a b", "order.%2A.a%20b");
        check('/', "order.a/b", "order/a%2Fb");
        for odd in [".placed", "order.", "a..b", "."] {
            check('.', odd, &odd.replace('.', "%2E"));
        }
    }

    #[test]
    fn render_with_uses_custom_escape_function() {
        let template = TopicTemplate::parse("a-{aggregate_id}.{header:tenant}", DOTTED).unwrap();
        assert_eq!(template.literals().collect::<Vec<_>>(), ["a-", "."]);
        let underscored = |topic: &mut String, value: &str| topic.push_str(&value.replace(['.', ' '], "_"));
        assert_eq!(template.render_with(&event("b.c"), underscored).unwrap(), "a-b_c.a_b");
        let long = |topic: &mut String, value: &str| topic.push_str(&value.repeat(9));
        let error = template.render_with(&event("b.c"), long).unwrap_err();
        assert_eq!(error, TopicError::TooLong { bytes: 57, max_bytes: 40 });
    }

    #[test]
    fn invalid_templates_and_events_return_specific_errors() {
        let check = |template: &str, error: &str| {
            assert_eq!(TopicTemplate::parse(template, DOTTED).unwrap_err().to_string(), error);
        };
        check("{event_type", "unbalanced braces in topic template `{event_type`");
        check("a}b", "unbalanced braces in topic template `a}b`");
        check(
            "{evnt}",
            "unknown placeholder `{evnt}` in a topic template; expected one of {event_type}, {aggregate_type}, {aggregate_id} and {header:NAME}, each with an optional `:tokens`",
        );
        check("orders.#", "topic template `orders.#` contains '#', which is reserved for subscribers or unprintable");
        check(&"x".repeat(41), "the topic has 41 bytes, the broker allows 40");
        let needs = TopicTemplate::parse("{header:absent}", DOTTED).unwrap();
        assert_eq!(needs.render(&event("1")), Err(TopicError::MissingHeader { name: "absent".into() }));
        let long = TopicTemplate::parse("{aggregate_id}", DOTTED).unwrap();
        assert_eq!(long.render(&event(&"é".repeat(21))), Err(TopicError::TooLong { bytes: 42, max_bytes: 40 }));
    }
}
