//! Defines the relay's metrics. The names are a public contract, and a test checks `docs/reference/metrics.md` against
//! this list.
//!
//! The help texts are shown to operators, and use the terms of `docs/reference/glossary.md`.
//!
//! Every family has the label `route`. One that describes the whole outbox or process has the value `*` there.

/// A metric family: all samples with one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Family {
    /// The metric name.
    pub name: &'static str,
    /// The Prometheus metric type.
    pub kind: FamilyKind,
    /// The label names.
    pub labels: &'static [&'static str],
    /// The one-line description.
    pub help: &'static str,
}

/// The Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FamilyKind {
    /// A value that only increases until the process exits.
    Counter,
    /// A current value.
    Gauge,
    /// Durations counted in cumulative buckets.
    Histogram,
}

impl FamilyKind {
    /// Returns the name in the text exposition format.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// Defines a constant for each family and lists them all in `FAMILIES`, so that none can be left out.
macro_rules! families {
    ($($constant:ident = $name:literal, $kind:ident, [$($label:literal),*], $help:literal;)*) => {
        $(pub(super) const $constant: Family = Family {
            name: $name,
            kind: FamilyKind::$kind,
            labels: &[$($label),*],
            help: $help,
        };)*

        /// All metric families, in the order of the metrics reference. A rendered page may order them differently.
        pub const FAMILIES: &[Family] = &[$($constant),*];
    };
}

// Each entry is: CONSTANT = name, type, [label names], help text;
families! {
    // What each route has done.
    EVENTS_PUBLISHED = "outbox_events_published_total", Counter, ["route"],
        "Events acknowledged by the broker.";
    // It counts every failure, whether or not that uses up one of the event's retry attempts.
    EVENTS_FAILED = "outbox_events_failed_total", Counter, ["route", "event_type", "kind"],
        "Publish failures by error kind, including lost acknowledgements. Outages use no attempt; an ambiguous \
         failure uses one only while other events succeed.";
    PUBLISH_FAILURES = "outbox_publish_failures_total", Counter, ["route", "kind"],
        "Publish failures of all event types. Every kind starts at zero, so `rate` sees the first failure.";
    DEAD_LETTERS_WRITTEN = "outbox_dead_letters_total", Counter, ["route", "kind"],
        "Dead letters written.";
    DUPLICATES = "outbox_duplicates_reported_total", Counter, ["route"],
        "Events that the broker reported as duplicates.";
    DROPPED = "outbox_events_dropped_total", Counter, ["route"],
        "Events dropped by a discard route or by on_unroutable=drop. They also count as published.";
    LATE_EVENTS = "outbox_late_events_total", Counter, ["route", "found_by"],
        "Events that became visible behind the read cursor. A nonzero value for found_by=full_sweep indicates a bug.";
    LEASE_LOSSES = "outbox_lease_losses_total", Counter, ["route"],
        "Times this relay lost its lease without releasing it.";
    SPILLED_EVENTS = "outbox_events_spilled_total", Counter, ["route"],
        "Events that were evicted from the in-memory queue, to be read again.";
    WAKEUPS = "outbox_wakeups_total", Counter, ["route", "cause"],
        "Reads of an idle route by cause: poll, doorbell (a commit notification) or check (before and periodically \
         during sleep).";

    // The destinations of a route that fans out.
    DESTINATION_ACKS = "outbox_destination_acknowledged_total", Counter, ["route", "destination"],
        "With fan-out: events acknowledged by each destination.";
    DESTINATION_ERRORS = "outbox_destination_errors_total", Counter, ["route", "destination", "kind"],
        "With fan-out: publish failures at each destination, by error kind.";
    DESTINATION_UP = "outbox_destination_up", Gauge, ["route", "destination"],
        "With fan-out: 0 if the destination accepted nothing in the latest publish, through no fault of the events, \
         or has failed a health check since. For a queued destination, 0 while it is unavailable or has a paused \
         topic. Omitted until this relay has used it.";

    // The current state of the outbox and its routes.
    PENDING = "outbox_events_pending", Gauge, ["route"],
        "Committed events not yet acknowledged, across all routes. Estimated above 10,000.";
    PENDING_ESTIMATED = "outbox_events_pending_estimated", Gauge, ["route"],
        "1 when outbox_events_pending is an estimate.";
    OLDEST_PENDING = "outbox_oldest_pending_age_seconds", Gauge, ["route"],
        "Age of the first pending event, from the start of its transaction. 0 if none is pending or its timestamp is \
         in the future.";
    IN_FLIGHT = "outbox_events_in_flight", Gauge, ["route"],
        "Events sent to the broker whose result is not yet committed to the database.";
    RETRIES_WAITING = "outbox_retries_waiting", Gauge, ["route"],
        "Failed events awaiting a retry, across all routes. Capped at 10,000.";
    DEAD_LETTERS_STORED = "outbox_dead_letters", Gauge, ["route"],
        "Stored dead letters, across all routes. Capped at 10,000.";
    BLOCKED = "outbox_blocked_aggregates", Gauge, ["route"],
        "Aggregates that a blocked event holds up, across all routes. Capped at 10,000.";
    SPILLED_AGGREGATES = "outbox_spilled_aggregates", Gauge, ["route"],
        "Aggregates with events that were evicted from the in-memory queue and will be reread.";
    UNROUTED = "outbox_unrouted_oldest_age_seconds", Gauge, ["route"],
        "Age of the first event that matches no route, or 0 if none was found. Omitted if this relay owns no buckets.";
    BREAKER_STATE = "outbox_breaker_state", Gauge, ["route"],
        "Circuit breaker state: 0 closed, 1 half-open, 2 open. It stays above 0 until the outage ends. Omitted if \
         this relay owns none of the route's buckets.";
    PAUSED_TOPICS = "outbox_paused_topics", Gauge, ["route"],
        "Topics paused because their destination is missing or refuses events.";
    ROUTE_PAUSED = "outbox_route_paused", Gauge, ["route"],
        "1 while an operator has paused the route.";
    BUCKETS = "outbox_buckets_owned", Gauge, ["route"],
        "Buckets owned by this relay, out of 64 per route.";
    LISTENER = "outbox_listener_up", Gauge, ["route"],
        "1 while the relay is listening for commit notifications; otherwise idle routes poll. Omitted when \
         relay.wakeup is poll.";
    STANDBY = "outbox_config_standby", Gauge, ["route"],
        "1 while this relay is on standby because active relays have different routes or destinations.";

    // The health of the database.
    WRITER_AGE = "outbox_oldest_writer_age_seconds", Gauge, ["route"],
        "Age of the oldest open transaction writing to the events table, or 0 if none. Without pg_read_all_stats, a \
         lower bound for sessions of other roles.";
    XMIN_AGE = "outbox_oldest_xmin_age_transactions", Gauge, ["route"],
        "Age in transactions of the oldest snapshot that prevents vacuum from removing dead rows.";
    DEAD_ROWS = "outbox_events_dead_rows", Gauge, ["route"],
        "Dead rows in the events table, from PostgreSQL statistics.";

    // The deletion of old history and dead letters.
    RETENTION_AGE = "outbox_retention_age_seconds", Gauge, ["route"],
        "Time since this relay last completed its hourly retention run. Omitted if retention is disabled.";
    RETENTION_REMOVED = "outbox_retention_removed_total", Counter, ["route", "state"],
        "History rows and dead letters deleted by this relay's retention runs. Estimated for large history partitions.";

    // Change data capture from the write-ahead log (WAL).
    CAPTURED = "outbox_capture_events_total", Counter, ["route"],
        "Events that this relay copied from the WAL, including malformed ones.";
    CAPTURE_DEFECTS = "outbox_capture_defects_total", Counter, ["route"],
        "Malformed rows and messages that this relay captured as unpublishable events.";
    CAPTURE_HALTED = "outbox_capture_halted", Gauge, ["route"],
        "1 while capture is halted, disconnected or stalled; /readyz gives the reason. Omitted if capture is not \
         configured.";
    CLEANUP_DELETED = "outbox_capture_cleanup_deleted_rows_total", Counter, ["route"],
        "Source rows that this relay deleted after their table's retention.";
    CLEANUP_FAILING = "outbox_capture_cleanup_failing", Gauge, ["route"],
        "1 while source clean-up is failing; wal status and the log give the reason. Omitted if capture is not \
         configured.";
    CAPTURE_LAG = "outbox_capture_lag_bytes", Gauge, ["route"],
        "WAL written beyond the stored capture position, including unrelated writes.";
    WAL_RETAINED = "outbox_wal_retained_bytes", Gauge, ["route"],
        "WAL retained by the capture slot. Reported even by relays that do not capture.";
    WAL_SAFE = "outbox_wal_safe_bytes", Gauge, ["route"],
        "WAL that can be written before the slot risks invalidation. Omitted without max_slot_wal_keep_size.";
    SLOT_ACTIVE = "outbox_wal_slot_active", Gauge, ["route"],
        "1 while a process reads the capture slot. Omitted if capture is not set up.";

    // A process that serves many outboxes. An outbox is "elsewhere" if another process owns it. The `NAMED_` families
    // have a sample for each of a few outboxes, with its name as a label.
    OUTBOXES = "outbox_outboxes", Gauge, ["route", "state"],
        "With many outboxes: how many are starting, sleeping, waiting, running, elsewhere or failing.";
    NAMED_FAILING = "outbox_named_failing", Gauge, ["route", "outbox"],
        "With many outboxes: 1 for each failing outbox, up to 20.";
    NAMED_OLDEST = "outbox_named_oldest_pending_age_seconds", Gauge, ["route", "outbox"],
        "With many outboxes: age of the oldest pending event, for the 20 outboxes with the highest.";
    CONNECTIONS = "outbox_connections", Gauge, ["route", "state"],
        "With many outboxes: database connections that are in_use or idle.";
    DISCOVERY = "outbox_discovery_up", Gauge, ["route"],
        "With many outboxes: 1 while the discovery of outboxes works.";

    // Durations.
    BATCH_DURATION = "outbox_batch_duration_seconds", Histogram, ["route"],
        "Time from the end of a read until the results of all its events are recorded. Excludes waiting for retries.";
    DELIVERY_LATENCY = "outbox_delivery_latency_seconds", Histogram, ["route"],
        "Time from the start of the producer's transaction (database clock) to the broker's acknowledgement (relay \
         clock).";
    PUBLISH_DURATION = "outbox_publish_duration_seconds", Histogram, ["route"],
        "Duration of publish calls, including failed calls.";
    READ_DURATION = "outbox_read_duration_seconds", Histogram, ["route"],
        "Duration of outbox reads, including empty reads.";

    // The problems that `status` lists.
    PROBLEMS = "outbox_problems", Gauge, ["route", "code", "severity"],
        "Current problems of each kind, as status lists them. With many outboxes, one cause counts once.";
    AFFECTED_OUTBOXES = "outbox_affected_outboxes", Gauge, ["route", "code"],
        "With many outboxes, how many of them have a problem of each kind.";
}
