//! The metric values that come from the database, from retention and from change data capture.
//!
//! The relay's engine counts only its own work, and rendering performs no I/O. So the caller of `render` collects these
//! values ("figures") and passes them in as [`Outside`].

use std::time::Duration;

/// Values supplied from outside the engine. Fields that are `None` are omitted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outside {
    /// Whether the relay is listening for commit notifications; `None` if it only polls.
    pub listener_up: Option<bool>,
    /// Database statistics.
    pub database: DatabaseFigures,
    /// Retention statistics; `None` if retention is disabled.
    pub retention: Option<RetentionFigures>,
    /// This process's WAL capture; `None` if it is not configured.
    pub capture: Option<CaptureFigures>,
}

/// Database gauges across all routes. Values that could not be queried are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DatabaseFigures {
    /// Events that are committed and not yet confirmed.
    pub pending: Option<u64>,
    /// Whether `pending` is an estimate.
    pub pending_estimated: Option<bool>,
    /// Age of the first pending event.
    pub oldest_pending_age: Option<Duration>,
    /// Events that wait for their next attempt.
    pub retries_waiting: Option<u64>,
    /// Aggregates that a blocked event holds up.
    pub blocked_aggregates: Option<u64>,
    /// Stored dead letters.
    pub dead_letters: Option<u64>,
    /// Age of the oldest open transaction that writes to the outbox.
    pub oldest_writer_age: Option<Duration>,
    /// Age in transactions of the oldest snapshot.
    pub oldest_xmin_age: Option<u64>,
    /// Rows of events that were deleted and not yet vacuumed.
    pub dead_rows: Option<u64>,
    /// The capture slot, if capture is set up.
    pub slot: Option<SlotFigures>,
}

#[cfg(feature = "postgres")]
impl From<outbox_pg::Figures> for DatabaseFigures {
    fn from(figures: outbox_pg::Figures) -> Self {
        let outbox_pg::Figures { pending, retries, .. } = figures;
        Self {
            pending: pending.map(|pending| pending.count.rows),
            pending_estimated: pending.map(|pending| !pending.count.exact),
            oldest_pending_age: pending.map(|pending| pending.oldest_age.unwrap_or_default()),
            // `all` counts retrying and blocked events together.
            retries_waiting: retries.map(|(all, blocked)| all.rows.saturating_sub(blocked.rows)),
            blocked_aggregates: retries.map(|(_, blocked)| blocked.rows),
            dead_letters: figures.dead_letters.map(|count| count.rows),
            oldest_writer_age: figures.oldest_writer_age,
            oldest_xmin_age: figures.oldest_xmin_age,
            dead_rows: figures.dead_rows,
            #[cfg(feature = "wal")]
            slot: figures.capture.filter(|status| status.slot.is_some()).map(|status| SlotFigures {
                active: status.slot_active,
                lag_bytes: status.lag_bytes,
                retained_bytes: status.retained_bytes,
                safe_bytes: status.safe_bytes,
            }),
            #[cfg(not(feature = "wal"))]
            slot: None,
        }
    }
}

/// The state of the capture slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlotFigures {
    /// Whether a process reads the slot.
    pub active: bool,
    /// Bytes of WAL written since the position that capture last stored.
    pub lag_bytes: Option<u64>,
    /// WAL that the slot retains.
    pub retained_bytes: Option<u64>,
    /// WAL that can be written before the slot risks invalidation.
    pub safe_bytes: Option<u64>,
}

/// Rows that this process's retention runs have deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionFigures {
    /// Time since retention last ran to completion, or since the process started.
    pub age: Duration,
    /// Published events deleted from the history.
    pub published: u64,
    /// Dead letters deleted.
    pub dead_letters: u64,
}

#[cfg(feature = "postgres")]
impl From<&outbox_pg::RetentionHealth> for RetentionFigures {
    fn from(health: &outbox_pg::RetentionHealth) -> Self {
        Self { age: health.age(), published: health.published(), dead_letters: health.dead_letters() }
    }
}

/// The state of this process's WAL capture.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CaptureFigures {
    /// The number of events copied from the WAL, including malformed ones.
    pub events: u64,
    /// The number of captured rows and messages that were malformed.
    pub defects: u64,
    /// Whether capture is halted, disconnected or stalled.
    pub halted: bool,
    /// The number of source rows deleted after their retention.
    pub deleted_rows: u64,
    /// Whether source clean-up is failing.
    pub cleanup_failing: bool,
}

#[cfg(feature = "wal")]
impl From<&outbox_pg::wal::CaptureHealth> for CaptureFigures {
    fn from(health: &outbox_pg::wal::CaptureHealth) -> Self {
        Self {
            events: health.events(),
            defects: health.defects(),
            halted: health.problem().is_some(),
            deleted_rows: health.deleted_rows(),
            cleanup_failing: health.cleanup_problem().is_some(),
        }
    }
}
