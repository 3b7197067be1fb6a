//! What waits for an answer: one entry for each message in flight, found again by the token in its reply subject.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::batch::{BatchResult, Progress, Support};
use crate::response::{self, Response};

/// What came back.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// JetStream's answer to an event.
    Event(Response),
    Batch(BatchResult),
    /// Whatever came to a question.
    Raw {
        status: Option<u16>,
        payload: Bytes,
    },
    /// The server does not let us publish on this subject; its words.
    PublishDenied(String),
    /// The server does not let us receive answers; its words.
    RepliesDenied(String),
}

/// What an entry takes for its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// An answer of JetStream; anything else is passed over.
    Ack,
    /// The end of a batch.
    Batch(Progress),
    /// Any message.
    AnyMessage,
}

#[derive(Debug)]
struct Entry {
    subject: String,
    expects: Expected,
    sender: oneshot::Sender<Reply>,
}

/// The entries of one session. Bounded by `max_in_flight`, and an entry goes with whoever waits for it.
#[derive(Debug, Default)]
pub(crate) struct PendingReplies {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next_token: u64,
    entries: HashMap<u64, Entry>,
}

/// A wait for one answer; dropping it forgets the entry.
#[derive(Debug)]
pub(crate) struct Waiter {
    pending: Arc<PendingReplies>,
    token: u64,
    receiver: oneshot::Receiver<Reply>,
}

impl PendingReplies {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to wait, before anything is sent.
    pub(crate) fn register(self: &Arc<Self>, subject: &str, expects: Expected) -> Waiter {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.lock();
        let token = state.next_token;
        state.next_token += 1;
        state.entries.insert(token, Entry { subject: subject.to_owned(), expects, sender });
        Waiter { pending: Arc::clone(self), token, receiver }
    }

    /// A message came to a token. Late ones, and ones that are no answer, are passed over.
    pub(crate) fn deliver(&self, token: u64, status: Option<u16>, payload: Bytes) {
        let mut state = self.lock();
        let Some(entry) = state.entries.get(&token) else { return };
        let reply = match entry.expects {
            Expected::AnyMessage => Reply::Raw { status, payload },
            Expected::Batch(_) => return,
            Expected::Ack => match response::parse(status, &payload) {
                Some(response) => Reply::Event(response),
                None => return,
            },
        };
        Self::resolve(&mut state, token, reply);
    }

    /// Takes a reply to the message at `position` of a batch.
    pub(crate) fn deliver_batch(&self, token: u64, position: usize, status: Option<u16>, payload: &[u8]) {
        let mut state = self.lock();
        if let Some(Entry { expects: Expected::Batch(progress), .. }) = state.entries.get_mut(&token)
            && let Some(batch_result) = progress.reply(position, status, payload)
        {
            Self::resolve(&mut state, token, Reply::Batch(batch_result));
        }
    }

    /// Ends all batches, because the server refuses to deliver their replies.
    pub(crate) fn deny_batches(&self) {
        let mut state = self.lock();
        for (_, entry) in state.entries.extract_if(|_, entry| matches!(entry.expects, Expected::Batch(_))) {
            let _ = entry.sender.send(Reply::Batch(BatchResult::unacknowledged(Support::Missing)));
        }
    }

    /// The server refuses what is published on this subject. It does not say which message it means, so all that wait
    /// there are told: none of them can have been taken since.
    pub(crate) fn deny_publish(&self, subject: &str, server_error: &str) {
        let mut state = self.lock();
        let on_subject = |(token, entry): (&u64, &Entry)| (entry.subject == subject).then_some(*token);
        let tokens: Vec<u64> = state.entries.iter().filter_map(on_subject).collect();
        for token in tokens {
            Self::resolve(&mut state, token, Reply::PublishDenied(server_error.to_owned()));
        }
    }

    /// The server refuses to deliver answers.
    pub(crate) fn deny_replies(&self, server_error: &str) {
        let mut state = self.lock();
        let tokens: Vec<u64> = state.entries.keys().copied().collect();
        for token in tokens {
            Self::resolve(&mut state, token, Reply::RepliesDenied(server_error.to_owned()));
        }
    }

    /// The connection broke: no answer will come any more.
    pub(crate) fn fail_all(&self) {
        self.lock().entries.clear();
    }

    fn resolve(state: &mut State, token: u64, reply: Reply) {
        if let Some(entry) = state.entries.remove(&token) {
            // Whoever waited may have gone in this moment.
            let _ = entry.sender.send(reply);
        }
    }
}

impl Waiter {
    /// Stands at the end of the reply subject.
    pub(crate) fn token(&self) -> u64 {
        self.token
    }

    /// The answer; `None` when the connection broke before it came.
    pub(crate) async fn reply(&mut self) -> Option<Reply> {
        (&mut self.receiver).await.ok()
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.pending.lock().entries.remove(&self.token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry_count(pending: &PendingReplies) -> usize {
        pending.lock().entries.len()
    }

    #[tokio::test]
    async fn an_answer_finds_its_message_and_nothing_else_counts() {
        let pending = Arc::new(PendingReplies::default());
        let mut first = pending.register("a", Expected::Ack);
        let mut second = pending.register("a", Expected::Ack);
        let mut lookup = pending.register("b", Expected::AnyMessage);
        pending.deliver(second.token(), None, Bytes::from_static(b"hello from an ordinary subscriber"));
        pending.deliver(second.token(), None, Bytes::from_static(br#"{"stream":"S","seq":1}"#));
        pending.deliver(first.token(), Some(503), Bytes::new());
        pending.deliver(lookup.token(), None, Bytes::from_static(b"?"));
        pending.deliver(77, None, Bytes::new());
        assert_eq!(first.reply().await, Some(Reply::Event(Response::NoStream)));
        assert_eq!(second.reply().await, Some(Reply::Event(Response::Stored { duplicate: false })));
        let expected = Reply::Raw { status: None, payload: Bytes::from_static(b"?") };
        assert_eq!(lookup.reply().await, Some(expected));
        assert_eq!(entry_count(&pending), 0);
    }

    #[tokio::test]
    async fn a_denial_meets_its_subject_and_a_loss_meets_all() {
        let pending = Arc::new(PendingReplies::default());
        let mut denied = [pending.register("a", Expected::Ack), pending.register("a", Expected::Ack)];
        let mut other = pending.register("b", Expected::Ack);
        pending.deny_publish("a", "no");
        for waiter in &mut denied {
            assert_eq!(waiter.reply().await, Some(Reply::PublishDenied("no".to_owned())));
        }
        assert_eq!(entry_count(&pending), 1);
        pending.fail_all();
        assert_eq!(other.reply().await, None);
        let mut last = pending.register("c", Expected::Ack);
        pending.deny_replies("none");
        assert_eq!(last.reply().await, Some(Reply::RepliesDenied("none".to_owned())));
    }

    #[test]
    fn an_abandoned_wait_leaves_nothing_behind() {
        let pending = Arc::new(PendingReplies::default());
        drop(pending.register("a", Expected::Ack));
        assert_eq!(entry_count(&pending), 0);
    }
}
