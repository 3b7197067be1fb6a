//! Configures and assembles a [`PgOutboxes`].

use std::ops::RangeInclusive;
use std::time::Duration;

use outbox_core::units::format_duration;
use outbox_core::{ConfigError, Errors, IntoPublisher};
use outbox_pg::Partition;
use outbox_pg::outboxes::{Budget, WatcherOptions};

use super::awake::RelayFactory;
use super::discovery::Discovery;
use super::health::{Board, PgOutboxesHealth};
use super::retention::RetentionPolicy;
use super::supervisor::Supervisor;
use super::{PgOutboxes, defaults};
use crate::RouteConfig;
use crate::engine::check_routes;
use crate::pg_relay::validation::{check_retention_period, route_error};

/// The valid intervals for discovery and polling.
const INTERVALS: RangeInclusive<Duration> = RouteConfig::MIN_POLL_INTERVAL..=RouteConfig::MAX_DURATION;

/// Builds a [`PgOutboxes`].
#[derive(Debug)]
pub struct PgOutboxesBuilder {
    discoveries: Vec<Discovery>,
    /// Holds the routes and the other settings that the relays of all outboxes share.
    relay_factory: RelayFactory,
    max_connections: u32,
    discovery_interval: Duration,
    poll_interval: Duration,
    /// Whether the doorbell wakes an outbox. Otherwise every outbox is polled.
    uses_doorbell: bool,
    retention: RetentionPolicy,
}

impl PgOutboxesBuilder {
    pub(super) fn new() -> Self {
        Self {
            discoveries: Vec::new(),
            relay_factory: RelayFactory::new("outbox-relay"),
            max_connections: defaults::MAX_CONNECTIONS,
            discovery_interval: defaults::DISCOVERY_INTERVAL,
            poll_interval: defaults::POLL_INTERVAL,
            uses_doorbell: true,
            retention: RetentionPolicy::default(),
        }
    }

    /// Adds a way to find outboxes. Discoveries fail independently, and each keeps its last list while it fails.
    #[must_use]
    pub fn discover(mut self, discovery: Discovery) -> Self {
        self.discoveries.push(discovery);
        self
    }

    /// Appends a route for all outboxes. Its limits on memory and in-flight events are divided among the outboxes
    /// that have a backlog.
    ///
    /// `route` is a name or a [`RouteConfig`].
    #[must_use]
    pub fn publish(mut self, route: impl Into<RouteConfig>, publisher: impl IntoPublisher) -> Self {
        self.relay_factory.add_route(route.into(), publisher.into_publisher());
        self
    }

    /// Sets the relay's label in `outbox-relay status`. Default `outbox-relay`.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.relay_factory.name = name.into();
        self
    }

    /// Limits the connections to all databases together, from 8 to 1,000. Default 20.
    /// See [`Budget`] for how they are divided.
    #[must_use]
    pub const fn with_max_connections(mut self, connections: u32) -> Self {
        self.max_connections = connections;
        self
    }

    /// Sets how often outboxes are discovered again. Default 10 s.
    #[must_use]
    pub const fn with_discovery_interval(mut self, interval: Duration) -> Self {
        self.discovery_interval = interval;
        self
    }

    /// Sets how often an outbox is polled if no connection listens for its commits. Default 1 s.
    #[must_use]
    pub const fn with_poll_interval(mut self, interval: Duration) -> Self {
        self.poll_interval = interval;
        self
    }

    /// Sets how long an outbox keeps its relay and its leases after its last event, before it sleeps. Default
    /// 2 minutes.
    #[must_use]
    pub const fn with_sleep_after(mut self, idle: Duration) -> Self {
        self.relay_factory.sleep_after = idle;
        self
    }

    /// Polls every outbox, instead of listening for commit notifications.
    #[must_use]
    pub const fn without_doorbell(mut self) -> Self {
        self.uses_doorbell = false;
        self
    }

    /// Retains published events. See [`PgRelayBuilder::with_history`](crate::PgRelayBuilder::with_history).
    #[must_use]
    pub const fn with_history(mut self, keep: Duration, partition: Partition) -> Self {
        self.retention.history = Some((keep, partition));
        self
    }

    /// Deletes old dead letters. See
    /// [`PgRelayBuilder::with_dead_letter_retention`](crate::PgRelayBuilder::with_dead_letter_retention).
    #[must_use]
    pub const fn with_dead_letter_retention(mut self, keep: Duration) -> Self {
        self.retention.dead_letters = Some(keep);
        self
    }

    /// Builds the relay without connecting.
    ///
    /// # Errors
    /// Names the invalid setting, or every invalid route setting.
    pub fn build(self) -> Result<PgOutboxes, Errors<ConfigError>> {
        let routes: Vec<_> = self.relay_factory.routes().collect();
        if let Err(route_errors) = check_routes(&routes) {
            let errors: Vec<ConfigError> = route_errors.into_iter().map(route_error).collect();
            return Err(errors.into());
        }

        let options = if self.uses_doorbell {
            WatcherOptions::Listen(self.poll_interval)
        } else {
            WatcherOptions::Poll(self.poll_interval)
        };
        self.assemble(options).map_err(|error| Errors::from(vec![error]))
    }

    /// Builds an observer for the console: it discovers the outboxes and counts their events, but takes no lease and
    /// publishes nothing. Routes and retention are ignored.
    ///
    /// # Errors
    /// Names the invalid setting.
    pub fn build_observer(mut self) -> Result<PgOutboxes, ConfigError> {
        self.relay_factory.clear_routes();
        self.retention = RetentionPolicy::default();
        self.assemble(WatcherOptions::Observe)
    }

    fn assemble(mut self, options: WatcherOptions) -> Result<PgOutboxes, ConfigError> {
        self.validate()?;
        self.relay_factory.keeps_history = self.retention.history.is_some();

        let budget = Budget::new(self.max_connections)?;
        let mut listers = Vec::new();
        for discovery in &self.discoveries {
            listers.push(discovery.to_lister(&budget)?);
        }

        // The board holds the state from which health checks and metrics are read.
        let route_names = self.relay_factory.routes().map(|(config, _)| config.name.as_str());
        let board = Board::new(&self.relay_factory.name, route_names, &listers, self.poll_interval);
        for (index, (_, publisher)) in self.relay_factory.routes().enumerate() {
            board.register_destination_stats(index, publisher.as_ref());
        }
        let health = PgOutboxesHealth::new(budget, board);

        Ok(PgOutboxes {
            supervisor: Supervisor::new(self.relay_factory, options, listers.len(), health.clone()),
            listers,
            discovery_interval: self.discovery_interval,
            retention: self.retention,
            health,
        })
    }

    /// Checks the discoveries, intervals and retention periods.
    fn validate(&self) -> Result<(), ConfigError> {
        if self.discoveries.is_empty() {
            return Err(ConfigError::new("discover", "needs at least one `Discovery`"));
        }

        check_interval("discovery_interval", self.discovery_interval)?;
        check_interval("poll_interval", self.poll_interval)?;

        if let Some((keep, _partition)) = self.retention.history {
            check_retention_period("history.keep", keep)?;
        }
        if let Some(keep) = self.retention.dead_letters {
            check_retention_period("dead_letters.keep", keep)?;
        }

        Ok(())
    }
}

fn check_interval(field: &'static str, interval: Duration) -> Result<(), ConfigError> {
    if INTERVALS.contains(&interval) {
        return Ok(());
    }

    Err(ConfigError::new(field, format!("must be 10ms to 365d, got {}", format_duration(interval))))
}
