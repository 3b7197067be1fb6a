//! Receives events from a broker into a relay's outbox, which is then a *local queue*.
//!
//! This is the receiving side of both the binary's `[source]` and `outbox-consumer`, which is the way to use it from
//! Rust. It is not a stable interface. The relay first calls `claim_schema` on a [`Source`], and then `run`.
//!
//! - An *intake* receives, stores and acknowledges the messages of one subscription.
//! - Its *gate* decodes them, and skips those that no handler wants.
//! - The *upkeep* does the remaining database work. It creates the tables, purges old event IDs, and *claims* the
//!   schema and the subscriptions, so that no other consumer uses them.

mod admission;
mod claims;
mod clash;
mod config;
mod database;
mod decoder;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod health;
mod inserter;
mod intake;
mod known_ids;
mod misfits;
mod order;
mod redriven;
mod room;
#[cfg(test)]
mod simulation;
mod stall_check;
mod store;
pub(crate) mod stranded;
mod subscription;
mod tables;
mod tracker;
mod upkeep;
mod variants;

use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::join_all;
use outbox_core::{BrokerObject, ConfigError, KnownUse, Provision, ProvisionError, Publisher, Subscriber, TypeNames};
use outbox_pg::inbox::{HandlerPool, LocalQueue, SubscriptionKey};
use outbox_pg::{PgConfig, PgStore};
use tokio_util::sync::CancellationToken;

use self::admission::Gate;
pub use self::admission::{Admission, Counts};
pub(crate) use self::claims::SchemaAccess;
use self::claims::subscription_conflict;
pub use self::config::SourceConfig;
#[cfg(feature = "cli")]
pub(crate) use self::config::{DEFAULT_MAX_BACKLOG, MAX_SUBSCRIPTIONS, problems};
use self::decoder::Decoder;
pub use self::decoder::function::Mapping;
pub use self::decoder::id::derived_id;
pub use self::health::IntakeHealth;
#[cfg(feature = "cli")]
pub(crate) use self::health::gap_problem;
use self::intake::Intake;
use self::redriven::Redecoder;
use self::store::Store;
use self::subscription::SubscriptionHealth;
#[cfg(feature = "cli")]
pub(crate) use self::subscription::{FAILOVER_CAN_LOSE, POSITIONS_UNUSABLE};
pub(crate) use self::tables::Tables;
use self::tracker::SubscriptionNames;
use self::upkeep::Upkeep;

/// The aggregate type and event type under which an undecodable message is stored.
const UNDECODABLE: TypeNames = ("undecodable", "undecodable");

/// The receiving side of a consumer, ready to run beside a relay.
#[derive(Debug)]
pub struct Source {
    /// The name under which events are deduplicated. Sources with the same one belong to the same consumer.
    inbox_name: String,
    /// The names of those subscriptions that have one.
    subscription_names: Vec<String>,
    /// The tables to create. `None` if the user creates them.
    tables: Option<Tables>,
    /// Whether the consumer has a handler for undecodable messages.
    handles_undecodable: bool,

    /// One per subscription. The mutex is never locked. It only makes `Source` `Sync`, although a subscriber is not.
    intakes: Mutex<Vec<Intake>>,
    /// The gate of each intake.
    gates: Vec<Arc<Gate>>,
    upkeep: Upkeep,
    queue: LocalQueue,
    health: Arc<IntakeHealth>,

    /// Opens the connections for everything but the intakes. Despite its type, it serves no handler.
    pool: Arc<HandlerPool>,
    /// Each opens the connection of one intake. A pool times the failover checks of a single connection, so the intakes
    /// cannot share one.
    intake_pools: Vec<Arc<HandlerPool>>,
}

impl Source {
    /// Creates a source that stores into the outbox in `database`, without connecting.
    ///
    /// # Errors
    /// Fails if the connection string is invalid.
    pub fn new(database: &PgConfig, mut config: SourceConfig) -> Result<Self, ConfigError> {
        let pool = Arc::new(HandlerPool::for_intake(database)?);
        let queue = LocalQueue::new(&config.inbox, &config.inbox_name, database.schema.clone());
        let subscribers = std::mem::take(&mut config.subscribers);
        let subscription_names: Vec<String> = subscribers.iter().filter_map(Subscriber::subscription).collect();

        let mut intakes = Vec::new();
        let mut intake_pools = Vec::new();
        for (index, subscriber) in subscribers.into_iter().enumerate() {
            let intake_pool = Arc::new(HandlerPool::for_intake(database)?);
            intakes.push(build_intake(subscriber, index, &subscription_names, &intake_pool, &queue, &config));
            intake_pools.push(intake_pool);
        }
        let gates = intakes.iter().map(Intake::gate).collect();
        let subscriptions: Vec<Arc<SubscriptionHealth>> = intakes.iter().map(Intake::health).collect();

        let tables = if config.migrates {
            Some(Tables { schema: database.schema.clone(), inbox: config.inbox.clone() })
        } else {
            None
        };
        let upkeep = Upkeep::new(&config, &database.schema, tables.clone(), Arc::clone(&pool), &subscriptions);
        let health = IntakeHealth { name: config.name, subscriptions, stranded: Arc::clone(&upkeep.stranded) };

        Ok(Self {
            inbox_name: config.inbox_name,
            subscription_names,
            tables,
            handles_undecodable: config.admission.is_some_and(|admission| admission.handled().contains(&UNDECODABLE)),
            intakes: Mutex::new(intakes),
            gates,
            upkeep,
            queue,
            health: Arc::new(health),
            pool,
            intake_pools,
        })
    }

    #[must_use]
    pub fn health(&self) -> Arc<IntakeHealth> {
        Arc::clone(&self.health)
    }

    /// Makes the pools borrow idle database connections from the relay's `store`, to renew the claims and to check the
    /// stored positions. An idle consumer then needs no connection of its own.
    pub(crate) fn borrow_from(&self, store: &PgStore) {
        for pool in &self.intake_pools {
            pool.borrow_from(store);
        }
        self.pool.borrow_from(store);
    }

    /// Returns the tables to migrate, or `None` if the user creates them.
    pub(crate) fn tables(&self) -> Option<Tables> {
        self.tables.clone()
    }

    /// Creates what the subscriptions need at the broker. `route_objects` is what the service's routes have created.
    pub(crate) async fn provision(&mut self, route_objects: &[BrokerObject]) -> Result<(), ProvisionError> {
        for intake in self.intakes.get_mut().unwrap_or_else(PoisonError::into_inner) {
            // RabbitMQ's subscriber binds its queue to all events, unless the consumer has received from it before.
            // This runs at every start, so a database outage counts as "has received": it must not widen a narrower
            // binding. The query runs only if the subscriber awaits it.
            let has_received_query = async { store::has_received(&self.pool, &self.queue).await.unwrap_or(true) };

            let known_use = KnownUse { of_routes: route_objects, has_received: Box::pin(has_received_query) };
            intake.subscriber_mut().provision_with(Provision::Create, known_use).await?;
        }
        Ok(())
    }

    /// Whether the consumer has ever received a message.
    #[cfg(feature = "cli")]
    pub(crate) async fn has_received(&self) -> Result<bool, String> {
        store::has_received(&self.pool, &self.queue).await.map_err(|error| error.to_string())
    }

    /// Returns why the two sources must not both run: they share a subscription but belong to different consumers, so
    /// each would get only some of its events.
    pub(crate) fn conflict_with(&self, other: &Self) -> Option<String> {
        if other.inbox_name == self.inbox_name {
            return None;
        }

        let shared = self.subscription_names.iter().find(|name| other.subscription_names.contains(name))?;
        Some(subscription_conflict(&other.inbox_name, shared))
    }

    /// Wraps a route's publisher, so that it is never given a message that could not be decoded.
    ///
    /// An undecodable message becomes a dead letter, which an operator can put back into the local queue (*redrive*).
    /// The returned publisher decodes such a message again instead of publishing it. A consumer with a handler for
    /// undecodable messages receives them as they are.
    pub(crate) fn with_redecoding(&self, inner: Arc<dyn Publisher>) -> Arc<dyn Publisher> {
        if self.handles_undecodable {
            return inner;
        }

        Arc::new(Redecoder {
            inner,
            gates: self.gates.clone(),
            health: Arc::clone(&self.health),
            pool: Arc::clone(&self.pool),
            // The connection may lead through a transaction pooler, which rules out named prepared statements.
            queue: self.queue.clone().without_named_statements(),
            connection_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns whether this source would get its schema if it started now. Fails if the database cannot be asked.
    #[cfg(feature = "cli")]
    pub(crate) async fn check_schema_access(&self) -> Result<SchemaAccess, String> {
        // The future is large, so it is kept on the heap.
        Box::pin(self.upkeep.check_schema_access()).await
    }

    /// Creates the tables and claims the schema, retrying through outages. No route may start before this returns.
    ///
    /// If another consumer has the schema, this reports the conflict and never returns.
    pub(crate) async fn claim_schema(&self) {
        let SchemaAccess::Refused { conflict } = self.upkeep.prepare().await else { return };

        for subscription in &self.health.subscriptions {
            subscription.set_startup_refusal(&conflict);
        }

        // The claim is not tried again. It would succeed during a long outage of the other consumer, and this one would
        // then take the other's waiting events.
        std::future::pending::<()>().await;
    }

    /// Receives until `stop`, then acknowledges the current batch and leaves the subscriptions. Meanwhile, purges old
    /// event IDs and renews the claims.
    pub(crate) async fn run(self, stop: &CancellationToken) {
        let intakes = self.intakes.into_inner().unwrap_or_else(PoisonError::into_inner);
        tokio::join!(
            join_all(intakes.into_iter().map(|intake| intake.run(stop))),
            stop.run_until_cancelled(self.upkeep.purge_periodically()),
            stop.run_until_cancelled(self.upkeep.renew_periodically())
        );

        self.upkeep.release().await;
    }
}

/// Creates the intake of the consumer's subscriber number `index`.
fn build_intake(
    mut subscriber: Box<dyn Subscriber>,
    index: usize,
    all_subscription_names: &[String],
    pool: &Arc<HandlerPool>,
    queue: &LocalQueue,
    config: &SourceConfig,
) -> Intake {
    let health = Arc::new(SubscriptionHealth::new(&config.name, subscriber.subscription()));

    let decoder = Decoder::new(subscriber.subscription(), subscriber.decoding(), config.mapping.clone());
    if decoder.mapping_reads_own_messages() {
        subscriber.keep_originals();
    }
    let gate = Arc::new(Gate { decoder, admission: config.admission.clone() });

    let key = subscription_key(&*subscriber, index);
    let names = SubscriptionNames { own: key.name.clone(), configured: all_subscription_names.to_vec() };
    let store = Box::new(Store::new(Arc::clone(pool), queue.clone(), key));

    Intake::new(subscriber, gate, config.max_backlog, store, names, health)
}

/// Returns the key under which a subscription's positions are stored. One without a name is known by its number.
fn subscription_key(subscriber: &dyn Subscriber, index: usize) -> SubscriptionKey {
    let name = subscriber.subscription().unwrap_or_else(|| format!("subscriber {}", index + 1));
    SubscriptionKey { id: derived_id("subscription", &name).as_uuid(), name }
}
