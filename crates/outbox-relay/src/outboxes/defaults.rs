//! The default settings of a relay for many outboxes, which the library and the binary share.

use std::time::Duration;

/// The limit on connections to all databases together.
pub(crate) const MAX_CONNECTIONS: u32 = 20;

/// How often the discoveries are asked for their outboxes.
pub(crate) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);

/// How often an outbox is polled if no connection listens for its commits.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time without work after which an outbox's relay stops.
pub(crate) const SLEEP_AFTER: Duration = Duration::from_secs(120);
