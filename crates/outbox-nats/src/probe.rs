//! Whether the destination can be reached: one question to JetStream, no event.

use bytes::Bytes;
use outbox_core::PublishError;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::config::NatsConfig;
use crate::connection::{Expected, Reply, Session};
use crate::error::{Fault, classify, unavailable};
use crate::response::ApiError;
use crate::topic::subject_filter;

/// Which streams take a subject.
const STREAM_NAMES: &str = "$JS.API.STREAM.NAMES";
/// Whether this account has JetStream.
const ACCOUNT_INFO: &str = "$JS.API.INFO";

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamNames {
    error: Option<ApiError>,
    /// Stands in every answer about streams.
    total: Option<u64>,
    /// `null` when there are none.
    streams: Option<Vec<String>>,
}

/// Asks JetStream which stream takes the subject, or without one whether it is there at all.
///
/// A user who may not ask is no problem: the refusal shows that the server is there, and publishing will tell the rest.
///
/// # Errors
/// `Unavailable` when the connection is silent, `Misconfigured` when no stream takes the subject or no answer may be
/// received.
pub(crate) async fn probe(session: &Session, subject: Option<&str>, config: &NatsConfig) -> Result<(), PublishError> {
    let deadline = Instant::now() + config.connect_timeout;
    let halfway = Instant::now() + config.connect_timeout / 2;
    let api_call = match subject {
        // A subject may hold a quotation mark or a backslash.
        Some(subject) => (STREAM_NAMES, serde_json::json!({ "subject": subject }).to_string()),
        None => (ACCOUNT_INFO, String::new()),
    };
    match request(session, api_call.0, Bytes::from(api_call.1), halfway).await? {
        Some(reply) => check_stream_names(reply, subject, session, config),
        // JetStream is silent, as in a cluster that elects its leader, while streams may be well. An echo of our own
        // tells whether the connection is.
        None => match echo(session, deadline).await? {
            Some(_) => Ok(()),
            None => {
                session.abandon();
                let waited = config.connect_timeout;
                Err(unavailable(&format!("nats did not respond within connect_timeout ({waited:?})")))
            }
        },
    }
}

/// What is known about an event that was sent and not acknowledged while the connection is well.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Diagnosis {
    /// JetStream says that no stream takes its subject, so somebody else listens there; the problem in words.
    NoStream(String),
    /// JetStream answers; a stream that takes the subject has no leader, say, or acknowledges nothing. More words for the
    /// operator, or none.
    StreamUnresponsive(&'static str),
    /// JetStream is silent too.
    Inconclusive,
}

/// Asks JetStream why a subject may have been silent.
pub(crate) async fn diagnose_timeout(
    session: &Session,
    subject: &str,
    deadline: Instant,
    config: &NatsConfig,
) -> Diagnosis {
    let body = Bytes::from(serde_json::json!({ "subject": subject }).to_string());
    match request(session, STREAM_NAMES, body, deadline).await {
        Ok(Some(Reply::PublishDenied(_))) => Diagnosis::StreamUnresponsive(
            "; cannot check that a stream captures the subject: allow this user to publish on `$JS.API.STREAM.NAMES`",
        ),
        Ok(Some(reply)) => match check_stream_names(reply, Some(subject), session, config) {
            Err(problem) if problem.kind() == classify(Fault::NoStream).kind => Diagnosis::NoStream(problem.report()),
            _ => Diagnosis::StreamUnresponsive(""),
        },
        Ok(None) | Err(_) => Diagnosis::Inconclusive,
    }
}

async fn request(
    session: &Session,
    subject: &str,
    body: Bytes,
    deadline: Instant,
) -> Result<Option<Reply>, PublishError> {
    let mut waiter = session.register(subject, Expected::AnyMessage);
    match timeout_at(deadline, session.send_request(subject, body, &waiter)).await {
        Ok(Ok(())) => {}
        Ok(Err(fault)) => return Err(connection_error(fault, session)),
        Err(_) => return Ok(None),
    }
    match timeout_at(deadline, waiter.reply()).await {
        Ok(Some(reply)) => Ok(Some(reply)),
        Ok(None) => Err(unavailable(&format!("the connection to nats was lost{}", session.server_error_suffix()))),
        Err(_) => Ok(None),
    }
}

/// Sends a message to our own inbox; a refusal is an answer as well.
async fn echo(session: &Session, deadline: Instant) -> Result<Option<Reply>, PublishError> {
    let mut waiter = session.register("", Expected::AnyMessage);
    let inbox = session.reply_subject(&waiter);
    // A refusal names this subject, so that is where it must be waited for.
    let mut denied = session.register(&inbox, Expected::AnyMessage);
    match timeout_at(deadline, session.send_request(&inbox, Bytes::new(), &denied)).await {
        Ok(Ok(())) => {}
        Ok(Err(fault)) => return Err(connection_error(fault, session)),
        Err(_) => return Ok(None),
    }
    let either = async {
        tokio::select! {
            reply = waiter.reply() => reply,
            reply = denied.reply() => reply,
        }
    };
    Ok(timeout_at(deadline, either).await.ok().flatten())
}

/// What is wrong, and who can mend it.
pub(crate) fn no_stream(subject: &str) -> String {
    format!("no stream captures the subject `{subject}`; add it to the subjects of a stream")
}

fn connection_error(fault: Fault<'_>, session: &Session) -> PublishError {
    let context = match fault {
        Fault::RepliesDenied => "no permission to receive replies",
        _ => "the connection to nats is down",
    };
    PublishError::new(classify(fault).kind, format!("{context}{}", session.server_error_suffix()))
}

/// Only what JetStream says about the subject counts. An account without JetStream may still reach a stream of another
/// one, and a question that JetStream can't answer now says nothing about events.
fn check_stream_names(
    reply: Reply,
    subject: Option<&str>,
    session: &Session,
    config: &NatsConfig,
) -> Result<(), PublishError> {
    let payload = match reply {
        Reply::Raw { payload, .. } => payload,
        Reply::RepliesDenied(_) => return Err(connection_error(Fault::RepliesDenied, session)),
        Reply::PublishDenied(_) | Reply::Event(_) | Reply::Batch(_) => return Ok(()),
    };
    let names = serde_json::from_slice::<StreamNames>(&payload).unwrap_or_default();
    let (Some(subject), None, Some(_)) = (subject, names.error, names.total) else { return Ok(()) };
    let streams = names.streams.unwrap_or_default();
    let problem = match &config.expected_stream {
        _ if streams.is_empty() => no_stream(subject),
        Some(expected) if !streams.contains(expected) => format!(
            "the subject `{subject}` is captured by stream `{}`, not by `{expected}` (expected_stream)",
            streams.join("`, `")
        ),
        _ => return Ok(()),
    };
    Err(PublishError::new(classify(Fault::NoStream).kind, problem))
}

/// Describes the problem if no stream, or not the expected one, captures any of the template's subjects.
pub(crate) async fn missing_stream(session: &Session, config: &NatsConfig) -> Result<Option<String>, PublishError> {
    let subject = subject_filter(&config.topic);
    let body = Bytes::from(serde_json::json!({ "subject": subject }).to_string());
    let reply = request(session, STREAM_NAMES, body, Instant::now() + config.connect_timeout).await?;
    Ok(reply
        .and_then(|reply| check_stream_names(reply, Some(&subject), session, config).err())
        .map(|problem| problem.report()))
}

/// Names the streams that capture any of the template's subjects and have interest retention and no consumer.
pub(crate) async fn discarding_streams(session: &Session, config: &NatsConfig) -> Result<Vec<String>, PublishError> {
    let discards =
        |stream: &Value| stream["config"]["retention"] == "interest" && stream["state"]["consumer_count"] == 0;
    streams_where(session, config, discards).await
}

/// Names the streams that capture any of the template's subjects and do not accept batches.
pub(crate) async fn unbatched_streams(session: &Session, config: &NatsConfig) -> Result<Vec<String>, PublishError> {
    streams_where(session, config, |stream| stream["config"]["allow_batched"] != true).await
}

async fn streams_where(
    session: &Session,
    config: &NatsConfig,
    matches: fn(&Value) -> bool,
) -> Result<Vec<String>, PublishError> {
    let subject = subject_filter(&config.topic);
    let (body, deadline) =
        (serde_json::json!({ "subject": subject }).to_string(), Instant::now() + config.connect_timeout);
    let Some(Reply::Raw { payload, .. }) = request(session, "$JS.API.STREAM.LIST", body.into(), deadline).await? else {
        return Ok(Vec::new());
    };
    let list: Value = serde_json::from_slice(&payload).unwrap_or_default();
    let streams = list["streams"].as_array().into_iter().flatten().filter(|stream| matches(stream));
    Ok(streams.filter_map(|stream| Some(stream["config"]["name"].as_str()?.to_owned())).collect())
}
