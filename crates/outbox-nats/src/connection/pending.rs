//! Matches replies to the messages in flight.
//!
//! Before it sends a message, a task [registers](PendingReplies::register) it and gets a [`Waiter`]. The waiter's
//! token is a number that goes into the message's reply subject. The session's reader task delivers each reply to the
//! waiter with that token. Permission errors, disconnections and elections carry no token, so they fail every waiter
//! that they may affect.
//!
//! This module also records which streams have acknowledged messages. A clustered stream can elect a new leader, and
//! the task that watches for such elections ignores those of all other streams.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Subject;
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::batch::{BatchSummary, BatchSupport, Progress};
use crate::response::{self, Response};

/// The set of known streams is cleared at this size. Acknowledgements refill it.
const MAX_STREAMS: usize = 10_000;

/// The client queues this many of its events, and drops any more. A denial is such an event.
const CLIENT_EVENT_QUEUE: u64 = 128;

/// How long a reply is awaited before its message's denial may count as dropped. Each waiter adds up to as much again,
/// so that the resent messages are not all denied at once.
const DENIAL_PATIENCE_MILLIS: u64 = 500;

/// The replies that one session is waiting for. An entry is removed when its waiter is dropped, so the publisher's
/// `max_in_flight` setting bounds the entries of published events.
#[derive(Debug, Default)]
pub(crate) struct PendingReplies {
    state: Mutex<State>,
    /// Tells the task that watches for elections to subscribe to their announcements.
    election_watch_requested: Notify,
}

#[derive(Debug, Default)]
struct State {
    next_token: u64,
    entries: HashMap<u64, Entry>,
    /// The streams that have acknowledged a message.
    streams: HashSet<String>,
    /// The number of events that the client has reported.
    client_events: u64,
}

impl PendingReplies {
    /// Registers an expected reply. Call this before sending the message.
    pub(crate) fn register(self: &Arc<Self>, subject: impl Into<Subject>, expects: Expected) -> Waiter {
        let (sender, receiver) = oneshot::channel();

        let mut state = self.state.lock();
        let token = state.next_token;
        state.next_token += 1;
        state.entries.insert(token, Entry { subject: subject.into(), expects, sender });
        Waiter { pending: Arc::clone(self), token, receiver, client_events_before: state.client_events }
    }

    pub(super) fn count_client_event(&self) {
        self.state.lock().client_events += 1;
    }

    /// Delivers a reply to its waiter. Late replies and replies of an unexpected kind are ignored.
    pub(crate) fn deliver(&self, token: u64, status: Option<u16>, payload: Bytes) {
        let mut state = self.state.lock();
        let Some(entry) = state.entries.get(&token) else { return };

        let reply = match entry.expects {
            Expected::Raw => Reply::Raw { status, payload },
            Expected::Batch(_) => return,
            Expected::Ack => match response::parse(status, &payload) {
                Some(response) => Reply::Ack(response),
                None => return,
            },
        };

        if let Reply::Ack(Response::Stored { stream, .. }) = &reply {
            self.record_stream(&mut state, stream);
        }
        Self::resolve(&mut state, token, reply);
    }

    /// Handles a reply to the message at `position` of a batch.
    pub(crate) fn deliver_batch(&self, token: u64, position: usize, status: Option<u16>, payload: &[u8]) {
        let mut state = self.state.lock();
        let Some(entry) = state.entries.get_mut(&token) else { return };
        let Expected::Batch(progress) = &mut entry.expects else { return };
        let Some(batch_result) = progress.on_reply(position, status, payload) else { return };

        if let BatchSupport::SupportedBy(stream) = &batch_result.support {
            self.record_stream(&mut state, stream);
        }
        Self::resolve(&mut state, token, Reply::Batch(batch_result));
    }

    /// Records that the session publishes to `stream`. Its elections matter from now on, so this starts the watch.
    fn record_stream(&self, state: &mut State, stream: &str) {
        if state.streams.contains(stream) {
            return;
        }

        if state.streams.len() >= MAX_STREAMS {
            state.streams.clear();
        }
        state.streams.insert(stream.to_owned());
        self.request_election_watch();
    }

    /// Makes the election task subscribe to the announcements of new leaders, unless it already has.
    pub(super) fn request_election_watch(&self) {
        self.election_watch_requested.notify_one();
    }

    /// Waits for the session's first acknowledgement, or for an explicit request. Only one task may call this, once.
    pub(super) async fn until_election_watch_is_requested(&self) {
        self.election_watch_requested.notified().await;
    }

    /// Whether `stream` has acknowledged a message of this session.
    pub(super) fn uses_stream(&self, stream: &str) -> bool {
        self.state.lock().streams.contains(stream)
    }

    /// Returns the token that the next waiter will get. All current waiters have lower ones.
    pub(super) fn next_token(&self) -> u64 {
        self.state.lock().next_token
    }

    /// Reports a leader change to the events and batches that were registered before `token`.
    ///
    /// Only its acknowledgement shows which stream a message went to, so this interrupts the messages of all streams.
    pub(super) fn report_leader_change_before(&self, token: u64) {
        let mut state = self.state.lock();
        let interrupted =
            state.entries.extract_if(|entry_token, entry| *entry_token < token && entry.expects.is_for_events());
        for (_, entry) in interrupted {
            entry.resolve(Reply::LeaderChanged);
        }
    }

    /// Fails all batches, because the server refuses to deliver their replies.
    pub(crate) fn on_batch_replies_denied(&self) {
        let mut state = self.state.lock();
        for (_, entry) in state.entries.extract_if(|_, entry| matches!(entry.expects, Expected::Batch(_))) {
            entry.resolve(Reply::Batch(BatchSummary::unacknowledged(BatchSupport::Unsupported)));
        }
    }

    /// Fails every pending reply for a subject on which the server has denied publishing. The server's error names only
    /// the subject, not a message, and the server cannot have accepted a later message on that subject.
    ///
    /// Returns whether there was any.
    pub(crate) fn on_publish_denied(&self, subject: &str, server_error: &str) -> bool {
        let mut state = self.state.lock();
        let mut was_awaited = false;
        for (_, entry) in state.entries.extract_if(|_, entry| entry.subject.as_str() == subject) {
            entry.resolve(Reply::PublishDenied(server_error.to_owned()));
            was_awaited = true;
        }
        was_awaited
    }

    /// Fails all pending replies, because the server has denied the subscription to the reply inbox.
    pub(crate) fn on_replies_denied(&self, server_error: &str) {
        let mut state = self.state.lock();
        for (_, entry) in state.entries.drain() {
            entry.resolve(Reply::RepliesDenied(server_error.to_owned()));
        }
    }

    /// Fails all pending replies, because the connection was lost and they will never arrive.
    pub(crate) fn on_disconnect(&self) {
        // Dropping an entry closes its channel, so its waiter gets `None`.
        self.state.lock().entries.clear();
    }

    fn resolve(state: &mut State, token: u64, reply: Reply) {
        if let Some(entry) = state.entries.remove(&token) {
            entry.resolve(reply);
        }
    }
}

/// The reply to a message, or the server error that prevents one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// JetStream's response to a single event.
    Ack(Response),
    Batch(BatchSummary),
    /// The unparsed reply to an API request or an echo message.
    Raw {
        status: Option<u16>,
        payload: Bytes,
    },
    /// The server denied publishing on this subject. Holds the server's error text.
    PublishDenied(String),
    /// The server denied the subscription to the reply inbox. Holds the server's error text.
    RepliesDenied(String),
    /// A stream has a new leader, so the acknowledgement may never arrive.
    LeaderChanged,
}

/// The kind of reply that the sender of a message is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// A JetStream response. Other replies are ignored.
    Ack,
    /// The final reply to a batch.
    Batch(Progress),
    /// Any message on the reply subject.
    Raw,
}

impl Expected {
    /// Whether the message carries events, as opposed to a request.
    const fn is_for_events(self) -> bool {
        matches!(self, Self::Ack | Self::Batch(_))
    }
}

#[derive(Debug)]
struct Entry {
    /// The subject on which the message was published.
    subject: Subject,
    expects: Expected,
    sender: oneshot::Sender<Reply>,
}

impl Entry {
    fn resolve(self, reply: Reply) {
        // Sending fails only if the waiter is being dropped concurrently.
        let _ = self.sender.send(reply);
    }
}

/// Waits for one reply. Dropping the waiter removes its entry.
#[derive(Debug)]
pub(crate) struct Waiter {
    pending: Arc<PendingReplies>,
    token: u64,
    receiver: oneshot::Receiver<Reply>,
    /// The client's count of events before the message was last sent.
    client_events_before: u64,
}

impl Waiter {
    /// The token that identifies this waiter in the reply subject.
    pub(crate) fn token(&self) -> u64 {
        self.token
    }

    /// Waits for the reply. Returns `None` if the connection is lost first.
    pub(crate) async fn reply(&mut self) -> Option<Reply> {
        (&mut self.receiver).await.ok()
    }

    /// Like [`reply`](Self::reply), but ends at `deadline`, or once the client may have dropped the message's denial.
    /// The caller can then send the message again, and wait anew.
    pub(crate) async fn reply_by(&mut self, deadline: Instant) -> Result<Reply, NoReply> {
        let patience = Duration::from_millis(DENIAL_PATIENCE_MILLIS + self.token % DENIAL_PATIENCE_MILLIS);

        loop {
            let wake_at = deadline.min(Instant::now() + patience);
            if let Ok(reply) = timeout_at(wake_at, self.reply()).await {
                return reply.ok_or(NoReply::Disconnected);
            }
            if wake_at == deadline {
                return Err(NoReply::TimedOut);
            }

            // An event is dropped only behind a full queue, all of which the client reports afterwards.
            let client_events = self.pending.state.lock().client_events;
            if client_events - self.client_events_before >= CLIENT_EVENT_QUEUE {
                self.client_events_before = client_events;
                return Err(NoReply::DenialMayBeDropped);
            }
        }
    }
}

/// Why a wait has ended without a reply.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NoReply {
    Disconnected,
    TimedOut,
    DenialMayBeDropped,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.pending.state.lock().entries.remove(&self.token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry_count(pending: &PendingReplies) -> usize {
        pending.state.lock().entries.len()
    }

    #[tokio::test]
    async fn replies_reach_their_waiters_and_unexpected_replies_are_ignored() {
        let pending = Arc::new(PendingReplies::default());
        let mut first = pending.register("a", Expected::Ack);
        let mut second = pending.register("a", Expected::Ack);
        let mut lookup = pending.register("b", Expected::Raw);
        pending.deliver(second.token(), None, Bytes::from_static(b"hello from an ordinary subscriber"));
        pending.deliver(second.token(), None, Bytes::from_static(br#"{"stream":"S","seq":1}"#));
        pending.deliver(first.token(), Some(503), Bytes::new());
        pending.deliver(lookup.token(), None, Bytes::from_static(b"?"));
        pending.deliver(77, None, Bytes::new());
        assert_eq!(first.reply().await, Some(Reply::Ack(Response::NoStream)));
        assert_eq!(
            second.reply().await,
            Some(Reply::Ack(Response::Stored { stream: "S".to_owned(), duplicate: false }))
        );
        let expected = Reply::Raw { status: None, payload: Bytes::from_static(b"?") };
        assert_eq!(lookup.reply().await, Some(expected));
        assert_eq!(entry_count(&pending), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn denial_counts_as_dropped_only_after_a_full_queue_of_events_since_the_last_send() {
        let pending = Arc::new(PendingReplies::default());
        let soon = || Instant::now() + Duration::from_secs(10);
        pending.count_client_event();
        let mut waiter = pending.register("a", Expected::Ack);

        (1..CLIENT_EVENT_QUEUE).for_each(|_| pending.count_client_event());
        assert_eq!(waiter.reply_by(soon()).await, Err(NoReply::TimedOut));
        pending.count_client_event();
        assert_eq!(waiter.reply_by(soon()).await, Err(NoReply::DenialMayBeDropped));
        assert_eq!(waiter.reply_by(soon()).await, Err(NoReply::TimedOut));

        pending.on_publish_denied("a", "no");
        assert_eq!(waiter.reply_by(soon()).await, Ok(Reply::PublishDenied("no".to_owned())));
    }

    #[tokio::test]
    async fn denied_publish_fails_pending_requests_for_its_subject_and_disconnect_fails_all() {
        let pending = Arc::new(PendingReplies::default());
        let mut denied = [pending.register("a", Expected::Ack), pending.register("a", Expected::Ack)];
        let mut other = pending.register("b", Expected::Ack);
        pending.on_publish_denied("a", "no");
        for waiter in &mut denied {
            assert_eq!(waiter.reply().await, Some(Reply::PublishDenied("no".to_owned())));
        }
        assert_eq!(entry_count(&pending), 1);
        pending.on_disconnect();
        assert_eq!(other.reply().await, None);
        let mut last = pending.register("c", Expected::Ack);
        pending.on_replies_denied("none");
        assert_eq!(last.reply().await, Some(Reply::RepliesDenied("none".to_owned())));
    }

    #[test]
    fn dropped_request_is_removed_from_the_pending_replies() {
        let pending = Arc::new(PendingReplies::default());
        drop(pending.register("a", Expected::Ack));
        assert_eq!(entry_count(&pending), 0);
    }
}
