//! The builder of a [`PgRelay`]. It collects the settings, and `assembly.rs` turns them into a relay.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use outbox_core::{ConfigError, Errors, IntoPublisher, Publisher};
use outbox_pg::queues::Queue;
use outbox_pg::unstable::ServerFence;
#[cfg(feature = "wal")]
use outbox_pg::wal::CaptureConfig;
use outbox_pg::{Partition, PgConfig, SharedConnections};
use tokio_util::sync::CancellationToken;

use super::PgRelay;
pub(crate) use super::assembly::WakeupMode;
use super::assembly::{Inherited, Recipient, Settings};
use super::destination::{Destination, queue_route, validated_queue};
use super::leftovers::{BuiltDrain, DrainFactory};
use super::role::Role;
use super::schema_claim::SchemaClaim;
use super::target::Target;
#[cfg(feature = "cli")]
pub(crate) use super::validation::RETENTION_PERIODS;
use crate::RouteConfig;
#[cfg(feature = "cli")]
use crate::problems::Subject;
use crate::problems::{Component, Components};
#[cfg(feature = "source")]
use crate::source::Source;

/// The default polling interval while the doorbell is listening. Polling is then a fallback for missed notifications.
pub(crate) const DOORBELL_FALLBACK: Duration = Duration::from_secs(2);

/// Builds a [`PgRelay`].
#[derive(Debug)]
pub struct PgRelayBuilder {
    settings: Settings,
    routes: Vec<(RouteConfig, Target)>,
    /// The tasks beside the routes whose problems count towards the relay's health.
    components: Components,
}

impl PgRelayBuilder {
    pub(super) fn new(database: PgConfig) -> Self {
        // The relays that deliver this relay's queues inherit these settings. All others are this relay's own.
        let defaults = Inherited {
            name: "outbox-relay".to_owned(),
            wakeup: WakeupMode::Doorbell { fallback: DOORBELL_FALLBACK },
            dead_letter_retention: None,
            database_metrics: true,
            crash_detection: true,
        };
        Self::inheriting(database, defaults, Role::Ordinary)
    }

    fn inheriting(database: PgConfig, inherited: Inherited, role: Role) -> Self {
        Self {
            settings: Settings::new(database, inherited, role),
            routes: Vec::new(),
            components: Components::default(),
        }
    }

    /// Sets how problems name the outbox.
    #[cfg(feature = "cli")]
    pub(crate) fn with_subject(mut self, subject: Subject) -> Self {
        self.settings.subject = Some(subject);
        self
    }

    /// Appends a route. Each event goes to the first route whose filter matches.
    ///
    /// `route` is a name or a [`RouteConfig`].
    #[must_use]
    pub fn publish(self, route: impl Into<RouteConfig>, publisher: impl IntoPublisher) -> Self {
        self.route_to(route.into(), Target::Publisher { publisher: publisher.into_publisher(), address: None })
    }

    /// Appends a route that sends every event to 1 to 16 destinations, like a [`FanOut`](crate::FanOut). Any of them
    /// can be [queued](Destination::queued).
    ///
    /// To turn a queue off, replace [`Destination::queued`] with [`Destination::new`] and keep the name. The relay goes
    /// on using the queue until it is empty, and publishes directly from then on.
    ///
    /// Keep this method until then, because a plain `FanOut` does not deliver a former queue.
    #[must_use]
    pub fn fan_out(self, route: impl Into<RouteConfig>, to: impl IntoIterator<Item = Destination>) -> Self {
        self.route_to(route.into(), Target::FanOut(to.into_iter().collect()))
    }

    pub(crate) fn route_to(mut self, config: RouteConfig, target: Target) -> Self {
        self.routes.push((config, target));
        self
    }

    /// Sets the relay's label in `outbox-relay status`. Default `outbox-relay`.
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.settings.inherited.name = name.into();
        self
    }

    /// Wakes idle routes with `LISTEN`/`NOTIFY` (the doorbell), and polls for missed and scheduled events every
    /// `fallback`, from 10 ms to 365 days. This is the default, with 2 s.
    #[must_use]
    pub const fn with_doorbell(mut self, fallback: Duration) -> Self {
        self.settings.inherited.wakeup = WakeupMode::Doorbell { fallback };
        self
    }

    /// Polls every [`RouteConfig::poll_interval`] instead. Scheduled events use the first route's interval.
    #[must_use]
    pub const fn without_doorbell(mut self) -> Self {
        self.settings.inherited.wakeup = WakeupMode::Poll;
        self
    }

    /// Retains published events for `keep`, from 1 hour to 36,500 days. By default they are deleted immediately.
    ///
    /// All relays of the outbox record the history if one does, and the longest `keep` applies. Shortening it or
    /// turning it off takes effect a day after the last relay with the old setting has stopped.
    #[must_use]
    pub const fn with_history(mut self, keep: Duration, partition: Partition) -> Self {
        self.settings.history = Some((keep, partition));
        self
    }

    /// Deletes dead letters after `keep`, from 1 hour to 36,500 days. By default they are kept indefinitely.
    /// Requires [extra privileges](outbox_pg::Retention::with_dead_letters).
    #[must_use]
    pub const fn with_dead_letter_retention(mut self, keep: Duration) -> Self {
        self.settings.inherited.dead_letter_retention = Some(keep);
        self
    }

    /// Sets whether backlog and vacuum gauges are sampled, which uses one more connection. Default `true`.
    #[must_use]
    pub const fn with_database_metrics(mut self, enabled: bool) -> Self {
        self.settings.inherited.database_metrics = enabled;
        self
    }

    /// Sets whether [crash detection](outbox_pg::PgStore::with_crash_detection) is on, which uses one more connection.
    /// Default `true`.
    #[must_use]
    pub const fn with_crash_detection(mut self, enabled: bool) -> Self {
        self.settings.inherited.crash_detection = enabled;
        self
    }

    /// Also copies events from the write-ahead log. See [`outbox_pg::wal`] for the one-time setup.
    #[cfg(feature = "wal")]
    #[must_use]
    pub fn with_capture(mut self, config: CaptureConfig) -> Self {
        self.settings.capture = Some(config);
        self
    }

    /// Also receives events from a broker into the outbox.
    #[cfg(feature = "source")]
    #[doc(hidden)]
    #[must_use]
    pub fn with_source(mut self, source: Source) -> Self {
        self.components.add(source.health());
        self.settings.role = Role::Consumer { source: Box::new(source), claim: SchemaClaim::default() };
        self
    }

    /// Declares that the routes call Rust handlers in this process, in addition to `with_source`. The route sets
    /// `fence` to the database server that it reads from, and the handlers commit only on that server.
    #[doc(hidden)]
    #[must_use]
    pub fn for_consumer(mut self, fence: ServerFence) -> Self {
        self.settings.recipient = Recipient::RustHandlers { fence };
        self
    }

    /// Includes another task in the relay's readiness, problems and metrics.
    #[must_use]
    pub fn with_component(mut self, component: Arc<dyn Component>) -> Self {
        self.components.add(component);
        self
    }

    /// Uses these connections instead of opening its own.
    pub(crate) fn with_shared_connections(mut self, connections: SharedConnections) -> Self {
        self.settings.shared_connections = Some(connections);
        self
    }

    /// Returns every publisher with the name of its route. A route that fans out has several.
    pub(crate) fn publishers(&self) -> impl Iterator<Item = (String, Arc<dyn Publisher>)> {
        self.routes.iter().flat_map(|(route, target)| {
            target.publishers().into_iter().map(|publisher| (route.name.clone(), publisher))
        })
    }

    /// Returns the queue of each queued destination, with the builder of the relay that delivers it.
    pub(crate) fn queue_relays(&self) -> Result<Vec<(Queue, Self)>, ConfigError> {
        // A queue's name must be unique: it may occur only once among these.
        let route_names = self.routes.iter().map(|(route, _)| route.name.as_str());
        let destination_names = self.named_destinations().map(|(_, destination)| destination.name.as_str());
        let names_in_use: Vec<&str> = route_names.chain(destination_names).collect();

        let mut relays = Vec::new();
        for (route, destination) in self.named_destinations() {
            if !destination.is_queued {
                continue;
            }

            let queue =
                validated_queue(&self.settings.database.schema, &destination.name, names_in_use.iter().copied())
                    .map_err(|error| ConfigError::new("destination.name", error.problem))?;
            let relay = self.settings_for_queue(&queue, route, destination).builder();
            relays.push((queue, relay));
        }

        Ok(relays)
    }

    /// Returns a drain factory for each direct destination, by its name. A factory is called only if the destination
    /// turns out to have a former queue to empty.
    fn drain_factories(&self) -> HashMap<String, DrainFactory> {
        let mut factories: HashMap<String, DrainFactory> = HashMap::new();

        for (route, destination) in self.named_destinations() {
            // Several routes may have a direct destination of one name. The drain uses the first.
            if destination.is_queued || factories.contains_key(&destination.name) {
                continue;
            }
            // If the name is not valid for a queue, the destination cannot have had one.
            let Ok(queue) = Queue::new(&self.settings.database.schema, &destination.name) else { continue };

            let settings = self.settings_for_queue(&queue, route, destination);
            factories.insert(destination.name.clone(), Box::new(move |stop| settings.new_drain(stop)));
        }

        factories
    }

    /// Derives the settings of the relay that delivers a destination's queue from this relay's settings.
    fn settings_for_queue(&self, queue: &Queue, route: &RouteConfig, destination: &Destination) -> QueueRelaySettings {
        QueueRelaySettings {
            database: self.settings.database.clone().with_schema(queue.schema().clone()),
            inherited: self.settings.inherited.clone(),
            consumer_claim: self.settings.role.consumer_claim().cloned(),
            route: queue_route(route, &destination.name),
            publisher: Arc::clone(&destination.publisher),
        }
    }

    /// Returns the destinations of the routes that fan out, each with its route.
    fn named_destinations(&self) -> impl Iterator<Item = (&RouteConfig, &Destination)> {
        self.routes
            .iter()
            .flat_map(|(route, target)| target.destinations().iter().map(move |destination| (route, destination)))
    }

    pub(crate) const fn database(&self) -> &PgConfig {
        &self.settings.database
    }

    #[cfg(feature = "source")]
    pub(crate) const fn source(&self) -> Option<&Source> {
        self.settings.role.source()
    }

    /// Builds the relay without connecting.
    ///
    /// # Errors
    /// Names the invalid setting, or every invalid route setting.
    pub fn build(self) -> Result<PgRelay, Errors<ConfigError>> {
        let has_queues = self.named_destinations().any(|(_, destination)| destination.is_queued);
        if has_queues {
            let problem =
                "is queued, so it needs a relay of its own; pass this builder to `Service::builder().relay(…)`";
            return Err(vec![ConfigError::new("destination", problem)].into());
        }

        self.build_main_relay()
    }

    /// Builds the relay even if it has queued destinations. The caller must also run the
    /// [`queue_relays`](Self::queue_relays), or nothing delivers their queues.
    pub(crate) fn build_main_relay(self) -> Result<PgRelay, Errors<ConfigError>> {
        let drain_factories = self.drain_factories();
        Ok(self.settings.assemble(self.routes, self.components, drain_factories)?)
    }
}

/// The settings of the relay that delivers one destination's queue. That relay keeps no history, because the main
/// outbox already does.
struct QueueRelaySettings {
    database: PgConfig,
    inherited: Inherited,
    /// Set if the queue is a consumer's. The relay then delivers nothing until that consumer has claimed its schema.
    consumer_claim: Option<SchemaClaim>,
    route: RouteConfig,
    publisher: Arc<dyn Publisher>,
}

impl QueueRelaySettings {
    fn builder(&self) -> PgRelayBuilder {
        let role = Role::of_queue_relay(self.consumer_claim.clone());
        let mut builder = PgRelayBuilder::inheriting(self.database.clone(), self.inherited.clone(), role);
        builder.settings.is_queue = true;
        builder.publish(self.route.clone(), Arc::clone(&self.publisher))
    }

    /// Creates a drain that runs until `stop` is cancelled.
    fn new_drain(&self, stop: CancellationToken) -> Option<BuiltDrain> {
        // The main relay was built from the same settings, so this is not expected to fail.
        let mut drain = self.builder().build().ok()?;

        // The main relay goes on using the publisher after the drain has ended.
        drain.engine.leave_publishers_open();

        // The result is dropped, because the engine logs a failure and the relay's health shows it.
        let health = drain.health();
        let run = drain.run(stop.cancelled_owned()).map(drop).boxed();
        Some(BuiltDrain { health, run })
    }
}
