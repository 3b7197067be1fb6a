//! Configures and assembles a [`PgRelay`].

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::units::format_duration;
use outbox_core::{ConfigError, Errors, IntoPublisher, Publisher, Routes};
#[cfg(feature = "wal")]
use outbox_pg::wal::{Capture, CaptureConfig};
use outbox_pg::{Doorbell, Partition, PgConfig, PgStore, Retention, Sampler, SharedConnections};
use tokio_util::sync::CancellationToken;

use super::PgRelay;
use super::health::PgRelayHealth;
use crate::problems::{Component, Components};
#[cfg(feature = "source")]
use crate::source::Source;
use crate::{Relay, RouteConfig, RouteError};

/// The default polling interval while the doorbell is listening. Polling is then a fallback for missed notifications.
pub(crate) const DOORBELL_FALLBACK: Duration = Duration::from_secs(2);

/// Valid retention periods: at least an hour, because retention runs hourly, and at most 100 years, so that the cutoff
/// is a valid PostgreSQL timestamp.
pub(crate) const RETENTION_PERIODS: RangeInclusive<Duration> =
    Duration::from_secs(3_600)..=Duration::from_secs(36_500 * 86_400);

/// Builds a [`PgRelay`].
#[derive(Debug)]
pub struct PgRelayBuilder {
    database: PgConfig,
    name: String,
    routes: Vec<(RouteConfig, Arc<dyn Publisher>)>,
    destinations: Vec<(String, String)>,
    doorbell_fallback: Option<Duration>,
    history: Option<(Duration, Partition)>,
    dead_letters: Option<Duration>,
    database_metrics: bool,
    crash_detection: bool,
    components: Components,
    shared: Option<SharedConnections>,
    #[cfg(feature = "wal")]
    capture: Option<CaptureConfig>,
    #[cfg(feature = "source")]
    source: Option<Source>,
}

impl PgRelayBuilder {
    pub(super) fn new(database: PgConfig) -> Self {
        Self {
            database,
            name: "outbox-relay".to_owned(),
            routes: Vec::new(),
            destinations: Vec::new(),
            doorbell_fallback: Some(DOORBELL_FALLBACK),
            history: None,
            dead_letters: None,
            database_metrics: true,
            crash_detection: true,
            components: Components::default(),
            shared: None,
            #[cfg(feature = "wal")]
            capture: None,
            #[cfg(feature = "source")]
            source: None,
        }
    }

    /// Appends a route. Each event goes to the first route whose filter matches.
    #[must_use]
    pub fn route(mut self, config: RouteConfig, publisher: Arc<dyn Publisher>) -> Self {
        self.routes.push((config, publisher));
        self
    }

    /// Like [`route`](Self::route), with a route's name or its configuration, and any publisher.
    #[must_use]
    pub fn publish(self, route: impl Into<RouteConfig>, publisher: impl IntoPublisher) -> Self {
        self.route(route.into(), publisher.into_publisher())
    }

    /// Sets the relay's label in `outbox-relay status`. Default `outbox-relay`.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Describes a route's destination, without credentials. See [`PgStore::with_destination`].
    #[must_use]
    pub fn with_destination(mut self, route: impl Into<String>, description: impl Into<String>) -> Self {
        self.destinations.push((route.into(), description.into()));
        self
    }

    /// Wakes idle routes with `LISTEN`/`NOTIFY` (the doorbell), and polls for missed and scheduled events every
    /// `fallback`, from 10 ms to 365 days. This is the default, with 2 s.
    #[must_use]
    pub const fn with_doorbell(mut self, fallback: Duration) -> Self {
        self.doorbell_fallback = Some(fallback);
        self
    }

    /// Polls every [`RouteConfig::poll_interval`] instead. Scheduled events use the first route's interval.
    #[must_use]
    pub const fn without_doorbell(mut self) -> Self {
        self.doorbell_fallback = None;
        self
    }

    /// Retains published events for `keep`, from 1 hour to 36,500 days. By default they are deleted immediately.
    #[must_use]
    pub const fn with_history(mut self, keep: Duration, partition: Partition) -> Self {
        self.history = Some((keep, partition));
        self
    }

    /// Deletes dead letters after `keep`, from 1 hour to 36,500 days. By default they are kept indefinitely.
    /// Requires [extra privileges](Retention::with_dead_letters).
    #[must_use]
    pub const fn with_dead_letter_retention(mut self, keep: Duration) -> Self {
        self.dead_letters = Some(keep);
        self
    }

    /// Sets whether backlog and vacuum gauges are sampled, which uses one more connection. Default `true`.
    #[must_use]
    pub const fn with_database_metrics(mut self, enabled: bool) -> Self {
        self.database_metrics = enabled;
        self
    }

    /// Sets whether [crash detection](PgStore::with_crash_detection) is on, which uses one more connection. Default `true`.
    #[must_use]
    pub const fn with_crash_detection(mut self, enabled: bool) -> Self {
        self.crash_detection = enabled;
        self
    }

    /// Also copies events from the write-ahead log. See [`outbox_pg::wal`] for the one-time setup.
    #[cfg(feature = "wal")]
    #[must_use]
    pub fn with_capture(mut self, config: CaptureConfig) -> Self {
        self.capture = Some(config);
        self
    }

    /// Also receives events from a broker into the outbox.
    #[cfg(feature = "source")]
    #[doc(hidden)]
    #[must_use]
    pub fn with_source(mut self, source: Source) -> Self {
        self.components.add(source.health());
        self.components.source = Some(source.describe());
        self.source = Some(source);
        self
    }

    /// Includes another task in the relay's readiness, problems and metrics.
    #[must_use]
    pub fn with_component(mut self, component: Arc<dyn Component>) -> Self {
        self.components.add(component);
        self
    }

    pub(crate) fn sharing(mut self, connections: SharedConnections) -> Self {
        self.shared = Some(connections);
        self
    }

    /// Returns each route's name and publisher.
    pub(crate) fn publishers(&self) -> impl Iterator<Item = (String, Arc<dyn Publisher>)> {
        self.routes.iter().map(|(route, publisher)| (route.name.clone(), Arc::clone(publisher)))
    }

    pub(crate) const fn database(&self) -> &PgConfig {
        &self.database
    }

    #[cfg(feature = "source")]
    pub(crate) const fn source(&self) -> Option<&Source> {
        self.source.as_ref()
    }

    /// Builds the relay without connecting.
    ///
    /// # Errors
    /// Names the invalid setting, or every invalid route setting.
    pub fn build(mut self) -> Result<PgRelay, Errors<ConfigError>> {
        let single = |error| vec![error];
        let store = Arc::new(self.store().map_err(single)?);
        let retention = self.retention().map_err(single)?;
        let sampler = match &self.shared {
            Some(shared) => shared.sampler(&self.database).map_err(single)?,
            None => Sampler::new(&self.database).map_err(single)?,
        };
        let doorbell = self.doorbell_fallback.map(|fallback| Doorbell::new(&self.database, fallback));
        let doorbell = doorbell.transpose().map_err(single)?;
        #[cfg(feature = "wal")]
        let capture = self.capture().map_err(single)?;

        let mut relay = Relay::builder(Arc::<PgStore>::clone(&store));
        if let Some(interval) = self.doorbell_fallback.or(self.routes.first().map(|(route, _)| route.poll_interval)) {
            relay = relay.promoting_every(interval);
        }
        #[cfg(feature = "source")]
        if let Some(source) = &self.source {
            for (_, publisher) in &mut self.routes {
                *publisher = source.guard(Arc::clone(publisher));
            }
        }
        for (config, publisher) in self.routes {
            relay = match &doorbell {
                Some(doorbell) => relay.route_with_wakeup(config, publisher, doorbell.wakeup()),
                None => relay.route(config, publisher),
            };
        }
        let mut relay = relay.build().map_err(|errors| errors.into_iter().map(route_error).collect::<Vec<_>>())?;
        #[cfg(feature = "wal")]
        if let Some(capture) = &capture {
            self.components.add(Arc::new(capture.health()));
        }
        let components = Arc::new(std::mem::take(&mut self.components));
        relay.report_problems(Arc::<Components>::clone(&components));
        let health = PgRelayHealth {
            name: self.name.into(),
            is_sampled: self.database_metrics,
            components,
            relay: relay.health(),
            shutdown: CancellationToken::new(),
            doorbell: doorbell.as_ref().map(Doorbell::health),
            figures: sampler.latest(),
            retention: retention.as_ref().map(Retention::health),
            #[cfg(feature = "wal")]
            capture: capture.as_ref().map(Capture::health),
        };
        Ok(PgRelay {
            relay,
            store,
            doorbell,
            sampler: self.database_metrics.then_some(sampler),
            retention,
            #[cfg(feature = "wal")]
            capture,
            #[cfg(feature = "source")]
            source: self.source,
            health,
            #[cfg(feature = "admin")]
            database: self.database,
        })
    }

    fn store(&self) -> Result<PgStore, ConfigError> {
        // Ignore invalid routes here, because the engine's builder reports them.
        if let Ok(routes) = Routes::new(self.routes.iter().map(|(route, _)| (&route.name, route.filter.clone()))) {
            self.database.check_routes(&routes)?;
        }
        let mut store = match &self.shared {
            Some(shared) => shared.store(&self.database, &self.name)?,
            None => PgStore::new(&self.database, &self.name)?,
        };
        for (route, description) in &self.destinations {
            store = store.with_destination(route, description);
        }
        if self.crash_detection {
            store = store.with_crash_detection();
        }
        Ok(if self.history.is_some() { store.with_history() } else { store })
    }

    #[cfg(feature = "wal")]
    fn capture(&self) -> Result<Option<Capture>, ConfigError> {
        let capture = self.capture.as_ref().map(|config| Capture::new(&self.database, config));
        capture.transpose().map_err(|error| ConfigError::new(format!("capture.{}", error.field), error.problem))
    }

    fn retention(&self) -> Result<Option<Retention>, ConfigError> {
        if self.history.is_none() && self.dead_letters.is_none() {
            return Ok(None);
        }
        let mut retention = Retention::new(&self.database)?;
        if let Some((keep, partition)) = self.history {
            retention = retention.with_history(valid_period("history.keep", keep)?, partition);
        }
        if let Some(keep) = self.dead_letters {
            retention = retention.with_dead_letters(valid_period("dead_letters.keep", keep)?);
        }
        Ok(Some(retention))
    }
}

pub(crate) fn valid_period(field: &'static str, keep: Duration) -> Result<Duration, ConfigError> {
    if RETENTION_PERIODS.contains(&keep) {
        return Ok(keep);
    }
    Err(ConfigError::new(field, format!("must be 1h to 36500d, got {}", format_duration(keep))))
}

pub(crate) fn route_error(RouteError { route, error }: RouteError) -> ConfigError {
    let field = route.map_or_else(|| "route".to_owned(), |index| format!("route[{index}].{}", error.field));
    ConfigError::new(field, error.problem)
}
