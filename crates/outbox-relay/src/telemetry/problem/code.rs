//! The kinds of problem. Their names are a public contract, which `docs/operations/runbook.md` lists.

/// Defines [`Code`] and its methods from one table, so that everything about a code stands in one place. Each entry is
/// `Variant = "name", Severity, "summary", "remedy";`.
macro_rules! codes {
    ($($variant:ident = $name:literal, $severity:ident, $summary:literal, $remedy:literal;)*) => {
        /// The kind of a problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $(#[doc = $summary] $variant,)*
        }

        impl Code {
            /// Every code, the most urgent first.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the stable name, such as `broker_unavailable`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// Returns how urgent such a problem is.
            #[must_use]
            pub const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity),* }
            }

            /// Returns a short title.
            #[must_use]
            pub const fn summary(self) -> &'static str {
                match self { $(Self::$variant => $summary),* }
            }

            /// Returns what an operator should do in general. [`Problem::remedy`](super::Problem::remedy) fits one
            /// problem.
            #[must_use]
            pub const fn remedy(self) -> &'static str {
                match self { $(Self::$variant => $remedy),* }
            }

            /// Returns the position in [`ALL`](Self::ALL).
            pub(crate) const fn rank(self) -> usize {
                self as usize
            }
        }
    };
}

// The entries are ordered by urgency.
codes! {
    DiscoveryFailing = "discovery_failing", Error, "Discovery is failing",
        "Fix the pattern, query or callback that lists the outboxes. Those that it listed before are still served.";
    NoRelay = "no_relay", Error, "No relay",
        "Start a relay with this route. If one is running, it takes over within one lease period.";
    BrokerUnavailable = "broker_unavailable", Error, "Destination unavailable",
        "Restore the handler, endpoint or broker. `outbox-relay events list` shows the events that \
         wait, and `outbox-relay provision --apply` creates what is missing at a broker. Delivery resumes \
         automatically and uses no attempts.";
    DatabaseError = "database_error", Error, "Database error",
        "Run `outbox-relay check --connect` with the relay's configuration.";
    TopicPaused = "topic_paused", Error, "Some deliveries are paused",
        "Fix the topic, endpoint or handler that the cause names. `outbox-relay provision --apply` creates a missing \
         topic, or says how to. If no RabbitMQ queue binds the routing key, add a binding or a discard route, or set \
         `on_unroutable`. `outbox-relay events list` shows the events that wait.";
    CaptureHalted = "capture_halted", Error, "Capture halted",
        "Fix the cause; `outbox-relay wal status` shows the slot, which retains WAL meanwhile.";
    CaptureStopped = "capture_stopped", Error, "Capture not running",
        "Start a relay with `[capture]`, or fix the cause. Capture resumes automatically.";
    IntakeFailing = "intake_failing", Error, "A source is not receiving",
        "Fix the cause. If a queue, stream or topic is missing, `outbox-relay provision` shows which. Messages wait at \
         the broker unless another replica receives them.";
    MessagesUndecodable = "messages_undecodable", Error, "Messages cannot be decoded",
        "Correct the source's `format` or `mapping`, and restart it. Messages that wait in their aggregates then \
         continue. `outbox-relay dead-letters list --kind undecodable` lists the others, and \
         `outbox-relay dead-letters redrive --kind undecodable` decodes them again.";
    MessagesLost = "messages_lost", Error, "Received messages have a gap",
        "If the producer keeps a history, `outbox-relay inbox verify --since 24h` finds the missing events, and prints \
         the command that sends them again; add --producer FILE if another service publishes them. Otherwise compare \
         the producer's data with the consumer's. Raise the broker's retention. Then run \
         `outbox-relay gaps acknowledge`.";
    QueueStuck = "queue_stuck", Error, "A former queue cannot be delivered",
        "Fix the cause, or restore the destination with `queue = true`. Discard the queue's events only if they are \
         not needed.";
    Stalled = "stalled", Error, "Delivery has stalled",
        "`outbox-relay events list` shows the events that wait. Look for a hanging destination or a locked table, and \
         read the relays' logs.";
    Blocked = "blocked", Error, "Blocked events",
        "`outbox-relay blocked list` shows their errors, and how many events wait behind each. Fix the cause. They \
         are retried automatically, except that one of kind `crash` needs `outbox-relay blocked retry --all`. If an \
         event can never be sent, skip it so that its aggregate can continue.";
    ScheduledRefused = "scheduled_refused", Error, "A scheduled event is refused",
        "Change the constraint or trigger on `events`, correct the row in `scheduled`, or cancel the event. Its \
         aggregate's later scheduled events wait until then, and follow automatically.";
    UnsafeDatabase = "unsafe_database", Error, "The database can lose or reorder events",
        "Apply the remedy in the cause. Delivery continues meanwhile.";

    Stale = "stale", Warning, "Health is unknown",
        "If this persists, run `outbox-relay check --connect`.";
    DiscoveryEmpty = "discovery_empty", Warning, "Discovery finds no outboxes",
        "Check the patterns, query or list in `[outboxes]`.";
    RelayYielded = "relay_yielded", Warning, "A relay has handed over",
        "It cannot deliver, so it leaves its buckets to the other relays. Fix its configuration or network, or roll \
         back. It returns automatically.";
    RelayLate = "relay_late", Warning, "A relay is late",
        "It has missed a lease renewal. If it has crashed, another relay takes over when the lease expires.";
    RowsLocked = "rows_locked", Warning, "Sent rows are locked",
        "End the transaction that locks them, or remove the trigger or constraint that the relay's log names.";
    CrashIsolation = "crash_isolation", Warning, "Events are being tested after crashes",
        "This ends by itself, and an event that crashes the process is no longer retried. If the process was killed, \
         check its memory limit and its time to shut down.";
    IdsShared = "ids_shared", Warning, "Different events share an ID",
        "These were kept, but events that also share their aggregate and type may be dropped as duplicates. Have the \
         producer give each event its own ID. With a mapping, set `event_id` to a unique field or to the position, and \
         `always = true` if the messages have copies of the relay's headers.";
    LocalQueueFull = "local_queue_full", Warning, "A consumer's local queue is full",
        "Fix the handler, or retry or skip the events that hold it up; `outbox-relay events list` shows why they wait. \
         Receiving then resumes automatically.";
    UnsafeDestination = "unsafe_destination", Warning, "A destination can lose or reorder events",
        "Change the setting with the broker's own tools, or accept it with `warn_if_unsafe = false` on the route. \
         Delivery continues meanwhile.";
    NearlyFull = "nearly_full", Warning, "A destination is nearly full",
        "Raise the route's `max_bytes`, and run `outbox-relay provision --grow`. While it is full, events wait in the \
         outbox.";
    PossibleGap = "possible_gap", Warning, "Received messages may have a gap",
        "If the producer keeps a history, `outbox-relay inbox verify --since 24h` finds any missing events, and prints \
         the command that sends them again; add --producer FILE if another service publishes them. Otherwise compare \
         the producer's data with the consumer's. Then run `outbox-relay gaps acknowledge`.";
    PositionsUntracked = "positions_untracked", Warning, "A source's position is not tracked",
        "Fix the cause. Until then, events that a database failover loses or that the broker deletes can go unnoticed.";
    QueueDraining = "queue_draining", Warning, "A former queue is being emptied",
        "This ends by itself. If the queue never catches up, pause the route for a moment.";
    CutoverDraining = "cutover_draining", Warning, "A cut-over waits for the old relay",
        "All routes wait, so that no event overtakes the old relay's rows. Repeat the cut-over's drain script; when it \
         reports `drained`, delivery resumes.";
    RoutePaused = "route_paused", Warning, "Route paused",
        "Resume the route. Waiting uses no attempts.";
    NoRoute = "no_route", Warning, "Unrouted events",
        "`outbox-relay routes list` shows their types. Add a route for them and restart the relays, or discard them.";
    Standby = "standby", Warning, "A relay is on standby",
        "If the change is intended, finish the deploy; the relay starts once the others have stopped. Otherwise stop \
         the wrong relay. If replicas reach one destination at different addresses, give them the same \
         `destination_id`. A route with `stdout:` or `memory:` replaces another destination only if it has one.";
    CleanupFailing = "cleanup_failing", Warning, "Source clean-up is failing",
        "Fix the cause. Capture continues, and the source table grows meanwhile.";
    Retrying = "retrying", Warning, "Retrying events",
        "They are retried automatically. `outbox-relay retries list` shows their errors. Fix the cause. \
         `outbox-relay retries now --all` ends the backoff at once.";
    DeadLetters = "dead_letters", Warning, "Dead letters",
        "`outbox-relay dead-letters reasons` shows why they failed. Fix the cause. \
         `outbox-relay dead-letters redrive --all --dry-run` then says who would get them; without --dry-run, it sends \
         them, after any newer events of their aggregates.";
    Lagging = "lagging", Warning, "Delivery is behind",
        "Events are being published. If the backlog does not shrink, look for a slow route with \
         `outbox-relay routes list`.";
    QueueStranded = "queue_stranded", Warning, "A former queue is not empty",
        "Restore the destination to deliver its events. Drop the queue's schema only if they are not needed.";
    OutboxStranded = "outbox_stranded", Warning, "A removed outbox is not empty",
        "To deliver the events, list the outbox again, or set the renamed consumer's `schema` to the former one. Drop \
         that schema only if its events were moved or are not needed.";
    ReplicationAtRisk = "replication_at_risk", Warning, "Logical replication is at risk",
        "Pause writes, set `publish_via_partition_root` on the publication, and refresh its subscriptions.";
    ConnectionsScarce = "connections_scarce", Warning, "Too few connections",
        "Raise `outboxes.max_connections`. Until then, events arrive later and reconnecting loads the servers.";

    Rebalancing = "rebalancing", Info, "Rebalancing",
        "A relay has left or joined. The others take its share within seconds.";
}

/// How urgent a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// It normally ends by itself.
    Info,
    /// It needs attention if it lasts.
    Warning,
    /// Events are not being delivered.
    Error,
}

impl Severity {
    /// Returns the stable, lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}
