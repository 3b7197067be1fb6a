//! Builds and parses the subjects on which a session receives replies. No I/O.
//!
//! They all start with the session's inbox, a random prefix such as `_INBOX.x1y2`. Next comes the token of the waiter
//! that expects the reply:
//! - `<inbox>.<token>` for a standalone message or a request.
//! - `<inbox>.<token>-<inbox ID>.<flow>.<gap mode>.<position>.<operation>.$FI` for a message of a batch.

use core::fmt::NumBuffer;

use crate::batch;

/// The random prefix of one session's reply subjects.
#[derive(Clone)]
pub(super) struct Inbox(String);

impl Inbox {
    pub(super) const fn new(prefix: String) -> Self {
        Self(prefix)
    }

    /// Returns the filter that matches every [`Self::reply_subject`].
    pub(super) fn reply_filter(&self) -> String {
        format!("{}.*", self.0)
    }

    /// Returns the filter that matches every [`Self::batch_reply_subject`].
    pub(super) fn batch_reply_filter(&self) -> String {
        format!("{}.*.*.*.*.*.{}", self.0, batch::SUFFIX)
    }

    pub(super) fn reply_subject(&self, token: u64) -> String {
        // `format!` would grow the string twice.
        [&self.0, ".", token.format_into(&mut NumBuffer::new())].concat()
    }

    pub(super) fn batch_reply_subject(&self, token: u64, position: usize, batch_len: usize) -> String {
        // The server takes the part after the inbox as the batch's ID. Other publishers use the same tokens, so that
        // part also includes the random end of the inbox.
        let inbox_id = self.0.rsplit('.').next().unwrap_or_default();
        let suffix = batch::reply_suffix(position, batch_len);
        format!("{}.{token}-{inbox_id}.{suffix}", self.0)
    }

    /// Parses the subject of a reply that arrived in this inbox. Returns `None` if it has no token.
    pub(super) fn parse(&self, subject: &str) -> Option<Recipient> {
        let after_inbox = subject.get(self.0.len() + ".".len()..)?;
        let token = match after_inbox.split_once('-') {
            Some((token, _batch_parts)) => token,
            None => after_inbox,
        };
        Some(Recipient { token: token.parse().ok()?, batch_position: batch::position(after_inbox) })
    }
}

/// The message that a reply refers to.
pub(super) struct Recipient {
    pub(super) token: u64,
    /// `None` unless the message is part of a batch.
    pub(super) batch_position: Option<usize>,
}
