//! Broker-independent message formats: body, content type and headers.
//!
//! An adapter renders an [`Envelope`] with [`Format::render`] and maps each part to a field of its protocol. It encodes
//! values that the protocol cannot carry with [`percent_encode`], and renames headers whose names the destination
//! reserves with [`Message::rename_reserved`]. It drops no header: it rejects an event that it cannot send whole.
//!
//! [`Format::read`] decodes a message again, in every format but Debezium's.
//!
//! The format is not detected, because custom headers can resemble another format's.
//!
//! | Configuration value | Format |
//! |---|---|
//! | `plain` | [`Format::Plain`] |
//! | `cloudevents` | [`Format::CloudEvents`], binary mode |
//! | `cloudevents-structured` | [`Format::CloudEvents`], structured mode |
//! | `debezium` | [`Format::Debezium`] |

mod cloudevents;
mod encoding;
mod names;
mod read;
mod received;
mod source;
mod unreadable;

use std::borrow::Cow;
use std::str::FromStr;

use bytes::Bytes;
use serde::Deserialize;
use thiserror::Error;

use crate::events::headers::collect_headers;
use crate::{Envelope, rfc3339_micros};

pub use cloudevents::{CloudEvents, CloudEventsMode, STRUCTURED_CONTENT_TYPE};
pub use encoding::{
    decode_header, encode_ascii_header, encode_header, is_plain_in_http, percent_decode, percent_encode, text_or_hex,
};
use names::is_renamed;
pub use names::{RENAMED_PREFIX, original_name, rename, restore_names};
pub use received::Received;
use source::check_source;
pub use source::{DEFAULT_SOURCE, InvalidSource, MAX_SOURCE_BYTES};
pub use unreadable::Unreadable;

/// The names that parse as a [`Format`].
pub const FORMATS: &[&str] = &["plain", "cloudevents", "cloudevents-structured", "debezium"];

/// The header names of the plain format, in order. The content type is not among them; it is in
/// [`Message::content_type`].
pub const PLAIN_HEADERS: &[&str] =
    &[EVENT_ID_HEADER, EVENT_TYPE_HEADER, AGGREGATE_TYPE_HEADER, AGGREGATE_ID_HEADER, CREATED_AT_HEADER];

const EVENT_ID_HEADER: &str = "event-id";
const EVENT_TYPE_HEADER: &str = "event-type";
const AGGREGATE_TYPE_HEADER: &str = "aggregate-type";
const AGGREGATE_ID_HEADER: &str = "aggregate-id";
const CREATED_AT_HEADER: &str = "created-at";

/// The default topic of Debezium's outbox event router, as a topic template. The suffix `:tokens` keeps the dots of an
/// aggregate type, which would otherwise be escaped.
pub const DEBEZIUM_TOPIC: &str = "outbox.event.{aggregate_type:tokens}";

/// The header whose value `true` marks a message that was received with a null body, such as a Kafka tombstone.
pub const NULL_BODY_HEADER: &str = "outbox-null-body";

/// Marks an event that was received as another producer's CloudEvent, whose attributes are its `ce-` headers.
///
/// The header counts only if its value equals the event's ID. It therefore has no effect if the headers are copied to
/// another event.
pub const FORWARDED_HEADER: &str = "outbox-cloudevent";

/// The message format of an event. Part of the external contract.
///
/// Parse a configuration value with [`FromStr`] or `Deserialize`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(try_from = "String")]
#[non_exhaustive]
pub enum Format {
    /// The payload as the body, with metadata in headers. The default.
    #[default]
    Plain,
    /// CloudEvents 1.0, using each protocol's binding.
    CloudEvents(CloudEvents),
    /// The default output of Debezium's outbox event router: the payload as the body, the event ID in the `id` header,
    /// and the aggregate ID as the message key if the protocol has one. Adds the `eventType` header, like the router
    /// option `type:header:eventType`, so that consumers can identify the event type.
    ///
    /// The router's default topic is [`DEBEZIUM_TOPIC`]. Each adapter's configuration sets its topic.
    Debezium,
}

impl Format {
    /// Returns the format's configuration name.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::CloudEvents(settings) => match settings.mode() {
                CloudEventsMode::Binary => "cloudevents",
                CloudEventsMode::Structured => "cloudevents-structured",
            },
            Self::Debezium => "debezium",
        }
    }

    /// Sets the `source` of a CloudEvents format. Other formats are unchanged.
    ///
    /// # Errors
    /// Returns [`InvalidSource`] if it is not a URI reference, regardless of the format.
    pub fn with_source(self, source: &str) -> Result<Self, InvalidSource> {
        match self {
            Self::CloudEvents(settings) => Ok(Self::CloudEvents(CloudEvents::new(settings.mode(), source)?)),
            Self::Plain | Self::Debezium => {
                check_source(source)?;
                Ok(self)
            }
        }
    }

    /// Renders one event. Pure; copies the payload only in CloudEvents structured mode.
    ///
    /// `attribute_prefix` is the protocol binding's prefix for CloudEvents attributes: `ce-` for HTTP and NATS, `ce_`
    /// for Kafka, `cloudEvents:` for AMQP. Other formats ignore it.
    #[must_use]
    pub fn render<'a>(&self, event: &'a Envelope, attribute_prefix: &str) -> Message<'a> {
        match self {
            Self::Plain => render_plain(event),
            Self::CloudEvents(settings) => settings.render(event, attribute_prefix),
            Self::Debezium => render_debezium(event),
        }
    }

    /// Decodes a message that a relay published in this format. Pure; copies the payload only if it is base64-encoded.
    ///
    /// The format must match the relay's configuration. It is not detected, because an event's own headers could
    /// imitate another format and override the event ID.
    ///
    /// `headers` must already be decoded ([`percent_decode`]) and include the content type as `content-type`. Names are
    /// case-insensitive. A repeated name keeps its last value, and the earlier ones become `name-1`, `name-2` and so on.
    /// A value that is not UTF-8 is an error in one of the format's headers, and becomes [hexadecimal](text_or_hex) in
    /// any other. For `attribute_prefix`, see [`render`](Self::render).
    ///
    /// ```
    /// use outbox_core::wire::Format;
    ///
    /// let headers = [
    ///     ("event-id", "0190a6e4-0000-7000-8000-000000000001"),
    ///     ("event-type", "order.placed"),
    ///     ("aggregate-type", "order"),
    ///     ("aggregate-id", "42"),
    ///     ("created-at", "2024-02-29T23:59:59.999999Z"),
    ///     ("content-type", "application/json"),
    ///     ("tenant", "blue"),
    /// ];
    /// let event = Format::Plain.read(headers, r#"{"total":110}"#.into(), "")?;
    /// assert_eq!((event.aggregate_id.as_str(), event.header("Tenant")), ("42", Some("blue")));
    /// # Ok::<(), outbox_core::wire::Unreadable>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`Unreadable`] if a part is missing or invalid. Always fails for [`Format::Debezium`], whose aggregate
    /// is in the message's key and topic, which this method does not get. A consumer reads those with a
    /// [mapping](crate::mapping).
    pub fn read<N: Into<String>, V: Into<Vec<u8>>>(
        &self,
        headers: impl IntoIterator<Item = (N, V)>,
        body: Bytes,
        attribute_prefix: &str,
    ) -> Result<Received, Unreadable> {
        let headers = collect_headers(headers.into_iter().map(|(name, value)| (name.into(), value.into())));
        read::read_message(self, headers, body, attribute_prefix)
    }
}

impl FromStr for Format {
    type Err = UnknownFormat;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "plain" => Ok(Self::Plain),
            "cloudevents" => Ok(Self::CloudEvents(CloudEvents::default())),
            "cloudevents-structured" => {
                Ok(Self::CloudEvents(CloudEvents::default().with_mode(CloudEventsMode::Structured)))
            }
            "debezium" => Ok(Self::Debezium),
            _ => Err(UnknownFormat { given: text.to_owned() }),
        }
    }
}

impl TryFrom<String> for Format {
    type Error = UnknownFormat;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// A rendered event, independent of protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message<'a> {
    /// The message body.
    pub body: Bytes,
    /// The media type of the body, for the protocol's content type field. (NATS needs it as `ce-datacontenttype` too in
    /// the binary mode of CloudEvents.)
    pub content_type: Cow<'a, str>,
    /// The format's headers, in a fixed order. Names consist of the adapter's prefix, ASCII letters, digits and `-`,
    /// and are valid in every protocol. Some contain uppercase letters (`eventType`).
    pub system: Vec<(Cow<'static, str>, Cow<'a, str>)>,
    /// The event's own headers that keep their names, ordered by name.
    pub own: Vec<(&'a str, &'a str)>,
    /// The event's other headers, whose names are reserved, under the names that [`rename`] gives them.
    pub renamed: Vec<(String, &'a str)>,
}

impl<'a> Message<'a> {
    /// Creates a message without headers, for adapter tests. Otherwise use [`Format::render`].
    pub fn new(body: impl Into<Bytes>, content_type: impl Into<Cow<'a, str>>) -> Self {
        Self {
            body: body.into(),
            content_type: content_type.into(),
            system: Vec::new(),
            own: Vec::new(),
            renamed: Vec::new(),
        }
    }

    /// Returns all of the event's headers, under the names with which they are sent.
    pub fn event_headers(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        let renamed = self.renamed.iter().map(|(name, value)| (name.as_str(), *value));
        self.own.iter().copied().chain(renamed)
    }

    /// Moves the headers whose names the destination reserves from [`own`](Self::own) to [`renamed`](Self::renamed).
    pub fn rename_reserved(&mut self, is_reserved: impl Fn(&str) -> bool) {
        self.own.retain(|&(name, value)| {
            let must_move = is_reserved(name);
            if must_move {
                self.renamed.push((rename(name), value));
            }
            !must_move
        });
    }
}

/// An unrecognized [`Format`] name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("unknown format `{given}`; expected one of `plain`, `cloudevents`, `cloudevents-structured` and `debezium`")]
pub struct UnknownFormat {
    given: String,
}

/// A header that the format adds, as its name and value. These are the items of [`Message::system`].
type FormatHeader<'a> = (Cow<'static, str>, Cow<'a, str>);

fn render_plain(event: &Envelope) -> Message<'_> {
    let format_headers = vec![
        (EVENT_ID_HEADER.into(), event.event_id.to_string().into()),
        (EVENT_TYPE_HEADER.into(), event.event_type.as_str().into()),
        (AGGREGATE_TYPE_HEADER.into(), event.aggregate_type.as_str().into()),
        (AGGREGATE_ID_HEADER.into(), event.aggregate_id.as_str().into()),
        (CREATED_AT_HEADER.into(), rfc3339_micros(event.created_at).into()),
    ];
    with_payload_as_body(event, format_headers)
}

fn render_debezium(event: &Envelope) -> Message<'_> {
    let format_headers =
        vec![("id".into(), event.event_id.to_string().into()), ("eventType".into(), event.event_type.as_str().into())];
    with_payload_as_body(event, format_headers)
}

/// Builds a message from the event's payload and headers, and the headers that the format adds.
fn with_payload_as_body<'a>(event: &'a Envelope, format_headers: Vec<FormatHeader<'a>>) -> Message<'a> {
    let mut message = Message::new(event.payload.data().clone(), event.payload.content_type());
    message.own = all_headers(event);
    message.rename_reserved(|name| is_reserved(name, &format_headers));
    message.system = format_headers;
    message
}

fn all_headers(event: &Envelope) -> Vec<(&str, &str)> {
    event.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// Whether a consumer would mistake a header of this name for one of the format's, or for a renamed one.
fn is_reserved(name: &str, format_headers: &[FormatHeader<'_>]) -> bool {
    name.eq_ignore_ascii_case("content-type")
        || is_renamed(name)
        || format_headers.iter().any(|(format_name, _)| format_name.eq_ignore_ascii_case(name))
}
