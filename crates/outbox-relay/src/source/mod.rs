//! Receives events from a broker into a relay's outbox, which is then a *local queue*.
//!
//! This is the intake of both the binary's `[source]` and `outbox-consumer`, which is the way to use it from Rust. It
//! is not a stable interface.

mod admission;
mod clash;
mod decoder;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod health;
mod intake;
mod misfits;
mod redriven;
mod store;
mod upkeep;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use outbox_core::{ConfigError, Publisher, Subscriber, TypeNames};
use outbox_pg::PgConfig;
use outbox_pg::inbox::{DEFAULT_RETENTION, HandlerPool, Inbox, LocalQueue, MIN_RETENTION, Replicas, SchemaClaim};
use tokio_util::sync::CancellationToken;

use self::admission::Gate;
pub use self::admission::{Admission, Counts};
use self::decoder::Decoder;
pub use self::decoder::Mapping;
pub use self::decoder::id::derived_id;
pub use self::health::IntakeHealth;
use self::intake::Intake;
use self::redriven::Redecoder;
use self::store::Store;
use self::upkeep::Upkeep;

/// Leaves room for `consumer_` in a schema name.
const MAX_NAME_BYTES: usize = 50;

pub(crate) const DEFAULT_MAX_BACKLOG: u64 = 50_000;

/// The aggregate type and event type under which an undecodable message is stored.
const UNDECODABLE: TypeNames = ("undecodable", "undecodable");

/// The settings of an intake.
pub struct SourceConfig {
    /// The label in logs and metrics.
    pub name: String,
    /// Events are deduplicated per this name. Default: `name`.
    pub inbox_name: String,
    pub subscriber: Box<dyn Subscriber>,
    /// Identifies where the routes deliver, without secrets. `None` if the handlers are in this process.
    pub handler: Option<String>,
    pub mapping: Option<Mapping>,
    /// Without one, events of every type are stored.
    pub admission: Option<Arc<dyn Admission>>,
    pub inbox: Inbox,
    /// How long the inbox keeps event IDs.
    pub retention: Option<Duration>,
    /// Receiving pauses while the queue holds this many events.
    pub max_backlog: u64,
    /// Whether startup creates and upgrades the tables.
    pub migrates: bool,
}

impl SourceConfig {
    pub fn new(name: String, subscriber: Box<dyn Subscriber>) -> Self {
        Self {
            inbox_name: name.clone(),
            name,
            subscriber,
            handler: None,
            mapping: None,
            admission: None,
            inbox: Inbox::default(),
            retention: Some(DEFAULT_RETENTION),
            max_backlog: DEFAULT_MAX_BACKLOG,
            migrates: true,
        }
    }

    /// Returns every invalid setting.
    #[must_use]
    pub fn problems(&self) -> Vec<ConfigError> {
        problems(&self.name, self.max_backlog, self.retention)
    }
}

pub(crate) fn problems(name: &str, max_backlog: u64, retention: Option<Duration>) -> Vec<ConfigError> {
    let is_name = (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'));
    let rules = [
        (is_name, "name", "must have 1 to 50 lowercase letters, digits, `_` or `-`"),
        (max_backlog > 0, "max_backlog", "must be at least 1"),
        (retention.is_none_or(|keep| keep >= MIN_RETENTION), "inbox_retention", "must be at least 14 days"),
    ];
    let broken = rules.into_iter().filter(|(holds, ..)| !holds);
    broken.map(|(_, field, problem)| ConfigError::new(field, problem)).collect()
}

impl fmt::Debug for SourceConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceConfig").field("name", &self.name).finish_non_exhaustive()
    }
}

/// An intake that is ready to run beside a relay.
#[derive(Debug)]
pub struct Source {
    /// The mutex keeps a relay `Sync`, which a subscriber need not be.
    intake: Mutex<Intake>,
    upkeep: Upkeep,
    gate: Arc<Gate>,
    pool: Arc<HandlerPool>,
    queue: LocalQueue,
    health: Arc<IntakeHealth>,
}

impl Source {
    /// Creates the intake of the outbox in `database`, without connecting.
    ///
    /// # Errors
    /// Fails if the connection string is invalid.
    pub fn new(database: &PgConfig, config: SourceConfig) -> Result<Self, ConfigError> {
        let pool = Arc::new(HandlerPool::for_intake(database)?);
        let queue = LocalQueue::new(&config.inbox, &config.inbox_name, database.schema.clone());
        let decoder = Decoder::new(config.subscriber.subscription(), config.subscriber.decoding(), config.mapping);
        let gate = Arc::new(Gate { decoder, admission: config.admission.clone() });
        let health = Arc::new(IntakeHealth::new(&config.name));
        let store = Store::new(Arc::clone(&pool), queue.clone());
        let subscription = config.subscriber.subscription();
        let schema_claim = subscription.as_deref().map(|subscription| {
            SchemaClaim::new(database.schema.clone(), &config.name, subscription, config.handler.as_deref())
        });
        let intake = Intake::new(config.subscriber, Arc::clone(&gate), config.max_backlog, store, Arc::clone(&health));
        let upkeep = Upkeep {
            name: config.inbox_name,
            pool: Arc::clone(&pool),
            schema: database.schema.clone(),
            admission: config.admission,
            replicas: Replicas::new(&config.inbox),
            subscription,
            schema_claim,
            inbox: config.inbox,
            migrates: config.migrates,
            retention: config.retention,
            health: Arc::clone(&health),
        };
        Ok(Self { intake: Mutex::new(intake), upkeep, gate, pool, queue, health })
    }

    #[must_use]
    pub fn health(&self) -> Arc<IntakeHealth> {
        Arc::clone(&self.health)
    }

    pub(crate) fn subscriber_mut(&mut self) -> &mut dyn Subscriber {
        self.intake.get_mut().unwrap_or_else(PoisonError::into_inner).subscriber_mut()
    }

    /// Names the source and its subscription for operators.
    pub(crate) fn describe(&self) -> String {
        let subscription = self.upkeep.subscription.as_deref().unwrap_or("its subscriber");
        format!("{}, from {subscription}", self.health.name)
    }

    /// Returns why the two must not both run, if they would split one subscription between different names.
    pub(crate) fn conflict_with(&self, other: &Self) -> Option<String> {
        let subscription = self.upkeep.subscription.as_ref()?;
        let is_split =
            other.upkeep.subscription.as_ref() == Some(subscription) && other.upkeep.name != self.upkeep.name;
        is_split.then(|| upkeep::conflict(&other.upkeep.name, subscription))
    }

    /// Wraps the publisher of a route, so that redriven undecodable messages are decoded again instead of published.
    /// A consumer with a handler for such messages receives them as they are.
    pub(crate) fn guard(&self, inner: Arc<dyn Publisher>) -> Arc<dyn Publisher> {
        if self.gate.admission.as_ref().is_some_and(|admission| admission.handled().contains(&UNDECODABLE)) {
            return inner;
        }
        Arc::new(Redecoder {
            inner,
            gates: vec![Arc::clone(&self.gate)],
            health: Arc::clone(&self.health),
            pool: Arc::clone(&self.pool),
            queue: self.queue.clone().without_named_statements(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Returns why this source would be refused its schema if it started now.
    #[cfg(feature = "cli")]
    pub(crate) async fn refusal(&self) -> Result<Option<String>, String> {
        Box::pin(self.upkeep.refusal()).await
    }

    /// Returns once the tables exist and the schema is claimed, retrying through outages. Never returns if the schema
    /// belongs to another consumer, so no route may start before it does.
    pub(crate) async fn prepare(&self) {
        self.upkeep.prepare().await;
    }

    /// Receives until `stop`, then acknowledges the current batch and leaves the subscription.
    pub(crate) async fn run(self, stop: &CancellationToken) {
        let intake = self.intake.into_inner().unwrap_or_else(PoisonError::into_inner);
        tokio::join!(
            intake.run(stop),
            stop.run_until_cancelled(self.upkeep.purge()),
            stop.run_until_cancelled(self.upkeep.announce())
        );
        self.upkeep.release().await;
    }
}
