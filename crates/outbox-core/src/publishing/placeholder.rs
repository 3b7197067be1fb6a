//! The placeholders that topic templates and message templates share, such as `{event_type}`.

use crate::Envelope;

/// The text between a template's braces, parsed.
pub(crate) struct Placeholder {
    pub(crate) field: Field,
    /// Whether the field's name is followed by `:tokens`.
    pub(crate) has_tokens_suffix: bool,
}

impl Placeholder {
    /// Returns `None` if the text names no field.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text.strip_suffix(":tokens") {
            // In `{header:tokens}`, `tokens` is the name of the header rather than the `:tokens` suffix.
            None | Some("header") => Some(Self { field: Field::parse(text)?, has_tokens_suffix: false }),
            Some(name) => Some(Self { field: Field::parse(name)?, has_tokens_suffix: true }),
        }
    }
}

/// The part of an event that replaces a placeholder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Field {
    EventType,
    AggregateType,
    AggregateId,
    Header(String),
}

impl Field {
    fn parse(name: &str) -> Option<Self> {
        match name {
            "event_type" => Some(Self::EventType),
            "aggregate_type" => Some(Self::AggregateType),
            "aggregate_id" => Some(Self::AggregateId),
            _ => match name.strip_prefix("header:") {
                None | Some("") => None,
                Some(header) => Some(Self::Header(header.to_owned())),
            },
        }
    }

    /// Returns the field's value in `event`.
    pub(crate) fn value<'a>(&self, event: &'a Envelope) -> Result<&'a str, MissingHeader<'_>> {
        match self {
            Self::EventType => Ok(&event.event_type),
            Self::AggregateType => Ok(&event.aggregate_type),
            Self::AggregateId => Ok(&event.aggregate_id),
            Self::Header(name) => match event.header(name) {
                None | Some("") => Err(MissingHeader { name }),
                Some(value) => Ok(value),
            },
        }
    }
}

/// A placeholder names a header that the event lacks, or whose value is empty.
pub(crate) struct MissingHeader<'a> {
    pub(crate) name: &'a str,
}
