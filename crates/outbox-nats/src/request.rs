//! Sends messages that are not events, and waits for the reply until a deadline.
//!
//! The health check, the stream lookups and provisioning use these functions. Unlike the client library's requests,
//! they also return the server's permission errors, as a `Reply`.

use bytes::Bytes;
use outbox_core::PublishError;
use tokio::time::{Instant, timeout_at};

use crate::connection::{Expected, Reply, Session};
use crate::error::{Fault, classify, unavailable};

/// Sends a request, such as a JetStream API call, and waits for its reply. Returns `None` after a timeout.
///
/// # Errors
/// Fails if the session cannot send, or if the connection is lost before the reply.
pub(crate) async fn request(
    session: &Session,
    subject: &str,
    body: Bytes,
    deadline: Instant,
) -> Result<Option<Reply>, PublishError> {
    let mut waiter = session.register(subject, Expected::Raw);
    match timeout_at(deadline, session.send_request(subject, body, &waiter)).await {
        Ok(Ok(())) => {}
        Ok(Err(fault)) => return Err(connection_error(fault, session)),
        Err(_elapsed) => return Ok(None),
    }

    match timeout_at(deadline, waiter.reply()).await {
        Ok(Some(reply)) => Ok(Some(reply)),
        Ok(None) => Err(unavailable(&format!("the connection to nats was lost{}", session.server_error_suffix()))),
        Err(_elapsed) => Ok(None),
    }
}

/// Tests the connection without JetStream: sends a message to the session's own inbox, and waits for it to come back.
/// The reply is that message or a permission error. There is none after a timeout, or if the connection is lost.
///
/// # Errors
/// Fails if the session cannot send.
pub(crate) async fn echo(session: &Session, deadline: Instant) -> Result<Option<Reply>, PublishError> {
    // The message is addressed to this waiter, which is therefore registered without a subject of its own.
    let mut recipient = session.register("", Expected::Raw);
    let inbox = session.reply_subject(&recipient);
    // If publishing to the inbox is denied, the server sends an error that names the inbox subject instead of a reply.
    // Register a second waiter under that subject to receive the error.
    let mut denial = session.register(inbox.as_str(), Expected::Raw);

    match timeout_at(deadline, session.send_request(&inbox, Bytes::new(), &denial)).await {
        Ok(Ok(())) => {}
        Ok(Err(fault)) => return Err(connection_error(fault, session)),
        Err(_elapsed) => return Ok(None),
    }

    let either = async {
        tokio::select! {
            reply = recipient.reply() => reply,
            reply = denial.reply() => reply,
        }
    };
    Ok(timeout_at(deadline, either).await.ok().flatten())
}

/// Returns the error for a session that cannot send requests, or cannot receive their replies.
pub(crate) fn connection_error(fault: Fault<'_>, session: &Session) -> PublishError {
    let context = match fault {
        Fault::RepliesDenied => "no permission to receive replies",
        _ => "the connection to nats is down",
    };
    PublishError::new(classify(fault).kind, format!("{context}{}", session.server_error_suffix()))
}
