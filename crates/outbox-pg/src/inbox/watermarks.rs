//! The rows of the table `positions`, and the changes that a consumer decides on.

use outbox_core::Position;
use uuid::Uuid;

/// How far one partition of a subscription is accounted for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watermark {
    /// The name of the subscription.
    pub subscription: String,
    /// The broker's name for the partition.
    pub partition: String,
    /// Every earlier message was stored, or lies in a [`Jump`].
    pub stored_until: Position,
    /// The broker's identity of the log.
    pub log: Option<String>,
    /// The database server for which `missing_until` holds. On any other, every later message may have been lost.
    pub server: String,
    /// Messages before this may have been acknowledged for commits that the database has lost.
    pub missing_until: Option<Position>,
}

/// The watermarks of all of a consumer's subscriptions, including former ones.
#[derive(Debug, Clone, Default)]
pub struct Watermarks {
    /// One for each partition of each subscription.
    pub rows: Vec<Watermark>,
    /// Changes with every restart, failover and restore.
    pub server: String,
}

/// A range that a position has passed without storing its messages. An empty one stands for the rest of a former log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Jump {
    /// The broker's name for the partition.
    pub partition: String,
    /// The first position of the range.
    pub from: Position,
    /// The position after the range.
    pub until: Position,
    /// Whether messages are known to be lost.
    pub kind: JumpKind,
}

/// Whether a [`Jump`] has lost messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JumpKind {
    /// The range may have held no unread message, or an operator may have skipped it on purpose.
    PossibleGap,
    /// The range held unread messages.
    Gap,
}

/// The changes to one subscription.
#[derive(Debug, Clone, Default)]
pub struct Revision {
    /// The rows to write.
    pub watermarks: Vec<Watermark>,
    /// The ranges to record as gaps.
    pub jumps: Vec<Jump>,
}

/// Identifies a subscription in the table `positions`.
#[derive(Debug, Clone)]
pub struct SubscriptionKey {
    /// Derived from `name`, which can be too long for an index.
    pub id: Uuid,
    /// Identifies the subscription and its server.
    pub name: String,
}
