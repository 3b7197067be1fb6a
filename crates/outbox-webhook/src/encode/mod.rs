//! Encodes an event as an HTTP request. Performs no I/O and does not read the clock.
//!
//! A request's headers come from three places. If two set the same name, the first in this list keeps it:
//! 1. The message format, which sets the system headers.
//! 2. The configuration, whose fixed headers are the same for every request.
//! 3. The event's own headers, which its producer chose. One whose name is taken, or controls the request, is renamed.

mod array;
mod received;

use std::borrow::Cow;

use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Uri};
use outbox_core::wire::{
    Format, Message, PLAIN_HEADERS, RENAMED_PREFIX, encode_ascii_header, is_plain_in_http, original_name,
    percent_encode, rename,
};
use outbox_core::{Envelope, ErrorKind, PublishError};

pub(crate) use self::array::{Element, encode_array, encode_element};
use crate::topic::Endpoint;

/// The maximum combined size of the request line and headers. Node.js accepts 16 KiB by default
/// (`--max-http-header-size`); Apache and nginx accept 8 KiB per line. A server with a lower limit responds with 431 or
/// 400.
pub(crate) const MAX_HEADER_BYTES: usize = 16 * 1024;
/// The maximum number of headers. Apache (`LimitRequestFields`) and many libraries accept 100 by default.
pub(crate) const MAX_HEADERS: usize = 100;
/// The size limit for a handler, whose owner can raise its server's limit. Go accepts this much by default.
const MAX_HANDLER_HEADER_BYTES: usize = 1024 * 1024;
/// The number of headers for a handler. Node.js silently ignores those beyond 1,000 (`maxHeadersCount`).
const MAX_HANDLER_HEADERS: usize = 1_000;
/// The remedy for headers that a request cannot carry.
pub(crate) const HEADERS_IN_BODY: &str = "max_batch_events with the plain format sends an event's headers in the body";
/// Bytes reserved for the parts added at send time: the method and version, `host`, `content-length`,
/// `webhook-timestamp`, and a 48-byte signature for each of up to 8 keys.
const ADDED_BYTES: usize = 1024;
/// The number of headers added at send time.
const ADDED_HEADERS: usize = 4;
/// The `: ` after a header's name and the CRLF after its value.
const HEADER_LINE_OVERHEAD_BYTES: usize = 4;
/// Room for the headers of a typical request, so that its map need not grow.
const TYPICAL_HEADER_COUNT: usize = 24;
/// The number of characters of an invalid header name that an error quotes.
const MAX_QUOTED_NAME_CHARS: usize = 40;

pub(crate) const WEBHOOK_ID: HeaderName = HeaderName::from_static("webhook-id");
pub(crate) const WEBHOOK_TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
pub(crate) const WEBHOOK_SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");

/// The prefix of CloudEvents attribute names in the HTTP binding.
pub(crate) const ATTRIBUTE_PREFIX: &str = "ce-";

/// The default `user-agent`.
const AGENT: &str = concat!("outbox-webhook/", env!("CARGO_PKG_VERSION"));

/// Headers that control the connection, request routing, the response or the sender's identity. Only the publisher and
/// the operator may set them, so an event's headers of these names are renamed.
const CONTROL: [&str; 21] = [
    "accept",
    "authorization",
    "connection",
    "content-length",
    "cookie",
    "expect",
    "forwarded",
    "host",
    "http2-settings",
    "keep-alive",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "via",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-real-ip",
];
/// Header name prefixes that are reserved like the names in [`CONTROL`].
const CONTROL_PREFIXES: [&str; 4] = ["webhook-", "proxy-", "sec-", "x-forwarded-"];

/// The control headers that hold credentials. A producer that copies a request's headers to its event must not disclose
/// them to another company's endpoint.
const CREDENTIALS: [&str; 4] = ["authorization", "cookie", "proxy-authorization", "set-cookie"];

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the URL cannot be rendered, a header is a credential or its name is invalid in HTTP, the
/// headers exceed the count or size limit, or the body exceeds `max_message_bytes`. Size errors state the size and the
/// limit.
pub(crate) fn encode(event: &Envelope, settings: &EncodeSettings) -> Result<Outgoing, PublishError> {
    let message = settings.format.render(event, ATTRIBUTE_PREFIX);
    check_body_size(message.body.len(), settings)?;
    request_for(event, message, settings)
}

fn check_body_size(bytes: usize, settings: &EncodeSettings) -> Result<(), PublishError> {
    let allowed = settings.max_message_bytes;
    if bytes > allowed {
        return Err(rejected(format!("the body has {bytes} bytes, max_message_bytes allows {allowed}")));
    }
    Ok(())
}

/// Builds the request that carries an event's rendered `message`.
fn request_for(event: &Envelope, message: Message<'_>, settings: &EncodeSettings) -> Result<Outgoing, PublishError> {
    let uri = settings
        .endpoint
        .uri(event)
        .map_err(|problem| rejected(format!("cannot build a url for this event: {problem}")))?;
    let id = event.event_id.to_string();

    let mut headers = system_headers(&message, &settings.format, &id)?;
    for (name, value) in &settings.fixed {
        headers.entry(name).or_insert_with(|| value.clone());
    }
    let own = select_own_headers(&message, settings)?;
    add_own_headers(&mut headers, &own, &message.renamed)?;

    check_limits(&uri, &headers, settings)?;
    Ok(Outgoing { uri, id, headers, body: message.body })
}

/// An unsigned request. The timestamp and signature are added at send time.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) uri: Uri,
    pub(crate) id: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// The validated settings that apply to every request.
pub(crate) struct EncodeSettings {
    pub(crate) endpoint: Endpoint,
    pub(crate) format: Format,
    pub(crate) max_message_bytes: usize,
    /// The headers from the configuration, including `authorization`.
    pub(crate) fixed: HeaderMap,
    /// Whether to encode invalid header names, and allow credentials and more and larger headers. This is set for the
    /// user's own handler, whose events may come from a broker, with headers that were never meant for HTTP.
    pub(crate) lenient_headers: bool,
}

impl EncodeSettings {
    const fn max_headers(&self) -> usize {
        if self.lenient_headers { MAX_HANDLER_HEADERS } else { MAX_HEADERS }
    }

    const fn max_header_bytes(&self) -> usize {
        if self.lenient_headers { MAX_HANDLER_HEADER_BYTES } else { MAX_HEADER_BYTES }
    }
}

/// One of the event's own headers, before its value is encoded.
struct OwnHeader<'a> {
    name: Cow<'a, str>,
    value: &'a str,
}

/// Whether the header is reserved and cannot be set by an event. `name` must be lowercase.
#[doc(hidden)]
#[must_use]
pub fn is_control(name: &str) -> bool {
    CONTROL.contains(&name) || CONTROL_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Builds the headers that the configuration adds to every request.
pub(crate) fn fixed_headers(authorization: Option<HeaderValue>, custom: HeaderMap) -> HeaderMap {
    let mut fixed = HeaderMap::new();
    fixed.insert(USER_AGENT, HeaderValue::from_static(AGENT));
    // Without it, frameworks such as Laravel answer an invalid request with a redirect instead of 422.
    fixed.insert(ACCEPT, HeaderValue::from_static("application/json"));
    fixed.extend(custom);
    if let Some(value) = authorization {
        fixed.insert(AUTHORIZATION, value);
    }
    fixed
}

/// Builds the content type, the webhook ID and the system headers.
fn system_headers(message: &Message<'_>, format: &Format, id: &str) -> Result<HeaderMap, PublishError> {
    let mut headers = HeaderMap::with_capacity(TYPICAL_HEADER_COUNT);

    let content_type = encode_ascii_header(CONTENT_TYPE.as_str(), &message.content_type);
    headers.insert(CONTENT_TYPE, header_value(&content_type)?);
    headers.insert(WEBHOOK_ID, header_value(id)?);

    let are_attributes = matches!(format, Format::CloudEvents(_));
    for (name, text) in &message.system {
        let value =
            if are_attributes { percent_encode(text, is_plain_in_http) } else { encode_ascii_header(name, text) };
        headers.insert(header_name(name)?, header_value(&value)?);
    }
    Ok(headers)
}

/// Returns the event's own headers. With `lenient_headers`, their names are valid in HTTP.
fn select_own_headers<'a>(
    message: &Message<'a>,
    settings: &EncodeSettings,
) -> Result<Vec<OwnHeader<'a>>, PublishError> {
    // Reject a huge number of headers before any is processed. `check_limits` later counts those of the whole request.
    let count = message.event_headers().count();
    let allowed = settings.max_headers();
    if count > allowed {
        return Err(rejected(format!("the event has {count} headers, {allowed} are allowed; {HEADERS_IN_BODY}")));
    }

    if !settings.lenient_headers {
        check_no_credentials(message)?;
    }

    let own = message.own.iter().map(|&(name, value)| {
        let name = if settings.lenient_headers { received::name_in_http(name, value) } else { Cow::Borrowed(name) };
        OwnHeader { name, value }
    });
    Ok(own.collect())
}

fn check_no_credentials(message: &Message<'_>) -> Result<(), PublishError> {
    for (name, value) in &message.own {
        let name = name.to_ascii_lowercase();
        if !value.is_empty() && CREDENTIALS.contains(&name.replace('_', "-").as_str()) {
            return Err(rejected(format!(
                "the header `{name}` may hold a credential, which a webhook must not get; to send the event without \
                 its value, add `headers = {{ {name} = \"\" }}` to the route"
            )));
        }
    }
    Ok(())
}

/// Adds the event's own headers, and those that the format has `renamed`. Each gets a name of its own, because a server
/// keeps only one value of a repeated name, or joins them.
fn add_own_headers(
    headers: &mut HeaderMap,
    own: &[OwnHeader<'_>],
    renamed: &[(String, &str)],
) -> Result<(), PublishError> {
    // Of names that differ only in case, the one in lower case sorts last. It comes first here, and keeps its name.
    let mut accepted = HeaderMap::new();
    for header in own.iter().rev() {
        let mut name = header_name(&header.name)?;

        // Also check the name with `_` replaced by `-`, because CGI and WSGI gateways treat both spellings as the same
        // header.
        let dashed = name.as_str().replace('_', "-");
        if accepted.contains_key(&name) {
            name = rename_keeping_case(&header.name)?;
        } else if is_control(&dashed) || headers.contains_key(&name) || headers.contains_key(&*dashed) {
            name = free_name(&rename(&header.name), &accepted)?;
        }

        let value = header_value(&encode_ascii_header(name.as_str(), header.value))?;
        accepted.append(name, value);
    }

    for (name, value) in renamed.iter().rev() {
        let name = free_name(name, &accepted)?;
        let value = header_value(&encode_ascii_header(name.as_str(), value))?;
        accepted.append(name, value);
    }

    for (name, value) in &accepted {
        headers.append(name, value.clone());
    }
    Ok(())
}

/// Returns the name for a renamed header, which differs from those that are `taken`.
fn free_name(renamed: &str, taken: &HeaderMap) -> Result<HeaderName, PublishError> {
    let name = header_name(renamed)?;
    if taken.contains_key(&name) { rename_keeping_case(&original_name(renamed).unwrap_or_default()) } else { Ok(name) }
}

/// Like [`rename`], but also percent-encodes capital letters, which HTTP would not keep.
fn rename_keeping_case(name: &str) -> Result<HeaderName, PublishError> {
    let encoded = percent_encode(name, |c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    header_name(&format!("{RENAMED_PREFIX}{encoded}"))
}

fn check_limits(uri: &Uri, headers: &HeaderMap, settings: &EncodeSettings) -> Result<(), PublishError> {
    let count = headers.len() + ADDED_HEADERS;
    let allowed = settings.max_headers();
    if count > allowed {
        return Err(rejected(format!("the request has {count} headers, {allowed} are allowed; {HEADERS_IN_BODY}")));
    }

    let bytes = request_head_bytes(uri, headers);
    let allowed = settings.max_header_bytes();
    if bytes > allowed {
        return Err(rejected(format!("url and headers have {bytes} bytes, {allowed} are allowed; {HEADERS_IN_BODY}")));
    }
    Ok(())
}

/// Returns the size of the request line and headers, including what is added at send time.
fn request_head_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
    let path = uri.path_and_query().map_or(0, |path| path.as_str().len());
    path + header_bytes(headers) + ADDED_BYTES
}

/// Returns the size of the header lines in a request.
pub(crate) fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_LINE_OVERHEAD_BYTES).sum()
}

fn header_name(name: &str) -> Result<HeaderName, PublishError> {
    // A name that is a constant needs no allocation.
    if let Some(constant) = PLAIN_HEADERS.iter().find(|constant| **constant == name) {
        return Ok(HeaderName::from_static(constant));
    }

    HeaderName::from_bytes(name.as_bytes()).map_err(|error| {
        let shown: String = name.chars().take(MAX_QUOTED_NAME_CHARS).collect();
        rejected(format!("the header name {shown:?} of {} bytes is not valid in HTTP", name.len())).with_source(error)
    })
}

fn header_value(text: &str) -> Result<HeaderValue, PublishError> {
    // Callers percent-encode invalid characters first, so this is not expected to fail.
    HeaderValue::from_str(text)
        .map_err(|error| rejected("a header value is not valid in HTTP".into()).with_source(error))
}

fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

#[cfg(test)]
mod tests;
