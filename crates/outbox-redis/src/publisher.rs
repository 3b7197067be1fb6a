//! The public publisher, which runs each call on a pooled connection and bounds its duration.

use std::borrow::Cow;
use std::fmt;

use async_trait::async_trait;
use outbox_core::{
    BatchOrder, CallMode, Capabilities, ConfigError, Envelope, ErrorKind, Errors, PublishError, PublishReport,
    Publisher, TopicTemplate,
};
use tokio::sync::RwLock;
use tokio::time::timeout;

use crate::batch::{Batch, stream_of};
use crate::config::{ALL_REPLICAS, RedisConfig};
use crate::connection::Connection;
use crate::durability::sync_warning;
use crate::error::{closed, timed_out};
use crate::pool::Pool;
use crate::replicas::Replicas;
use crate::script;

/// Publishes to Redis Streams. See the [crate's documentation](crate) for its guarantees.
pub struct RedisPublisher {
    config: RedisConfig,
    template: TopicTemplate,
    pool: Pool,
    replicas: Replicas,
    /// Every call holds a read lock, so `close` waits for those in flight.
    is_closed: RwLock<bool>,
}

impl RedisPublisher {
    /// Validates the configuration without I/O. The first publish or check connects, so a relay can start while the
    /// server is down.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: RedisConfig) -> Result<Self, Errors<ConfigError>> {
        let (endpoint, template) = config.validate()?;
        Ok(Self {
            config,
            template,
            pool: Pool::new(endpoint),
            replicas: Replicas::default(),
            is_closed: RwLock::new(false),
        })
    }

    /// Lists risks that [`Publisher::check`] tolerates: an eviction policy that this user cannot read and, if the user
    /// may look, `appendfsync no` and a cluster with several shards.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn warnings(&self) -> Result<Vec<String>, PublishError> {
        self.check().await?;
        let connection = self.pool.take_for_checking(&self.config).await?;
        let shards = self.cluster_size(&connection).await;

        let mut warnings = Vec::from_iter(self.pool.eviction_warning().map(str::to_owned));
        if self.config.wait_aof {
            warnings.extend(timeout(self.config.timeout, sync_warning(&connection)).await.unwrap_or_default());
        }
        if let Some(shards) = shards
            && shards != "1"
        {
            warnings.push(format!("the Redis cluster has {shards} shards; only one is supported"));
        }
        Ok(warnings)
    }

    /// Returns the number of shards as the server states it. A server without cluster mode refuses the command.
    async fn cluster_size(&self, connection: &Connection) -> Option<String> {
        let command = redis::cmd("CLUSTER").arg("INFO").take();
        let Ok(Ok(info)) = timeout(self.config.timeout, connection.query::<String>(&command)).await else {
            return None;
        };
        info.lines().find_map(|line| line.strip_prefix("cluster_size:")).map(str::to_owned)
    }

    async fn send(&self, batch: &mut Batch<'_>, report: &mut PublishReport) -> Result<(), PublishError> {
        let is_closed = self.is_closed.read().await;
        if *is_closed {
            return Err(closed());
        }

        let connection = self.pool.take_for_appending(&self.config).await?;
        let result = timeout(self.config.timeout, batch.send(&connection, &self.replicas, report))
            .await
            .unwrap_or_else(|_| Err(timed_out(ErrorKind::Unconfirmed, self.config.timeout)));
        self.pool.release(connection, &result);
        result
    }
}

#[async_trait]
impl Publisher for RedisPublisher {
    fn describe(&self) -> String {
        format!("Redis stream `{}`", self.config.stream)
    }

    fn address(&self) -> Option<String> {
        Some(format!("redis {} {}", self.pool.endpoint().address(), self.config.stream))
    }

    fn capabilities(&self) -> Capabilities {
        // The timeout applies to connecting, and again to the batch.
        let mut capabilities = Capabilities::CAUTIOUS
            .with_max_event_bytes(self.config.max_message_bytes)
            .with_publish_duration(2 * self.config.timeout, "timeout", "2 × timeout");
        if self.config.deduplicates() {
            capabilities = capabilities.deduplicating();
        }
        // The server's `appendfsync` is not known yet and can change, so assume its default, `everysec`.
        if self.config.wait_aof {
            capabilities = capabilities.with_calls(CallMode::LongBatches);
        }
        // With pipelining, the relay splits a batch into two concurrent calls. That does not pay if each call must wait
        // for the disk or for replicas. Whether the server lists any is not known yet.
        if !self.config.wait_aof && matches!(self.config.wait_replicas, 0 | ALL_REPLICAS) {
            capabilities = capabilities.with_calls(CallMode::PipelinedBatches);
        }
        capabilities
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        stream_of(&self.template, event).unwrap_or(Cow::Borrowed(self.template.as_str()))
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let mut batch = Batch::plan(events, BatchOrder::of(events), &self.template, &self.config, &mut report);
        if batch.is_empty() {
            return report;
        }

        if let Err(error) = self.send(&mut batch, &mut report).await {
            batch.fail_remaining(&error, &mut report);
        }
        report
    }

    fn accepts_ordered_batches(&self, _event: &Envelope) -> bool {
        true
    }

    async fn check(&self) -> Result<(), PublishError> {
        let is_closed = self.is_closed.read().await;
        if *is_closed {
            return Err(closed());
        }

        let connection = self.pool.take_for_checking(&self.config).await?;
        let checks = async {
            // The policy can change while a connection is open.
            self.pool.check_eviction(&connection, &self.config).await?;
            script::check(&connection, &self.config, &self.template, &self.replicas).await
        };
        let result = timeout(self.config.timeout, checks)
            .await
            .unwrap_or_else(|_| Err(timed_out(ErrorKind::Unavailable, self.config.timeout)));
        self.pool.release(connection, &result);
        result
    }

    async fn close(&self) {
        *self.is_closed.write().await = true;
        self.pool.clear();
    }
}

impl fmt::Debug for RedisPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}
