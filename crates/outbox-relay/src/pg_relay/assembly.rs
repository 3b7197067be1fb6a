//! Turns the settings that a builder has collected into a `PgRelay`: its store, its delivery engine, its background
//! jobs and its health handle. Nothing here connects.
//!
//! # Failovers under a consumer
//!
//! A database failover can undo what a consumer's handler has committed, and so bring its event back. A consumer's
//! routes have two safeguards against that:
//! - A fence lets a route delete events only on the server from which it has last read, and Rust handlers commit only
//!   there.
//! - After a failure, a route reads the outbox again, so that no later event overtakes one that has come back.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Publisher, Routes};
use outbox_pg::queues::Queues;
use outbox_pg::unstable::ServerFence;
#[cfg(feature = "wal")]
use outbox_pg::wal::{Capture, CaptureConfig};
use outbox_pg::{Doorbell, Partition, PgConfig, PgStore, Retention, Sampler, SharedConnections};
use tokio_util::sync::CancellationToken;

use super::health::PgRelayHealth;
use super::leftovers::{DrainFactory, Leftovers};
use super::role::Role;
use super::spans::with_spans;
use super::target::Target;
use super::validation::{check_retention_period, route_error};
use super::{BackgroundJobs, PgRelay};
use crate::problems::destinations::DestinationWatch;
use crate::problems::{Components, Subject};
use crate::{Relay, RouteConfig, RouteError};

/// A relay's settings, apart from its routes and components.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) database: PgConfig,
    pub(super) inherited: Inherited,
    /// Where the events come from. A consumer's own relay has a `source()`. Both that relay and the relays of its
    /// queues `belongs_to_consumer()`, and get the safeguards against failovers.
    pub(super) role: Role,
    /// Whether the outbox is a destination's queue.
    pub(super) is_queue: bool,
    /// Where the events go. A consumer can have either kind of recipient.
    pub(super) recipient: Recipient,
    pub(super) history: Option<(Duration, Partition)>,
    /// Set if the relay shares its connections with the other relays of a service.
    pub(super) shared_connections: Option<SharedConnections>,
    /// How problems and printed commands name the outbox.
    pub(super) subject: Option<Subject>,
    /// Set if the relay also copies events from the write-ahead log.
    #[cfg(feature = "wal")]
    pub(super) capture: Option<CaptureConfig>,
}

impl Settings {
    pub(super) const fn new(database: PgConfig, inherited: Inherited, role: Role) -> Self {
        Self {
            database,
            inherited,
            role,
            is_queue: false,
            recipient: Recipient::Publishers,
            history: None,
            shared_connections: None,
            subject: None,
            #[cfg(feature = "wal")]
            capture: None,
        }
    }

    /// Builds the relay. `drain_factories` has an entry for each destination that may have a leftover.
    pub(super) fn assemble(
        self,
        routes: Vec<(RouteConfig, Target)>,
        user_components: Components,
        drain_factories: HashMap<String, DrainFactory>,
    ) -> Result<PgRelay, Vec<ConfigError>> {
        let parts = self.build_parts(&routes, drain_factories).map_err(|error| vec![error])?;
        let routes = self.build_routes(routes, &parts.queues).map_err(|error| vec![error])?;

        // This component warns when a publisher reports that its destination is nearly full or unsafe.
        let destination_watch = DestinationWatch::new(routes.iter().map(|route| (&route.config, &route.publisher)));
        let mut engine = self.build_engine(routes, &parts)?;

        // The engine will store the components' problems in the database, where `outbox-relay status` finds them.
        let components = all_components(user_components, &parts, &destination_watch);
        engine.report_problems(Arc::<Components>::clone(&components));

        let stop = CancellationToken::new();
        let health = self.build_health(&engine, &parts, components, stop.clone());

        Ok(PgRelay {
            engine,
            store: parts.store,
            leftovers: parts.leftovers,
            jobs: BackgroundJobs {
                destination_watch,
                doorbell: parts.doorbell,
                sampler: if self.inherited.database_metrics { Some(parts.sampler) } else { None },
                retention: parts.retention,
                #[cfg(feature = "wal")]
                capture: parts.capture,
            },
            role: self.role,
            stop,
            health,
            #[cfg(feature = "admin")]
            database: self.database,
        })
    }

    fn build_parts(
        &self,
        routes: &[(RouteConfig, Target)],
        drain_factories: HashMap<String, DrainFactory>,
    ) -> Result<Parts, ConfigError> {
        let mut store = self.build_store(routes)?;
        let queues = register_destinations(&mut store, routes)?;
        if self.is_queue {
            store.mark_as_queue();
        }

        #[cfg(feature = "source")]
        if let Some(source) = self.role.source() {
            // The source uses the store's idle connections for its periodic checks.
            source.share_connections_of(&store);
        }

        let retention = self.build_retention(&store)?;
        Ok(Parts {
            store: Arc::new(store),
            leftovers: Arc::new(Leftovers::new(Arc::clone(&queues), drain_factories)),
            queues,
            retention,
            sampler: self.build_sampler()?,
            doorbell: self.build_doorbell()?,
            #[cfg(feature = "wal")]
            capture: self.build_capture()?,
        })
    }

    /// Gives each route its final settings and publisher.
    fn build_routes(
        &self,
        routes: Vec<(RouteConfig, Target)>,
        queues: &Arc<Queues>,
    ) -> Result<Vec<EngineRoute>, ConfigError> {
        let mut built = Vec::new();

        for (index, (mut config, target)) in routes.into_iter().enumerate() {
            let mut publisher = target
                .into_publisher(&config, queues)
                .map_err(|error| route_error(RouteError { route: Some(index), error }))?;

            #[cfg(feature = "source")]
            if let Some(source) = self.role.source() {
                publisher = source.intercept(&config.name, publisher);
            }

            // Rust handlers open their own tracing spans.
            if matches!(self.recipient, Recipient::Publishers) {
                publisher = with_spans(publisher, &config.name);
            }

            // With the doorbell, the route uses this interval only to look for operators' changes to waiting events.
            if let WakeupMode::Doorbell { fallback } = self.inherited.wakeup {
                config.poll_interval = config.poll_interval.max(fallback);
            }

            // A failover can bring an event back, which later events must not overtake.
            config.reads_after_failure = self.role.belongs_to_consumer();
            built.push(EngineRoute { config, publisher });
        }

        Ok(built)
    }

    fn build_engine(&self, routes: Vec<EngineRoute>, parts: &Parts) -> Result<Relay, Vec<ConfigError>> {
        let mut builder = Relay::builder(Arc::<PgStore>::clone(&parts.store));

        // The engine promotes scheduled events that are due (moves them to the outbox) as often as the relay polls.
        let promotion_interval = match self.inherited.wakeup {
            WakeupMode::Doorbell { fallback } => Some(fallback),
            WakeupMode::Poll => routes.first().map(|route| route.config.poll_interval),
        };
        if let Some(interval) = promotion_interval {
            builder = builder.promoting_every(interval);
        }

        // Both calls add the route. Without the doorbell to wake it, it polls.
        for EngineRoute { config, publisher } in routes {
            builder = match &parts.doorbell {
                Some(doorbell) => builder.route_with_wakeup(config, publisher, doorbell.wakeup()),
                None => builder.publish(config, publisher),
            };
        }

        builder.build().map_err(|errors| errors.into_iter().map(route_error).collect())
    }

    fn build_health(
        &self,
        engine: &Relay,
        parts: &Parts,
        components: Arc<Components>,
        stop: CancellationToken,
    ) -> PgRelayHealth {
        let subject = match self.recipient {
            Recipient::Publishers => self.subject.clone(),
            // Such a consumer has no configuration file that names it, so its name is derived from its schema.
            Recipient::RustHandlers { .. } => Subject::of_consumer_schema(self.database.schema.as_str()),
        };

        PgRelayHealth {
            name: self.inherited.name.as_str().into(),
            subject: subject.map(Arc::new),
            has_database_metrics: self.inherited.database_metrics,
            components,
            relay: engine.health(),
            shutdown: stop,
            doorbell: parts.doorbell.as_ref().map(Doorbell::health),
            sample_handle: parts.sampler.latest(),
            retention: parts.retention.as_ref().map(Retention::health),
            #[cfg(feature = "wal")]
            capture: parts.capture.as_ref().map(Capture::health),
        }
    }

    fn build_store(&self, routes: &[(RouteConfig, Target)]) -> Result<PgStore, ConfigError> {
        // Ignore invalid routes here, because the engine's builder reports them.
        let filters = routes.iter().map(|(route, _)| (&route.name, route.filter.clone()));
        if let Ok(valid_routes) = Routes::new(filters) {
            self.database.check_routes(&valid_routes)?;
        }

        let mut store = match &self.shared_connections {
            Some(shared) => shared.store(&self.database, &self.inherited.name)?,
            None => PgStore::new(&self.database, &self.inherited.name)?,
        };

        // Fence the routes, so that after a failover they delete no event that has come back.
        if self.role.belongs_to_consumer() {
            for (route, _) in routes {
                store = store.with_server_fence(&route.name, self.recipient.fence_for_route());
            }
        }

        if self.inherited.crash_detection {
            store = store.with_crash_detection();
        }
        if self.history.is_some() {
            store = store.with_history();
        }

        Ok(store)
    }

    fn build_retention(&self, store: &PgStore) -> Result<Option<Retention>, ConfigError> {
        if self.history.is_none() && self.inherited.dead_letter_retention.is_none() {
            return Ok(None);
        }

        let mut retention = Retention::new(&self.database)?.with_store(store);
        if let Some((keep, partition)) = self.history {
            check_retention_period("history.keep", keep)?;
            retention = retention.with_history(keep, partition);
        }
        if let Some(keep) = self.inherited.dead_letter_retention {
            check_retention_period("dead_letters.keep", keep)?;
            retention = retention.with_dead_letters(keep);
        }

        Ok(Some(retention))
    }

    fn build_sampler(&self) -> Result<Sampler, ConfigError> {
        match &self.shared_connections {
            Some(shared) => shared.sampler(&self.database),
            None => Sampler::new(&self.database),
        }
    }

    fn build_doorbell(&self) -> Result<Option<Doorbell>, ConfigError> {
        match self.inherited.wakeup {
            WakeupMode::Doorbell { fallback } => Ok(Some(Doorbell::new(&self.database, fallback)?)),
            WakeupMode::Poll => Ok(None),
        }
    }

    #[cfg(feature = "wal")]
    fn build_capture(&self) -> Result<Option<Capture>, ConfigError> {
        let Some(config) = &self.capture else { return Ok(None) };

        match Capture::new(&self.database, config) {
            Ok(capture) => Ok(Some(capture)),
            Err(error) => Err(ConfigError::new(format!("capture.{}", error.field), error.problem)),
        }
    }
}

/// The settings that a relay passes on to the relays that deliver its queues.
#[derive(Debug, Clone)]
pub(super) struct Inherited {
    pub(super) name: String,
    pub(super) wakeup: WakeupMode,
    pub(super) dead_letter_retention: Option<Duration>,
    pub(super) database_metrics: bool,
    pub(super) crash_detection: bool,
}

/// What a relay's routes pass their events to.
#[derive(Debug)]
pub(super) enum Recipient {
    /// Brokers or webhooks.
    Publishers,
    /// The handlers of a consumer, which run in this process.
    RustHandlers { fence: ServerFence },
}

impl Recipient {
    /// Returns the fence that a route shares with its handlers, or else a new one for that route alone.
    fn fence_for_route(&self) -> ServerFence {
        match self {
            Self::RustHandlers { fence } => fence.clone(),
            Self::Publishers => ServerFence::default(),
        }
    }
}

/// How an idle route learns of new events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WakeupMode {
    /// From commit notifications. In case it misses one, it also polls every `fallback`.
    Doorbell {
        fallback: Duration,
    },
    Poll,
}

/// The store and the background jobs that surround a relay's engine.
struct Parts {
    store: Arc<PgStore>,
    /// Runs the drains.
    leftovers: Arc<Leftovers>,
    queues: Arc<Queues>,
    retention: Option<Retention>,
    /// Counts the backlog periodically, for the metrics. If those are off, it never runs, and its counts stay empty.
    sampler: Sampler,
    /// Wakes idle routes when an event commits.
    doorbell: Option<Doorbell>,
    #[cfg(feature = "wal")]
    capture: Option<Capture>,
}

/// A route as the engine gets it, with one publisher for all of its destinations.
struct EngineRoute {
    config: RouteConfig,
    publisher: Arc<dyn Publisher>,
}

/// Tells the store about every destination of the routes. Returns the queues that it sets up for them.
fn register_destinations(store: &mut PgStore, routes: &[(RouteConfig, Target)]) -> Result<Arc<Queues>, ConfigError> {
    let destinations = routes.iter().flat_map(|(route, target)| target.describe_for_store(&route.name)).collect();
    store.set_destinations(destinations)
}

/// Appends the relay's own components to the user's.
fn all_components(
    mut components: Components,
    parts: &Parts,
    destination_watch: &Arc<DestinationWatch>,
) -> Arc<Components> {
    components.add(Arc::<Leftovers>::clone(&parts.leftovers));
    #[cfg(feature = "wal")]
    if let Some(capture) = &parts.capture {
        components.add(Arc::new(capture.health()));
    }
    components.add(Arc::<DestinationWatch>::clone(destination_watch));

    Arc::new(components)
}
