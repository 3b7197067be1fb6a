//! A batch of messages, with the stream sequences that it covers. No I/O.

use super::consumer::ConsumerInfo;
use super::pull::Pulled;
use super::reread::{Reread, SeqRange};

/// Consecutive messages of the subscription.
pub(super) struct Batch {
    pub(super) kind: BatchKind,
    pub(super) messages: Vec<Pulled>,
    /// The stream sequences that the batch covers, including those that are deleted or filtered out. `None` if the
    /// reader made no progress.
    pub(super) range: Option<SeqRange>,
    /// The creation time of the consumer to which the range applies.
    pub(super) consumer_created_at: String,
    /// Another subscriber is pulling too, so this one should stand by.
    pub(super) has_competitor: bool,
}

impl Batch {
    /// Returns a batch that has no messages and covers no sequences.
    pub(super) const fn empty(kind: BatchKind) -> Self {
        Self { kind, messages: Vec::new(), range: None, consumer_created_at: String::new(), has_competitor: false }
    }

    /// Makes a batch from a pull that asked for `requested` messages, and that covers `range` without a gap.
    pub(super) fn pulled(
        messages: Vec<Pulled>,
        requested: usize,
        range: SeqRange,
        consumer_created_at: String,
    ) -> Self {
        // The consumer counts as drained only if both signs agree: it has sent fewer messages than requested, and it
        // reports that none remain.
        let drains_consumer = messages.len() < requested && messages.last().is_some_and(|last| last.remaining == 0);

        let kind = BatchKind::Pull { drains_consumer };
        Self { kind, messages, range: Some(range), consumer_created_at, has_competitor: false }
    }

    /// Makes a batch from messages that were read from the stream, at the start of the range `requested`.
    pub(super) fn reread(kind: BatchKind, read: Reread, requested: SeqRange, info: &ConsumerInfo) -> Self {
        let Reread { messages, through } = read;
        let after = requested.after;
        let range = if through > after { Some(SeqRange { after, through }) } else { None };
        Self { kind, messages, range, consumer_created_at: info.created.clone(), has_competitor: false }
    }

    /// Whether the consumer is known to have had no further message.
    pub(super) const fn drains_consumer(&self) -> bool {
        match self.kind {
            BatchKind::Pull { drains_consumer } => drains_consumer,
            BatchKind::EmptyPull => true,
            BatchKind::CatchUp | BatchKind::Rewind => false,
        }
    }
}

/// Where a batch comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchKind {
    /// The consumer has delivered the messages.
    Pull { drains_consumer: bool },
    /// The consumer had nothing to deliver.
    EmptyPull,
    /// The messages are unacknowledged, and were read from the stream.
    CatchUp,
    /// The messages were acknowledged before, and were read from the stream again.
    Rewind,
}
