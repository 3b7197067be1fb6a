//! Receives events in order from a consumer group.
//!
//! The server hands out new entries in stream order and keeps them on the pending list until they are acknowledged.
//! Every entry before the oldest pending one is therefore stored, and a batch that starts there has no gaps.

mod config;
mod entry;
mod group;

use std::fmt;

use async_trait::async_trait;
use outbox_core::{ConfigError, Decoding, Delivery, MAX_RECEIVE_BYTES, Origin, SubscribeError, Subscriber};

pub use self::config::RedisSubscriberConfig;
use self::entry::Entry;
use self::group::Group;
use crate::connection::{Connection, Endpoint};

/// Receives events from one stream through a consumer group, which several processes may share.
///
/// # Order
/// All subscribers use the consumer name `outbox`, and each batch starts at the oldest unacknowledged entry. They never
/// wait for each other, but concurrent ones return many of the same entries: replicas add availability, not throughput.
/// Other kinds of client must not use the group; `receive` fails while one has pending entries.
///
/// # Setup
/// `receive` fails until the stream exists, unless it starts from now, which creates it. A missing group is created
/// at the beginning of the stream, or at its end with [`RedisSubscriberConfig::with_start_from_now`]. The user needs
/// the commands `PING`, `XPENDING`, `XREADGROUP`, `XACK` and `XGROUP CREATE`, and `SELECT` for a database other than 0.
///
/// # Trimming
/// Acknowledging an entry does not delete it. An entry that is trimmed before it is read is lost without an error. One
/// that is trimmed while it is pending is returned as [`Delivery::Undecodable`], with its ID in the header `entry-id`.
///
/// # Takeover
/// After a crash, another subscriber takes over within about a second.
pub struct RedisSubscriber {
    config: RedisSubscriberConfig,
    endpoint: Endpoint,
    /// `None` after a failed call. Reconnecting discards a late response, and finds the new primary after a failover.
    connection: Option<Connection>,
    /// The entry IDs of the last batch.
    unacknowledged: Vec<String>,
    /// The number of entries that fill a batch, judging by the last one. Any surplus would have to be read again.
    capacity: usize,
}

impl RedisSubscriber {
    /// Validates the configuration. Performs no I/O: the subscriber connects on first use.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn connect(config: RedisSubscriberConfig) -> Result<Self, ConfigError> {
        let endpoint = config.check()?;
        Ok(Self { config, endpoint, connection: None, unacknowledged: Vec::new(), capacity: usize::MAX })
    }

    /// Takes the open connection, or else connects. The caller puts it back if its commands succeed.
    async fn take_connection(&mut self) -> Result<Connection, SubscribeError> {
        if let Some(connection) = self.connection.take().filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        self.endpoint.connect(self.config.connection.timeout).await.map_err(|error| SubscribeError::new(error.report()))
    }
}

#[async_trait]
impl Subscriber for RedisSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        self.unacknowledged.clear();
        // `COUNT 0` would mean no limit.
        if max == 0 {
            return Ok(Vec::new());
        }
        let connection = self.take_connection().await?;
        let group = Group { connection: &connection, config: &self.config };
        let mut batch = next_batch(&group, max.min(self.capacity)).await?;
        let (mut count, mut bytes) = (0, 0);
        while count < batch.len() && bytes < MAX_RECEIVE_BYTES {
            bytes += batch[count].size();
            count += 1;
        }
        // The rest stays pending, so the next batch starts with it.
        batch.truncate(count);
        if let Some(average) = bytes.checked_div(count) {
            self.capacity = MAX_RECEIVE_BYTES.div_ceil(average.max(1));
        }
        self.connection = Some(connection);
        let decode = |entry: &Entry| {
            entry.delivery(&self.config.format).with_origin(|| Origin::new(&self.config.stream, &entry.id))
        };
        let deliveries = batch.iter().map(decode).collect();
        self.unacknowledged = batch.into_iter().map(|entry| entry.id).collect();
        Ok(deliveries)
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        let ids = std::mem::take(&mut self.unacknowledged);
        if ids.is_empty() {
            return Ok(());
        }
        let connection = self.take_connection().await?;
        let group = Group { connection: &connection, config: &self.config };
        group.acknowledge(&ids).await?;
        self.connection = Some(connection);
        Ok(())
    }

    async fn close(&mut self) {
        self.unacknowledged.clear();
        self.connection = None;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.config.format.clone()))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        let connection = self.take_connection().await?;
        Group { connection: &connection, config: &self.config }.check().await
    }

    fn subscription(&self) -> Option<String> {
        let RedisSubscriberConfig { stream, group, .. } = &self.config;
        Some(format!("Redis group `{group}` of stream `{stream}` at {}", self.endpoint.address()))
    }
}

impl fmt::Debug for RedisSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisSubscriber").field("config", &self.config).finish_non_exhaustive()
    }
}

/// Returns the oldest unacknowledged entries. Reads new ones only if none is pending, which bounds the pending list.
async fn next_batch(group: &Group<'_>, max: usize) -> Result<Vec<Entry>, SubscribeError> {
    if group.oldest_pending().await?.is_none() {
        let batch = group.read_new(max).await?;
        let Some(first) = batch.first() else { return Ok(batch) };
        // Check again after the read; otherwise a delivery to another subscriber before or between its pages is missed.
        if group.oldest_pending().await?.is_some_and(|(oldest, count)| oldest == first.id && count == batch.len()) {
            return Ok(batch);
        }
    }
    group.read_pending(max).await
}
