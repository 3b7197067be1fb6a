//! A live connection: the client, the inbox that answers come to, and what the server said meanwhile.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, PublishErrorKind, Subscriber};
use bytes::Bytes;
use futures_util::stream::{Select, StreamExt, select};
use tokio::task::JoinHandle;
use tokio::time::{interval, timeout};

use super::monitor::Monitor;
use super::pending::{Expected, Waiter};
use crate::batch;
use crate::encode::Message;
use crate::error::Fault;

/// How often the state of a connection that is being mended is looked at.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A connection with its inbox. Dropping it ends what belongs to it.
pub(crate) struct Session {
    client: Client,
    inbox: String,
    monitor: Arc<Monitor>,
    reader: JoinHandle<()>,
}

impl Session {
    /// Opens the inbox. The server's answer to that is not waited for: there is none unless it refuses.
    pub(super) async fn open(client: Client, monitor: Arc<Monitor>) -> Result<Self, async_nats::SubscribeError> {
        let inbox = client.new_inbox();
        let replies = client.subscribe(format!("{inbox}.*")).await?;
        let batch_replies = client.subscribe(format!("{inbox}.*.*.*.*.*.{}", batch::SUFFIX)).await?;
        let reader = tokio::spawn(read_replies(select(replies, batch_replies), inbox.len() + 1, Arc::clone(&monitor)));
        Ok(Self { client, inbox, monitor, reader })
    }

    /// Whether it can still be used, now or once the client has reconnected.
    pub(crate) fn alive(&self) -> bool {
        !self.monitor.has_ended()
    }

    fn connected(&self) -> bool {
        self.alive() && self.client.connection_state() == State::Connected
    }

    /// Waits while the client reconnects; `false` when it has not within the limit, or never will.
    pub(crate) async fn until_connected(&self, limit: Duration) -> bool {
        let connected = async {
            let mut ticks = interval(POLL_INTERVAL);
            while self.alive() && !self.connected() {
                ticks.tick().await;
            }
        };
        timeout(limit, connected).await.is_ok() && self.connected()
    }

    /// Ends it for all: whatever waits is lost, and the next call opens another one.
    pub(crate) fn abandon(&self) {
        self.monitor.end();
    }

    /// What the server takes at most, headers included.
    pub(crate) fn max_payload(&self) -> usize {
        self.client.max_payload()
    }

    /// The server's last words, as the end of a sentence.
    pub(crate) fn server_error_suffix(&self) -> String {
        self.monitor
            .last_server_error()
            .map_or_else(String::new, |server_error| format!("; server error: {server_error}"))
    }

    /// Begins to wait for an answer to what is sent next on a subject.
    pub(crate) fn register(&self, subject: &str, expects: Expected) -> Waiter {
        self.monitor.pending.register(subject, expects)
    }

    /// Hands an event to the connection, which takes its headers.
    ///
    /// # Errors
    /// Why nothing was sent.
    ///
    /// # Cancel safety
    /// Dropped, it has sent the whole message or nothing.
    pub(crate) async fn send(&self, message: &mut Message, waiter: &Waiter) -> Result<(), Fault<'static>> {
        self.send_with_reply(message, self.reply_subject(waiter)).await
    }

    /// Like [`Session::send`], for the message at `position` of a batch.
    pub(crate) async fn send_in_batch(
        &self,
        message: &mut Message,
        waiter: &Waiter,
        position: usize,
        length: usize,
    ) -> Result<(), Fault<'static>> {
        // The inbox's random token makes the batch ID unique among a stream's publishers.
        let (inbox, unique) = (&self.inbox, self.inbox.rsplit('.').next().unwrap_or_default());
        let reply = format!("{inbox}.{}-{unique}.{}", waiter.token(), batch::reply_suffix(position, length));
        self.send_with_reply(message, reply).await
    }

    pub(crate) fn receives_batch_replies(&self) -> bool {
        !self.monitor.are_batch_replies_denied()
    }

    async fn send_with_reply(&self, message: &mut Message, reply: String) -> Result<(), Fault<'static>> {
        self.ensure_connected()?;
        let subject = message.subject.clone();
        let (headers, body) = (std::mem::take(&mut message.headers), message.body.clone());
        let sent = self.client.publish_with_reply_and_headers(subject, reply, headers, body).await;
        sent.map_err(|error| self.not_sent(&error))
    }

    /// Asks something that is no event.
    ///
    /// # Errors
    /// Why nothing was sent.
    pub(crate) async fn send_request(
        &self,
        subject: &str,
        payload: Bytes,
        waiter: &Waiter,
    ) -> Result<(), Fault<'static>> {
        self.ensure_connected()?;
        let sent = self.client.publish_with_reply(subject.to_owned(), self.reply_subject(waiter), payload).await;
        sent.map_err(|error| self.not_sent(&error))
    }

    /// Without a connection the client would keep what it is given and send it whenever it has one again.
    fn ensure_connected(&self) -> Result<(), Fault<'static>> {
        if self.monitor.are_replies_denied() {
            return Err(Fault::RepliesDenied);
        }
        if self.connected() { Ok(()) } else { Err(Fault::Unreachable) }
    }

    /// Where the answer to a wait goes.
    pub(crate) fn reply_subject(&self, waiter: &Waiter) -> String {
        format!("{}.{}", self.inbox, waiter.token())
    }

    fn not_sent(&self, error: &async_nats::PublishError) -> Fault<'static> {
        match error.kind() {
            PublishErrorKind::MaxPayloadExceeded => Fault::TooLarge,
            // The client's task is gone, say with the runtime that it ran on. A subject is always valid here.
            PublishErrorKind::Send | PublishErrorKind::InvalidSubject => {
                self.abandon();
                Fault::Unreachable
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // With the subscription goes the last handle to a client of our own, which then ends its connection.
        self.reader.abort();
        self.monitor.end();
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("connected", &self.connected()).finish_non_exhaustive()
    }
}

/// Hands answers to those who wait, until the client ends.
async fn read_replies(mut replies: Select<Subscriber, Subscriber>, prefix_bytes: usize, monitor: Arc<Monitor>) {
    while let Some(message) = replies.next().await {
        let rest = message.subject.as_str().get(prefix_bytes..).unwrap_or_default();
        let Some(token) = rest.split('-').next().and_then(|token| token.parse().ok()) else { continue };
        let status = message.status.map(|status| status.as_u16());
        match batch::position(rest) {
            Some(position) => monitor.pending.deliver_batch(token, position, status, &message.payload),
            None => monitor.pending.deliver(token, status, message.payload),
        }
    }
    monitor.end();
}
