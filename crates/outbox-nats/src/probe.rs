//! The health check and stream lookups, which query the JetStream API without publishing an event.
//!
//! A stream captures a subject if it is configured to store the messages that are published on that subject.
//!
//! The publisher calls these functions for its health check, for its warnings about the setup, and to explain a missing
//! acknowledgement. Publishing does not depend on the API, so a lookup that the API refuses is not an error.

use std::time::Duration;

use bytes::Bytes;
use outbox_core::{ErrorKind, PublishError};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::config::NatsConfig;
use crate::connection::{Reply, Session};
use crate::error::{Fault, unavailable};
use crate::lenient;
use crate::request::{connection_error, echo, request};
use crate::response::ApiError;
use crate::stream_info::{StreamInfo, StreamList};
use crate::topic::subject_filter;

/// The API subject that names the streams capturing a subject.
pub(crate) const STREAM_NAMES: &str = "$JS.API.STREAM.NAMES";
/// The API subject that returns the settings and state of the streams capturing a subject.
pub(crate) const STREAM_LIST: &str = "$JS.API.STREAM.LIST";
/// The API subject that returns the account's JetStream information.
const ACCOUNT_INFO: &str = "$JS.API.INFO";
/// How long the health check waits for [`ACCOUNT_INFO`]. The wait is short, because the reply only shows that the
/// server responds, and because the relay publishes nothing after a failover until the check has passed.
const ACCOUNT_INFO_TIMEOUT: Duration = Duration::from_millis(250);

/// The JetStream error code for an API without a leader.
pub(crate) const TEMPORARILY_UNAVAILABLE: u64 = 10008;

/// Checks that the server responds and, if every event has the same `fixed_subject`, that a stream captures it.
/// Abandons the session if the server does not respond, so that the next publish reconnects.
///
/// A denied request counts as success: it proves that the server is reachable, and publishing reveals other problems.
///
/// # Errors
/// Returns `Unavailable` if the server does not respond, and `Misconfigured` if no stream captures the subject or the
/// user lacks permission to receive replies.
pub(crate) async fn check_health(
    session: &Session,
    fixed_subject: Option<&str>,
    config: &NatsConfig,
) -> Result<(), PublishError> {
    match fixed_subject {
        Some(subject) => check_stream(session, subject, config).await,
        None => check_server(session, config).await,
    }
}

/// The health check without a fixed subject, for which any reply will do.
async fn check_server(session: &Session, config: &NatsConfig) -> Result<(), PublishError> {
    let deadline = Instant::now() + config.connect_timeout;
    let api_deadline = Instant::now() + api_timeout(config).min(ACCOUNT_INFO_TIMEOUT);

    let Some(reply) = request(session, ACCOUNT_INFO, Bytes::new(), api_deadline).await? else {
        return check_connection(session, deadline, config).await;
    };
    check_replies_allowed(&reply, session)
}

/// The health check for a fixed subject.
async fn check_stream(session: &Session, subject: &str, config: &NatsConfig) -> Result<(), PublishError> {
    let deadline = Instant::now() + config.connect_timeout;
    let api_deadline = Instant::now() + api_timeout(config);

    let Some(reply) = request_stream_names(session, subject, api_deadline).await? else {
        return check_connection(session, deadline, config).await;
    };
    match judge_stream_names(reply, subject, session, config) {
        SubjectCapture::Confirmed | SubjectCapture::Unknown => Ok(()),
        SubjectCapture::Misconfigured(error) => Err(error),
    }
}

/// The API gets half of a health check's time, which leaves the rest for [`check_connection`].
fn api_timeout(config: &NatsConfig) -> Duration {
    config.connect_timeout / 2
}

/// Checks the connection without JetStream, by sending a message to the session's own inbox. This follows a timeout of
/// the API, which also occurs while the API elects a leader and the streams are healthy.
async fn check_connection(session: &Session, deadline: Instant, config: &NatsConfig) -> Result<(), PublishError> {
    match echo(session, deadline).await? {
        Some(reply) => check_replies_allowed(&reply, session),
        None => {
            session.abandon();
            Err(unavailable(&format!("nats did not respond within connect_timeout ({:?})", config.connect_timeout)))
        }
    }
}

/// Fails if `reply` says that the user may not subscribe to the inbox. No acknowledgement could arrive then.
fn check_replies_allowed(reply: &Reply, session: &Session) -> Result<(), PublishError> {
    match reply {
        Reply::RepliesDenied(_) => Err(connection_error(Fault::RepliesDenied, session)),
        _ => Ok(()),
    }
}

/// The likely reason that a message was not acknowledged although the connection is up. It decides the message's error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TimeoutDiagnosis {
    /// The lookup found a [misconfiguration](SubjectCapture::Misconfigured). Typically no stream captures the subject,
    /// and a plain subscriber, which sends no acknowledgement, received the message. Holds the error text.
    Misconfigured(String),
    /// The server responds but the stream does not, for example because it has no leader or has acknowledgements
    /// disabled. There may be a `hint` for the operator.
    StreamUnresponsive { hint: Option<&'static str> },
    /// The lookup got no reply either, so the server itself may be down.
    Inconclusive,
}

/// Looks up the subject's stream to find out why an acknowledgement timed out.
pub(crate) async fn diagnose_timeout(
    session: &Session,
    subject: &str,
    deadline: Instant,
    config: &NatsConfig,
) -> TimeoutDiagnosis {
    let Ok(Some(reply)) = request_stream_names(session, subject, deadline).await else {
        return TimeoutDiagnosis::Inconclusive;
    };

    // Any reply, even a denial or an error, proves that the server is up.
    if matches!(reply, Reply::PublishDenied(_)) {
        let hint =
            "cannot check that a stream captures the subject: allow this user to publish on `$JS.API.STREAM.NAMES`";
        return TimeoutDiagnosis::StreamUnresponsive { hint: Some(hint) };
    }

    match judge_stream_names(reply, subject, session, config) {
        SubjectCapture::Misconfigured(error) => TimeoutDiagnosis::Misconfigured(error.report()),
        SubjectCapture::Confirmed | SubjectCapture::Unknown => TimeoutDiagnosis::StreamUnresponsive { hint: None },
    }
}

/// The streams that the user's own account has for a subject. Ordered batches are sent only to such streams.
#[derive(Debug)]
pub(crate) enum OwnStreams {
    /// The names of the streams, possibly none.
    Streams(Vec<String>),
    /// The user may not send the request.
    Denied,
    /// The request failed or timed out, or the API has no leader.
    Unanswered,
}

/// Lists the streams of the user's own account that capture `subject`.
pub(crate) async fn list_stream_names(session: &Session, subject: &str, deadline: Instant) -> OwnStreams {
    let names = match request_stream_names(session, subject, deadline).await {
        Ok(Some(Reply::Raw { payload, .. })) => StreamNames::parse(&payload),
        Ok(Some(Reply::PublishDenied(_))) => return OwnStreams::Denied,
        _ => return OwnStreams::Unanswered,
    };

    if names.error.is_some_and(|error| error.err_code == TEMPORARILY_UNAVAILABLE) {
        return OwnStreams::Unanswered;
    }

    // The list is missing if no stream matches, or if the account has no JetStream, which shows as an API error or an
    // empty reply. Either way, this account has no such stream, although another account may.
    OwnStreams::Streams(names.streams.unwrap_or_default())
}

/// Whether a stream captures a subject. The health check and the warnings about the setup act on it.
pub(crate) enum SubjectCapture {
    /// A stream captures the subject. If `expected_stream` is set, that stream does.
    Confirmed,
    /// The lookup was denied, failed or timed out.
    Unknown,
    /// No stream captures the subject, `expected_stream` does not, or the user may not receive replies.
    Misconfigured(PublishError),
}

/// Finds out whether a stream captures at least one of the subjects that the topic template can render.
pub(crate) async fn look_up_topic(session: &Session, config: &NatsConfig) -> Result<SubjectCapture, PublishError> {
    let filter = subject_filter(&config.topic);
    let deadline = Instant::now() + config.connect_timeout;

    match request_stream_names(session, &filter, deadline).await? {
        Some(reply) => Ok(judge_stream_names(reply, &filter, session, config)),
        None => Ok(SubjectCapture::Unknown),
    }
}

/// Interprets the reply to [`request_stream_names`].
///
/// An API error proves nothing. An account without JetStream may still publish to another account's stream, and a
/// temporary API failure does not imply that publishing fails.
fn judge_stream_names(reply: Reply, subject: &str, session: &Session, config: &NatsConfig) -> SubjectCapture {
    if let Err(error) = check_replies_allowed(&reply, session) {
        return SubjectCapture::Misconfigured(error);
    }
    let Reply::Raw { payload, .. } = reply else { return SubjectCapture::Unknown };

    let names = StreamNames::parse(&payload);
    if !names.is_success() {
        return SubjectCapture::Unknown;
    }

    let streams = names.streams.unwrap_or_default();
    if streams.is_empty() {
        return misconfigured(format!(
            "no stream captures the subject `{subject}`; add it to the subjects of a stream"
        ));
    }
    if let Some(expected) = &config.expected_stream
        && !streams.contains(expected)
    {
        let found = streams.join("`, `");
        return misconfigured(format!(
            "the subject `{subject}` is captured by stream `{found}`, not by `{expected}` (expected_stream)"
        ));
    }
    SubjectCapture::Confirmed
}

fn misconfigured(problem: String) -> SubjectCapture {
    SubjectCapture::Misconfigured(PublishError::new(ErrorKind::Misconfigured, problem))
}

/// Lists the streams that capture any of the template's subjects and do not accept batches. Lists none if
/// `ordered_batches` is off.
pub(crate) async fn unbatched_streams(session: &Session, config: &NatsConfig) -> Result<Vec<String>, PublishError> {
    if !config.ordered_batches {
        return Ok(Vec::new());
    }

    let streams = fetch_stream_infos(session, config).await?;
    let unbatched = streams.into_iter().filter(|stream| !stream.config.allow_batched);
    Ok(unbatched.filter_map(|stream| stream.config.name).collect())
}

/// Returns the streams that capture any of the template's subjects, or none if the server does not list them.
async fn fetch_stream_infos(session: &Session, config: &NatsConfig) -> Result<Vec<StreamInfo>, PublishError> {
    let query = subject_query(&subject_filter(&config.topic));
    let deadline = Instant::now() + config.connect_timeout;
    let outcome = request(session, STREAM_LIST, query, deadline).await?;
    let Some(Reply::Raw { payload, .. }) = outcome else { return Ok(Vec::new()) };

    let list: StreamList = lenient::parse(&payload).unwrap_or_default();
    Ok(list.streams)
}

/// Asks the API for the names of the streams that capture `subject`.
async fn request_stream_names(
    session: &Session,
    subject: &str,
    deadline: Instant,
) -> Result<Option<Reply>, PublishError> {
    request(session, STREAM_NAMES, subject_query(subject), deadline).await
}

/// Returns the body of a request for the streams that capture `subject`.
fn subject_query(subject: &str) -> Bytes {
    // Serialize as JSON, because a subject may contain quotation marks or backslashes.
    json!({ "subject": subject }).to_string().into()
}

/// The response to [`STREAM_NAMES`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamNames {
    error: Option<ApiError>,
    /// The number of matching streams. Every successful response has this field.
    total: Option<u64>,
    /// The names of the matching streams, or `null` if there are none.
    streams: Option<Vec<String>>,
}

impl StreamNames {
    /// Parses a response. An invalid one has none of the fields.
    fn parse(payload: &[u8]) -> Self {
        serde_json::from_slice(payload).unwrap_or_default()
    }

    /// Whether the response is neither an error nor invalid.
    const fn is_success(&self) -> bool {
        self.error.is_none() && self.total.is_some()
    }
}
