//! A connected client and the inbox on which it receives replies.
//!
//! Every message that expects a reply names a subject under the session's inbox. Two background tasks run for as long
//! as the session: one passes replies to their waiters, and one watches for elections. Both share the session's state
//! through its `Monitor`.
//!
//! Ordered batches are safe only while a stream's leader stays the same, so the session also tells the publisher
//! whether an election has happened, or could have happened unnoticed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::{Client, PublishErrorKind, Subject, Subscriber};
use bytes::Bytes;
use futures_util::stream::{Select, StreamExt, select};
use tokio::task::JoinHandle;
use tokio::time::{interval, timeout};

use super::elections;
use super::inbox::{Inbox, Recipient};
use super::monitor::{ADVISORIES, Monitor};
use super::pending::{Expected, Waiter};
use crate::encode::Message;
use crate::error::Fault;

/// The interval at which the session's state is polled, such as while the client reconnects.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The age from which a session is replaced if one of its events was denied. With an auth callout, a connection's
/// permissions never change.
const MAX_AGE_AFTER_DENIAL: Duration = Duration::from_secs(60);

/// A client and its reply inbox. Dropping the session stops its tasks and fails all pending replies.
pub(crate) struct Session {
    client: Client,
    inbox: Inbox,
    monitor: Arc<Monitor>,
    reply_task: JoinHandle<()>,
    election_task: JoinHandle<()>,
    opened: Instant,
    is_outdated: AtomicBool,
}

impl Session {
    /// Subscribes to the inbox. Does not wait for confirmation, because the server responds only to deny a
    /// subscription.
    pub(super) async fn open(client: Client, monitor: Arc<Monitor>) -> Result<Self, async_nats::SubscribeError> {
        let inbox = Inbox::new(client.new_inbox());

        let replies = client.subscribe(inbox.reply_filter()).await?;
        let batch_replies = client.subscribe(inbox.batch_reply_filter()).await?;
        let reply_task =
            tokio::spawn(read_replies(select(replies, batch_replies), inbox.clone(), Arc::clone(&monitor)));

        // This session knows nothing about earlier elections, so assume that there has just been one.
        monitor.on_leader_change();
        let election_task = tokio::spawn(elections::watch(client.clone(), Arc::clone(&monitor)));
        Ok(Self {
            client,
            inbox,
            monitor,
            reply_task,
            election_task,
            opened: Instant::now(),
            is_outdated: AtomicBool::new(false),
        })
    }

    /// Whether the session is usable, either now or after the client has reconnected.
    pub(crate) fn is_alive(&self) -> bool {
        !self.monitor.has_ended()
    }

    /// Records that the server has denied an event.
    pub(crate) fn record_denial(&self) {
        if self.opened.elapsed() >= MAX_AGE_AFTER_DENIAL {
            self.is_outdated.store(true, Ordering::Relaxed);
        }
    }

    /// Whether later calls should get a new session. The calls that hold this one can finish on it.
    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed)
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    fn is_connected(&self) -> bool {
        self.is_alive() && self.client.connection_state() == State::Connected
    }

    /// Waits for the client to reconnect. Returns `false` if `limit` elapses or the session has ended.
    pub(crate) async fn wait_until_connected(&self, limit: Duration) -> bool {
        let is_in_time = poll_until(limit, || !self.is_alive() || self.is_connected()).await;
        is_in_time && self.is_connected()
    }

    /// Whether the streams that this session uses are known to have kept their leaders since `moment`. A disconnection
    /// counts as a leader change.
    pub(crate) fn has_same_leaders_since(&self, moment: Instant) -> bool {
        if self.monitor.last_leader_change().is_some_and(|changed| changed > moment) {
            return false;
        }

        // In a cluster, having seen no election means something only if the session watches for them.
        self.monitor.is_watching_elections() || !self.is_clustered()
    }

    /// Whether a denied request gets a reply. With an application's client, it times out.
    pub(crate) fn sees_denials(&self) -> bool {
        self.monitor.reports_connection_events
    }

    pub(crate) fn is_clustered(&self) -> bool {
        elections::is_clustered(&self.client)
    }

    /// Explains why this session cannot watch for elections. Returns `None` if it can, or if there are none.
    pub(crate) fn why_elections_are_missed(&self) -> Option<String> {
        // A single server holds no elections.
        if !self.is_clustered() {
            return None;
        }

        if !self.monitor.reports_connection_events {
            Some("a client that the application supplied does not report reconnects or denied subscriptions".to_owned())
        } else if self.monitor.are_elections_denied() {
            Some(format!("this user may not subscribe to `{ADVISORIES}`"))
        } else {
            None
        }
    }

    /// Makes the election task subscribe now, and waits up to `limit` for that. Otherwise the task subscribes only
    /// after the first acknowledgement.
    pub(crate) async fn watch_elections(&self, limit: Duration) {
        self.monitor.request_election_watch();

        // The subscription fails only if the client has closed, which the next request reports.
        poll_until(limit, || self.monitor.is_watching_elections()).await;
    }

    /// Ends the session and fails all pending replies. `ConnectionManager` opens a new one when it is next asked.
    pub(crate) fn abandon(&self) {
        self.monitor.end();
    }

    /// The server's message size limit, which includes headers.
    pub(crate) fn max_payload(&self) -> usize {
        self.client.max_payload()
    }

    /// Formats the most recent server error for appending to an error message. Empty if there is none.
    pub(crate) fn server_error_suffix(&self) -> String {
        match self.monitor.last_server_error() {
            Some(server_error) => format!("; server error: {server_error}"),
            None => String::new(),
        }
    }

    /// Registers a waiter for the reply to a message that is about to be sent on `subject`.
    pub(crate) fn register(&self, subject: impl Into<Subject>, expects: Expected) -> Waiter {
        self.monitor.pending.register(subject, expects)
    }

    /// Queues a message on the connection.
    ///
    /// To save a copy, this takes the headers out of `message`. What remains serves only for error messages: a resend
    /// must encode the event again.
    ///
    /// # Errors
    /// Returns the reason that nothing was sent.
    ///
    /// # Cancel safety
    /// If the future is dropped, either the whole message or none of it has been queued.
    pub(crate) async fn send(&self, message: &mut Message, waiter: &Waiter) -> Result<(), Fault<'static>> {
        self.send_with_reply(message, self.reply_subject(waiter)).await
    }

    /// Like [`Session::send`], for the message at `position` of a batch.
    pub(crate) async fn send_in_batch(
        &self,
        message: &mut Message,
        waiter: &Waiter,
        position: usize,
        batch_len: usize,
    ) -> Result<(), Fault<'static>> {
        let reply = self.inbox.batch_reply_subject(waiter.token(), position, batch_len);
        self.send_with_reply(message, reply).await
    }

    /// Whether replies to batches can arrive. Their subjects have more tokens than those of other replies, so they need
    /// a subscription of their own, which the user's permissions may deny while allowing the other.
    pub(crate) fn receives_batch_replies(&self) -> bool {
        !self.monitor.are_batch_replies_denied()
    }

    async fn send_with_reply(&self, message: &mut Message, reply: String) -> Result<(), Fault<'static>> {
        self.check_can_send()?;

        let subject = message.subject.clone();
        let headers = std::mem::take(&mut message.headers);
        let sent = self.client.publish_with_reply_and_headers(subject, reply, headers, message.body.clone()).await;
        sent.map_err(|error| self.on_send_error(&error))
    }

    /// Sends a request that is not an event, such as a JetStream API call.
    ///
    /// # Errors
    /// Returns the reason that nothing was sent.
    pub(crate) async fn send_request(
        &self,
        subject: &str,
        payload: Bytes,
        waiter: &Waiter,
    ) -> Result<(), Fault<'static>> {
        self.check_can_send()?;
        let sent = self.client.publish_with_reply(subject.to_owned(), self.reply_subject(waiter), payload).await;
        sent.map_err(|error| self.on_send_error(&error))
    }

    /// Fails if the session cannot send. A disconnected client would buffer the message and send it whenever it
    /// reconnects.
    fn check_can_send(&self) -> Result<(), Fault<'static>> {
        if self.monitor.are_replies_denied() {
            return Err(Fault::RepliesDenied);
        }
        if self.is_connected() { Ok(()) } else { Err(Fault::Unreachable) }
    }

    /// Returns the reply subject for a waiter.
    pub(crate) fn reply_subject(&self, waiter: &Waiter) -> String {
        self.inbox.reply_subject(waiter.token())
    }

    /// Classifies the client's refusal to send, and ends the session if the client can no longer be used.
    fn on_send_error(&self, error: &async_nats::PublishError) -> Fault<'static> {
        match error.kind() {
            PublishErrorKind::MaxPayloadExceeded => Fault::TooLarge,
            // `Send` means that the client's task has ended, for example because its runtime shut down.
            // `InvalidSubject` does not occur, because subjects are validated earlier.
            PublishErrorKind::Send | PublishErrorKind::InvalidSubject => {
                self.abandon();
                Fault::Unreachable
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Aborting the tasks drops the only other handles to the client. That closes the connection, unless the
        // application supplied the client.
        self.reply_task.abort();
        self.election_task.abort();
        self.monitor.end();
    }
}

/// Checks `condition` every [`POLL_INTERVAL`] until it holds. Returns `false` if `limit` elapses first.
async fn poll_until(limit: Duration, condition: impl Fn() -> bool + Sync) -> bool {
    let polling = async {
        let mut ticks = interval(POLL_INTERVAL);
        while !condition() {
            ticks.tick().await;
        }
    };
    timeout(limit, polling).await.is_ok()
}

/// Dispatches replies to their waiters until the client closes.
async fn read_replies(mut replies: Select<Subscriber, Subscriber>, inbox: Inbox, monitor: Arc<Monitor>) {
    while let Some(message) = replies.next().await {
        let Some(Recipient { token, batch_position }) = inbox.parse(message.subject.as_str()) else { continue };

        let status = message.status.map(|status| status.as_u16());
        match batch_position {
            Some(position) => monitor.pending.deliver_batch(token, position, status, &message.payload),
            None => monitor.pending.deliver(token, status, message.payload),
        }
    }

    monitor.end();
}
