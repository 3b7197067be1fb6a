//! Route configuration.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::units::format_duration;
use outbox_core::{CallMode, Capabilities, ConfigError, Envelope, Errors, Filter, Publisher};

const MIB: usize = 1024 * 1024;

const DEFAULT_WINDOW: usize = 2000;

/// The default window of a route with long calls. One half waits for the broker while the other is deleted, so an
/// aggregate can send 60,000 events per second. Redis needs most of that second to append them.
const LONG_CALL_WINDOW: usize = 120_000;

/// The normal duration of a long call at most: it may just miss a sync, and wait for a slow one.
pub(crate) const LONG_CALL: Duration = Duration::from_secs(3);

/// The header that names the outbox of an event, on a relay that serves many.
#[cfg_attr(not(feature = "postgres"), expect(unreachable_pub, reason = "exported with the PostgreSQL outboxes"))]
pub const NAME_HEADER: &str = "outbox-name";

/// The longest that a health check may take.
pub(crate) const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest route name that the `buckets` table accepts.
const MAX_NAME_BYTES: usize = 63;

/// Read, publish and retry settings of one route. The defaults suit a relay with two CPU cores.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteConfig {
    /// Route name, 1 to 63 bytes. Used for ownership in the `buckets` table and as the `route` log field.
    pub name: String,
    /// The events that the route matches. An event goes to the first matching route. Default: all.
    pub filter: Filter,
    /// Names the destination for replicas that reach it at different addresses. Relays compare it in place of the
    /// publisher's [address](outbox_core::Publisher::address). Default `None`.
    pub destination_id: Option<String>,
    /// Whether a destination whose settings can lose or reorder events is reported as a problem. Default `true`.
    pub warn_if_unsafe: bool,
    /// Whether events of one aggregate wait for each other. Default [`Ordering::Aggregate`].
    pub ordering: Ordering,
    /// What becomes of an event that is rejected or has used up its attempts. Default [`OnDead::Auto`], which keeps the
    /// aggregate in order.
    pub on_dead: OnDead,
    /// Maximum attempts per event, at least 1. After the last one, [`on_dead`](Self::on_dead) applies. Default 10,
    /// which takes 4 minutes on average and 8.5 at most.
    pub max_attempts: u32,
    /// Maximum backoff after the first failed attempt. Doubles with each attempt. Default 1 s.
    pub retry_initial: Duration,
    /// Upper limit on the backoff, and the delay of a blocked event. Default 5 min.
    pub retry_max: Duration,
    // An ambiguous failure, such as HTTP 500, may be the event's fault or an outage. It normally uses an attempt only
    // if the destination accepts other events meanwhile.
    /// How long an event may fail [ambiguously](outbox_core::Publisher#blame) before its failures use attempts even
    /// though no other event is accepted. Default 24 hours.
    ///
    /// A restart or a resumed route resets this time.
    pub blame_after: Duration,
    /// How long one publish call may take before its events count as unconfirmed. It must exceed the publisher's
    /// [`PublishDuration`](outbox_core::PublishDuration). Default 30 s.
    pub publish_timeout: Duration,
    /// Maximum interval between probes of a failing destination or topic. Events that have failed alike are probed at
    /// this interval, or at `retry_initial` if that is longer. Default 2 s, so delivery resumes within 5 s of recovery.
    pub probe_max: Duration,

    // Three limits follow, each in events and in bytes: on what is in flight, on one batch, and on the memory queue.
    // A backlog read is one that the route makes while it is behind.
    /// The maximum number of events that were passed to the publisher and are not yet deleted from the outbox. It also
    /// bounds duplicates after a crash. Default 2000.
    ///
    /// If the publisher [takes long batches](CallMode::LongBatches), as Redis does, the route
    /// raises that default to 120,000, unless it was set with [`with_window`](Self::with_window). Half of the window,
    /// in events and in bytes, then replaces the smaller limits on a publish call, and is queued for the next call.
    pub window: usize,
    /// The byte limit of the in-flight window. Default 64 MiB.
    pub window_bytes: usize,
    /// Maximum events per publish call and per read. Backlog reads fetch up to five times as many. Default 1,000.
    pub batch_size: usize,
    /// Maximum bytes per read and per publish call. A larger event is sent in its own batch. Default 16 MiB.
    pub max_batch_bytes: usize,
    /// Maximum events queued in memory for their aggregate or topic. Events that do not fit are evicted and reread
    /// later. Default 10,000.
    pub queue_events: usize,
    /// The byte limit of the queue. Default 64 MiB.
    pub queue_bytes: usize,

    /// How often an idle route reads the outbox, and so how long a new event may wait to be read. Default 50 ms.
    pub poll_interval: Duration,
    /// Lease duration. A short lease can expire when the database is slow; a long one delays takeover after a crash.
    /// Renewed at least three times per duration. Default 15 s.
    pub lease: Duration,
    /// The interval between scans for missed events. Each covers about 10,000 pending events. Default 60 s.
    pub full_sweep_interval: Duration,
    /// How long shutdown waits for broker acknowledgements. Default 20 s.
    pub shutdown_grace: Duration,

    /// Whether `window` was chosen, even if it equals the default.
    pub(crate) is_window_set: bool,
    /// Whether the publisher acknowledges periodically, so that each call should carry all that it can.
    pub(crate) has_long_calls: bool,
    /// The most concurrent requests for each of these topics. It replaces the publisher's limit per topic.
    pub(crate) topic_concurrency: BTreeMap<String, usize>,
    /// Set if several events may share a request.
    pub(crate) grouping: Option<Grouping>,
    /// Whether a failure pauses publishing until the route has read the outbox again, which rules out a failover.
    ///
    /// It is set for consumers, whose handlers may write to the outbox's database. A failover can lose such a write and
    /// bring its event back. Without the read, the handler would get the aggregate's next event before that one.
    pub(crate) reads_after_failure: bool,
}

/// Defines a chainable setter for each field.
macro_rules! setters {
    ($($setter:ident($field:ident: $type:ty);)*) => {$(
        #[doc = concat!("Sets [`Self::", stringify!($field), "`].")]
        #[must_use]
        pub const fn $setter(mut self, $field: $type) -> Self {
            self.$field = $field;
            self
        }
    )*};
}

impl RouteConfig {
    /// The minimum poll interval, which limits idle database load.
    pub const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
    /// The minimum lease, which allows three renewals of up to one second each.
    pub const MIN_LEASE: Duration = Duration::from_secs(3);
    /// The upper limit for all durations, which prevents overflow in clocks and PostgreSQL intervals.
    pub const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

    /// Creates a named route with default settings.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            filter: Filter::default(),
            ordering: Ordering::Aggregate,
            on_dead: OnDead::Auto,
            max_attempts: 10,
            retry_initial: Duration::from_secs(1),
            retry_max: Duration::from_secs(300),
            blame_after: Duration::from_secs(24 * 3600),
            publish_timeout: Duration::from_secs(30),
            probe_max: Duration::from_secs(2),
            window: DEFAULT_WINDOW,
            window_bytes: 64 * MIB,
            batch_size: 1000,
            max_batch_bytes: 16 * MIB,
            queue_events: 10_000,
            queue_bytes: 64 * MIB,
            poll_interval: Duration::from_millis(50),
            lease: Duration::from_secs(15),
            full_sweep_interval: Duration::from_secs(60),
            shutdown_grace: Duration::from_secs(20),
            is_window_set: false,
            has_long_calls: false,
            topic_concurrency: BTreeMap::new(),
            destination_id: None,
            warn_if_unsafe: true,
            grouping: None,
            reads_after_failure: false,
        }
    }

    /// Raises [`window`](Self::window) to 6,000, [`batch_size`](Self::batch_size) to 1,500 and
    /// [`queue_events`](Self::queue_events) to 12,000, which keeps a distant Kafka busy. A crash can then cause up to
    /// 6,000 duplicates. The binary starts from these values on a Kafka route.
    #[must_use]
    pub const fn with_large_batches(self) -> Self {
        self.with_window(6_000).with_batch_size(1_500).with_queue_events(12_000)
    }

    /// Sets [`Self::window`].
    #[must_use]
    pub const fn with_window(mut self, window: usize) -> Self {
        self.window = window;
        self.is_window_set = true;
        self
    }

    /// Sets which events the route matches.
    #[must_use]
    pub fn with_filter(mut self, filter: Filter) -> Self {
        self.filter = filter;
        self
    }

    /// Sets [`destination_id`](Self::destination_id).
    #[must_use]
    pub fn with_destination_id(mut self, id: impl Into<String>) -> Self {
        self.destination_id = Some(id.into());
        self
    }

    /// Sets [`warn_if_unsafe`](Self::warn_if_unsafe).
    #[must_use]
    pub const fn with_warn_if_unsafe(mut self, warns: bool) -> Self {
        self.warn_if_unsafe = warns;
        self
    }

    /// Lets one request carry a [group](GroupRules) of up to `size` events. The publisher may defer any event of a
    /// group, which the route then sends again later. A `size` below 2 turns grouping off.
    #[doc(hidden)]
    #[must_use]
    pub fn with_groups(mut self, size: usize, rules: Arc<dyn GroupRules>) -> Self {
        self.grouping = if size > 1 { Some(Grouping { size, rules }) } else { None };
        self
    }

    /// Replaces the publisher's limit per topic for one topic, as a consumer does for a handler.
    #[doc(hidden)]
    #[must_use]
    pub fn with_topic_concurrency(mut self, topic: impl Into<String>, requests: usize) -> Self {
        self.topic_concurrency.insert(topic.into(), requests.max(1));
        self
    }

    setters! {
        with_ordering(ordering: Ordering);
        with_on_dead(on_dead: OnDead);
        with_max_attempts(max_attempts: u32);
        with_retry_initial(retry_initial: Duration);
        with_retry_max(retry_max: Duration);
        with_blame_after(blame_after: Duration);
        with_publish_timeout(publish_timeout: Duration);
        with_probe_max(probe_max: Duration);
        with_window_bytes(window_bytes: usize);
        with_batch_size(batch_size: usize);
        with_max_batch_bytes(max_batch_bytes: usize);
        with_queue_events(queue_events: usize);
        with_queue_bytes(queue_bytes: usize);
        with_poll_interval(poll_interval: Duration);
        with_lease(lease: Duration);
        with_full_sweep_interval(full_sweep_interval: Duration);
        with_shutdown_grace(shutdown_grace: Duration);
    }

    /// Applies the settings that follow from the route's publisher.
    pub(crate) fn adapt_to(&mut self, capabilities: Capabilities) {
        if self.grouping.is_none() {
            self.grouping = Grouping::of_requests(capabilities);
        }

        self.has_long_calls = capabilities.calls == CallMode::LongBatches;
        if self.has_long_calls && !self.is_window_set && self.window == DEFAULT_WINDOW {
            self.window = LONG_CALL_WINDOW;
        }
    }

    /// The events of a full long call, or zero if the route has no long calls.
    pub(crate) const fn long_call_events(&self) -> usize {
        if self.has_long_calls { self.window / 2 } else { 0 }
    }

    /// The bytes of a full long call, or zero if the route has no long calls.
    pub(crate) const fn long_call_bytes(&self) -> usize {
        if self.has_long_calls { self.window_bytes / 2 } else { 0 }
    }

    /// The window to which a route with long calls falls back after a failure. Events that were in flight during
    /// repeated failures are tested one call each, which would take days for a whole window.
    pub(crate) fn cautious_window(&self) -> usize {
        if self.has_long_calls { self.window.min(DEFAULT_WINDOW) } else { self.window }
    }

    /// The time between two probes of the events that have failed alike. If the failure is known to be their own, and
    /// no outage, they are not sent more often than `retry_initial` allows.
    pub(crate) fn probe_interval(&self, is_own_failure: bool) -> Duration {
        if is_own_failure { self.probe_max.max(self.retry_initial) } else { self.probe_max }
    }

    /// Whether an event that is rejected or has used up its attempts is blocked, rather than dead-lettered.
    pub(crate) const fn blocks_failed_events(&self) -> bool {
        match self.on_dead {
            OnDead::Auto => matches!(self.ordering, Ordering::Aggregate),
            OnDead::Continue => false,
            OnDead::Block => true,
        }
    }

    /// Validates the settings individually and in combination.
    ///
    /// # Errors
    /// Returns all validation errors.
    pub fn validate(&self) -> Result<(), Errors<ConfigError>> {
        let mut errors = Vec::new();
        self.check_name(&mut errors);
        self.check_counts(&mut errors);
        self.check_durations(&mut errors);

        if errors.is_empty() { Ok(()) } else { Err(errors.into()) }
    }

    /// Fails if a call of `publisher` can outlast `publish_timeout`. The error's field is a setting of the publisher.
    pub(crate) fn check_publisher(&self, publisher: &dyn Publisher) -> Result<(), ConfigError> {
        // A publisher that panics here does so again when the route runs, which reports the panic as an error.
        let capabilities = catch_unwind(AssertUnwindSafe(|| publisher.capabilities())).unwrap_or_default();
        capabilities.publish_duration.map_or(Ok(()), |duration| duration.check(self.publish_timeout))
    }

    fn check_name(&self, errors: &mut Vec<ConfigError>) {
        let name = &self.name;
        // A name of only whitespace counts as empty.
        if name.trim().is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
            let problem = format!("must be 1 to 63 bytes without control characters, got {} bytes", name.len());
            errors.push(ConfigError::new("name", problem));
        }
    }

    fn check_counts(&self, errors: &mut Vec<ConfigError>) {
        let counts = [
            ("max_attempts", self.max_attempts as usize),
            ("window", self.window),
            ("window_bytes", self.window_bytes),
            ("batch_size", self.batch_size),
            ("max_batch_bytes", self.max_batch_bytes),
            ("queue_events", self.queue_events),
            ("queue_bytes", self.queue_bytes),
        ];
        for (field, value) in counts {
            if value == 0 {
                errors.push(ConfigError::new(field, "must be at least 1, got 0"));
            }
        }

        let counts_with_maximum = [
            ("batch_size", self.batch_size, 10_000),
            ("window", self.window, 200_000),
            ("queue_events", self.queue_events, 1_000_000),
        ];
        for (field, value, max) in counts_with_maximum {
            if value > max {
                errors.push(ConfigError::new(field, format!("must be at most {max}, got {value}")));
            }
        }
    }

    fn check_durations(&self, errors: &mut Vec<ConfigError>) {
        let durations_with_minimum = [
            ("retry_initial", self.retry_initial, Duration::from_millis(1)),
            ("retry_max", self.retry_max, self.retry_initial),
            ("blame_after", self.blame_after, Duration::ZERO),
            ("publish_timeout", self.publish_timeout, Duration::from_millis(100)),
            ("probe_max", self.probe_max, Duration::from_millis(100)),
            ("poll_interval", self.poll_interval, Self::MIN_POLL_INTERVAL),
            ("lease", self.lease, Self::MIN_LEASE),
            ("full_sweep_interval", self.full_sweep_interval, Duration::from_secs(1)),
            ("shutdown_grace", self.shutdown_grace, Duration::ZERO),
        ];

        for (field, value, min) in durations_with_minimum {
            if value < min {
                let problem = format!("must be at least {}, got {}", format_duration(min), format_duration(value));
                errors.push(ConfigError::new(field, problem));
            }
            if value > Self::MAX_DURATION {
                let problem = format!("must be at most 365 days, got {}", format_duration(value));
                errors.push(ConfigError::new(field, problem));
            }
        }
    }
}

/// The default configuration of the route with this name.
impl From<&str> for RouteConfig {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

/// Whether events of one aggregate wait for each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Ordering {
    /// First deliveries of one aggregate are in id order; other aggregates proceed independently.
    #[default]
    Aggregate,
    /// No event waits for another.
    None,
}

/// The policy for events that are rejected or have used up their attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum OnDead {
    /// [`Block`](Self::Block), so that no later event of the aggregate passes the failed one. With [`Ordering::None`],
    /// or if the publisher [asks for a dead letter](outbox_core::PublishError::dead_letter), it is
    /// [`Continue`](Self::Continue).
    #[default]
    Auto,
    /// Dead-letter the event and continue with the aggregate's next event, which leaves a gap in its order.
    Continue,
    /// Keep the event, and report it as blocked. Its aggregate waits, and it is retried until it succeeds or an operator
    /// skips it.
    Block,
}

/// Tells a route which events may form a group: one request, such as a consumer's transaction or a webhook's batch.
/// The methods must be cheap.
#[doc(hidden)]
pub trait GroupRules: Debug + Send + Sync {
    /// Whether `other` may join the group whose first event is `first`.
    fn may_share(&self, first: &Envelope, other: &Envelope) -> bool;

    /// Whether the group that `first` starts goes to one call of a handler, as a slice, instead of one call for each
    /// event. The route fills a slice before it starts the next one.
    fn starts_slice(&self, first: &Envelope) -> bool;
}

/// How a route forms groups. It applies only if the publisher takes requests and accepts ordered batches.
#[derive(Debug, Clone)]
pub(crate) struct Grouping {
    /// The maximum number of events in a group, which is at least 2.
    pub(crate) size: usize,
    pub(crate) rules: Arc<dyn GroupRules>,
}

impl Grouping {
    /// Returns the grouping for a publisher whose requests carry several events, such as a webhook with batches.
    fn of_requests(capabilities: Capabilities) -> Option<Self> {
        let size = capabilities.calls.requests()?.events_per_request.filter(|size| *size > 1)?;
        Some(Self { size, rules: Arc::new(FullRequests) })
    }
}

/// Fills each request with any events that are ready.
#[derive(Debug)]
struct FullRequests;

impl GroupRules for FullRequests {
    fn may_share(&self, _: &Envelope, _: &Envelope) -> bool {
        true
    }

    fn starts_slice(&self, _: &Envelope) -> bool {
        true
    }
}

impl PartialEq for Grouping {
    fn eq(&self, other: &Self) -> bool {
        self.size == other.size && Arc::ptr_eq(&self.rules, &other.rules)
    }
}

impl Eq for Grouping {}
