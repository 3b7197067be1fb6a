//! Receives events in order from a consumer group.
//!
//! `Reader` forms the batches, and `Group` sends its commands. During a rewind, the subscriber reads acknowledged
//! entries again.
//!
//! With each batch, the subscriber reports its `Coverage`: the range of IDs that the batch accounts for. A stream has
//! only one partition, so that is at most one span.
//!
//! The reader's futures are large. `Box::pin` keeps them out of the callers' futures.

mod batch;
mod client;
mod config;
mod entry;
mod group;
mod id;
mod info;
mod inspector;
mod predecessor;
mod reader;
mod rewind;
mod tracker;
mod trimming;

use std::fmt;

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, ConfigError, Coverage, Decoding, Delivery, KnownUse, MAX_RECEIVE_BYTES, Origin, Position, Progress,
    Provision, ProvisionError, Start, SubscribeError, Subscriber,
};

pub use self::config::RedisSubscriberConfig;
use self::entry::Entry;
use self::group::Group;
use self::reader::Reader;
use crate::connection::{Connection, Endpoint};

/// Receives events from one stream through a consumer group, which several processes may share.
///
/// # Order
/// All subscribers use the consumer name `outbox`, and each batch starts at the oldest unacknowledged entry. They never
/// wait for each other, but concurrent ones return many of the same entries: replicas add availability, not throughput.
/// Other kinds of client must not use the group; `receive` fails while one has pending entries.
///
/// # Setup
/// A missing group is created at the beginning of the stream. `receive` fails until `provision` or the first event has
/// created the stream. With [`RedisSubscriberConfig::with_start_from_now`], a missing group is created at the stream's
/// end, and a missing stream is created too.
///
/// The user needs the commands `PING`, `XPENDING`, `XREADGROUP`, `XACK` and `XGROUP CREATE`, and `SELECT` for a
/// database other than 0. Positions and lag also need `XINFO`, `XRANGE` and `XREVRANGE`.
///
/// # Trimming
/// Acknowledging an entry does not delete it. An entry that is trimmed before it is read is reported as a deletion. One
/// that is trimmed while it is pending is returned as [`Delivery::Undecodable`], with its ID in the header `entry-id`.
///
/// # Takeover
/// After a crash, another subscriber takes over within about a second.
pub struct RedisSubscriber {
    config: RedisSubscriberConfig,
    endpoint: Endpoint,
    /// `None` after a failed call. Reconnecting discards a late response, and finds the new primary after a failover.
    connection: Option<Connection>,
    /// The entry IDs of the last batch. A rewind adds none, because it leaves the group as it is.
    ids_to_acknowledge: Vec<String>,
    reader: Reader,
    /// The range of IDs that the last batch covers.
    coverage: Coverage,
    /// The number of entries that fit into `MAX_RECEIVE_BYTES`, judging by the sizes in the last batch. The server
    /// limits a read only by count, and any surplus would have to be read again.
    entries_per_read: usize,
    /// Whether to return each entry as it arrived, even if it can be decoded.
    keeps_originals: bool,
    /// What to do if the group is missing: create it as configured, create it at the position that the application has
    /// stored, or fail because the application has not checked that position yet.
    start: Start,
}

impl RedisSubscriber {
    /// Validates the configuration. Performs no I/O: the subscriber connects on first use.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn connect(config: RedisSubscriberConfig) -> Result<Self, ConfigError> {
        let endpoint = config.validate()?;
        Ok(Self {
            config,
            endpoint,
            connection: None,
            ids_to_acknowledge: Vec::new(),
            reader: Reader::default(),
            coverage: Coverage::default(),
            entries_per_read: usize::MAX,
            keeps_originals: false,
            start: Start::default(),
        })
    }

    /// Takes the open connection, or else connects. The caller puts it back if its commands succeed.
    async fn take_connection(&mut self) -> Result<Connection, SubscribeError> {
        if let Some(connection) = self.connection.take().filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        self.endpoint.connect(self.config.connection.timeout).await.map_err(|error| SubscribeError::new(error.report()))
    }

    fn delivery(&self, entry: &Entry) -> Delivery {
        entry
            .delivery(&self.config.format, self.keeps_originals)
            .with_origin(|| Origin::new(&self.config.stream, entry.id.to_string()))
    }
}

#[async_trait]
impl Subscriber for RedisSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        self.ids_to_acknowledge.clear();
        self.coverage = Coverage::default();

        // `COUNT 0` would mean no limit.
        if max == 0 {
            return Ok(Vec::new());
        }

        let connection = self.take_connection().await?;
        let mut batch = {
            let group = Group::new(&connection, &self.config, &self.start);
            Box::pin(self.reader.read_batch(&group, max.min(self.entries_per_read))).await?
        };
        self.connection = Some(connection);

        // The entries that are cut off stay pending, so the next batch starts with them.
        let kept_bytes = batch.truncate_to(MAX_RECEIVE_BYTES);
        if !batch.entries.is_empty() {
            let average_bytes = kept_bytes / batch.entries.len();
            self.entries_per_read = MAX_RECEIVE_BYTES.div_ceil(average_bytes.max(1));
        }

        self.coverage = batch.coverage();
        if !self.reader.is_rewinding() {
            self.ids_to_acknowledge = batch.entries.iter().map(|entry| entry.id.to_string()).collect();
        }
        Ok(batch.entries.iter().map(|entry| self.delivery(entry)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        // During a rewind, acknowledging only moves the rewind past the batch.
        if self.reader.is_rewinding()
            && let Some(span) = self.coverage.spans.first()
        {
            let after_batch = span.until.into();
            self.reader.rewind_to(after_batch);
        }

        let ids = std::mem::take(&mut self.ids_to_acknowledge);
        if ids.is_empty() {
            return Ok(());
        }

        let connection = self.take_connection().await?;
        Group::new(&connection, &self.config, &self.start).acknowledge(&ids).await?;
        self.connection = Some(connection);
        Ok(())
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        self.ids_to_acknowledge.clear();
        self.coverage = Coverage::default();

        match positions.first() {
            Some((_partition, position)) => self.reader.rewind_to((*position).into()),
            None => self.reader.end_rewind(),
        }
        Ok(())
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        let connection = self.take_connection().await?;
        let progress =
            Box::pin(self.reader.refresh_progress(&Group::new(&connection, &self.config, &self.start))).await?;
        self.connection = Some(connection);
        Ok(progress)
    }

    async fn close(&mut self) {
        self.ids_to_acknowledge.clear();
        self.connection = None;
    }

    fn set_start(&mut self, start: Start) {
        self.start = start;
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.config.format.clone()))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        // Unlike the other methods, this one does not keep the connection. The next call opens a new one.
        let connection = self.take_connection().await?;
        Group::new(&connection, &self.config, &self.start).check().await
    }

    async fn provision(&mut self, mode: Provision, _: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        let failure = |error: SubscribeError| ProvisionError::new(error.to_string());

        let connection = self.take_connection().await.map_err(failure)?;
        let group = Group::new(&connection, &self.config, &self.start);
        let stream = group.provision_stream(mode).await.map_err(failure)?;
        Ok(Vec::from_iter(stream))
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
