//! Capture settings.

use std::time::Duration;

use outbox_core::{ConfigError, SecretSource};

use super::field::is_valid_identifier;
pub use super::table::TableMapping;

const MIB: usize = 1024 * 1024;

/// The minimum of `idle_checkpoint` and `lease`.
const MIN_DURATION: Duration = Duration::from_millis(100);

/// Settings of [`Capture`](super::Capture). All relays of an outbox schema need the same slot, prefix and tables.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CaptureConfig {
    /// Name of the replication slot and of the publication: 1 to 63 of `a-z`, `0-9` and `_`. No default.
    pub slot: String,
    /// Direct connection string for a role with `REPLICATION`. Default: the database's `listen_url`, then its `url`.
    pub url: Option<SecretSource>,
    /// The maximum number of events per batch inserted into `events`, 1 to 100,000. Default 1,000.
    pub batch_size: usize,
    /// A batch is full once it reaches this size, 1 KiB to 256 MiB. Default 16 MiB.
    pub max_batch_bytes: usize,
    /// How often the position is stored while no events arrive, which lets the server remove old WAL. 100 ms to 1 h.
    /// Default 10 s.
    pub idle_checkpoint: Duration,
    /// How long a relay can be unresponsive before the server disconnects it and frees the slot for another relay. 100
    /// ms to 24 h. Default 15 s.
    pub lease: Duration,
    /// Captures `pg_logical_emit_message` calls with exactly this prefix. Default `None`: no messages.
    ///
    /// A message is a JSON object with `aggregate_type`, `aggregate_id`, `event_type` and `payload`. Optional keys are
    /// `event_id`, `headers` and `content_type`. For a binary payload, use `payload_bytes` in base64. Non-transactional
    /// messages are ignored.
    ///
    /// Revoking the function from `PUBLIC` needs a superuser, so managed servers may need
    /// [`public_messages`](Self::public_messages).
    pub message_prefix: Option<String>,
    /// Allows capturing messages even if every database user may call `pg_logical_emit_message`, and could therefore
    /// write events. Default `false`.
    pub public_messages: bool,
    /// Tables whose inserts are captured. Default: none.
    pub tables: Vec<TableMapping>,
}

impl Default for CaptureConfig {
    fn default() -> Self {
        Self {
            slot: String::new(),
            url: None,
            batch_size: 1000,
            max_batch_bytes: 16 * MIB,
            idle_checkpoint: Duration::from_secs(10),
            lease: Duration::from_secs(15),
            message_prefix: None,
            public_messages: false,
            tables: Vec::new(),
        }
    }
}

impl CaptureConfig {
    /// Creates a default configuration with this slot name. It is valid only once a table or a message prefix is added.
    pub fn new(slot: impl Into<String>) -> Self {
        Self { slot: slot.into(), ..Self::default() }
    }

    /// Sets a fixed connection string for the replication connection.
    #[must_use]
    pub fn with_url(mut self, url: impl Into<String>) -> Self {
        let url = url.into();
        self.url = Some(SecretSource::new(move || url.clone()));
        self
    }

    /// Sets [`batch_size`](Self::batch_size).
    #[must_use]
    pub fn with_batch_size(mut self, batch_size: usize) -> Self {
        self.batch_size = batch_size;
        self
    }

    /// Sets [`max_batch_bytes`](Self::max_batch_bytes).
    #[must_use]
    pub fn with_max_batch_bytes(mut self, max_batch_bytes: usize) -> Self {
        self.max_batch_bytes = max_batch_bytes;
        self
    }

    /// Sets [`idle_checkpoint`](Self::idle_checkpoint).
    #[must_use]
    pub fn with_idle_checkpoint(mut self, idle_checkpoint: Duration) -> Self {
        self.idle_checkpoint = idle_checkpoint;
        self
    }

    /// Sets [`lease`](Self::lease).
    #[must_use]
    pub fn with_lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Sets [`message_prefix`](Self::message_prefix).
    #[must_use]
    pub fn with_message_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.message_prefix = Some(prefix.into());
        self
    }

    /// Sets [`public_messages`](Self::public_messages).
    #[must_use]
    pub fn with_public_messages(mut self, public_messages: bool) -> Self {
        self.public_messages = public_messages;
        self
    }

    /// Adds a table.
    #[must_use]
    pub fn with_table(mut self, table: TableMapping) -> Self {
        self.tables.push(table);
        self
    }

    /// Validates the settings without connecting.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let is_plain = self.slot.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        require(
            is_plain && is_valid_identifier(&self.slot),
            "slot",
            "must be 1 to 63 lowercase letters, digits or underscores",
        )?;

        require((1..=100_000).contains(&self.batch_size), "batch_size", "must be 1 to 100,000")?;
        require((1024..=256 * MIB).contains(&self.max_batch_bytes), "max_batch_bytes", "must be 1KiB to 256MiB")?;
        require(
            (MIN_DURATION..=Duration::from_hours(1)).contains(&self.idle_checkpoint),
            "idle_checkpoint",
            "must be 100ms to 1h",
        )?;
        require((MIN_DURATION..=Duration::from_hours(24)).contains(&self.lease), "lease", "must be 100ms to 24h")?;

        let prefix = self.message_prefix.as_deref();
        require(
            prefix.is_none_or(is_valid_identifier),
            "message_prefix",
            "must be 1 to 63 bytes without control characters",
        )?;
        require(prefix.is_some() || !self.tables.is_empty(), "table", "is required unless message_prefix is set")?;

        self.validate_tables()
    }

    /// Whether capture requires that `PUBLIC` cannot call `pg_logical_emit_message`.
    pub(super) fn forbids_public_messages(&self) -> bool {
        self.message_prefix.is_some() && !self.public_messages
    }

    fn validate_tables(&self) -> Result<(), ConfigError> {
        for (index, table) in self.tables.iter().enumerate() {
            table.validate()?;

            if table.large_object {
                let problem = "stores its payload as a large object, which capture cannot read; use `adopt --sql`";
                return Err(ConfigError::new("table", format!("{:?} {problem}", table.name)));
            }
            if self.tables[..index].iter().any(|earlier| earlier.name == table.name) {
                return Err(ConfigError::new("table", format!("{:?} is listed twice", table.name)));
            }
        }
        Ok(())
    }
}

fn require(is_valid: bool, field: &'static str, problem: &str) -> Result<(), ConfigError> {
    if is_valid { Ok(()) } else { Err(ConfigError::new(field, problem)) }
}
