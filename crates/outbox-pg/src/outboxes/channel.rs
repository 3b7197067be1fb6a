//! Identifies an outbox's commit notifications.

use std::fmt;

const NAME_PREFIX: &str = "outbox_";

/// The channel that an outbox's commits notify. It is displayed as its name, such as `outbox_16384`.
///
/// The number is the OID of the outbox's table `events`. It is also the key of the outbox's doorbell lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, sqlx::FromRow)]
pub(super) struct Channel {
    pub(super) table_oid: i64,
}

impl Channel {
    /// Returns `None` if `name` is not the name of an outbox's channel.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let table_oid = name.strip_prefix(NAME_PREFIX)?.parse().ok()?;
        Some(Self { table_oid })
    }
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NAME_PREFIX}{}", self.table_oid)
    }
}
