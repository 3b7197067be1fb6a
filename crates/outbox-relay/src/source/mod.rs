//! The receiving side of a consumer.
//!
//! A consumer is a [`Source`] and a relay. The source stores the events from a broker in an outbox, the local queue,
//! and the relay delivers them from there. The relay first calls `claim_schema` on the source, and then `run`.
//!
//! The binary's `[[consumer]]` and the crate `outbox-consumer` build on this module. It is not a stable interface, so Rust
//! applications should use that crate.
//!
//! Each subscription has a loop that receives, stores and acknowledges its messages. The module `upkeep` does the
//! remaining database work: it creates the tables, purges old event IDs, and claims the schema and the subscriptions,
//! so that no other consumer uses them.

mod admission;
mod backpressure;
mod batch_decoding;
mod batch_writer;
mod claims;
mod clash;
mod config;
mod database;
mod decoder;
mod endpoints;
mod error;
mod former;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gate_choice;
mod health;
mod inserter;
mod intake;
mod intakes;
mod interceptor;
mod misfits;
mod pool;
mod position_table;
mod queue_connection;
mod redriven;
mod released_ids;
mod retries;
mod room;
mod routing;
#[cfg(test)]
mod simulation;
mod stall_check;
mod store;
pub(crate) mod stranded;
mod subscription;
mod surveyor;
mod tables;
mod tracker;
mod upkeep;
mod variants;

use std::sync::Arc;

use futures_util::future::join_all;
use outbox_core::{BrokerObject, ConfigError, KnownUse, Provision, ProvisionError, Publisher, TypeNames};
use outbox_pg::unstable::LocalQueue;
use outbox_pg::{PgConfig, PgStore};
use tokio_util::sync::CancellationToken;

pub use self::admission::{Admission, Counts};
pub(crate) use self::claims::SchemaAccess;
use self::claims::subscription_conflict;
pub use self::config::SourceConfig;
#[cfg(feature = "cli")]
pub(crate) use self::config::{DEFAULT_MAX_BACKLOG, MAX_SUBSCRIPTIONS, problems};
pub use self::decoder::function::Mapping;
pub use self::decoder::id::derived_id;
pub use self::health::IntakeHealth;
#[cfg(feature = "cli")]
pub(crate) use self::health::gap_problem;
use self::intakes::Intakes;
use self::interceptor::Interceptor;
use self::pool::{Pool, new_pool};
use self::redriven::Redecoder;
pub use self::routing::{ConfiguredRoute, Routing};
#[cfg(feature = "cli")]
pub(crate) use self::subscription::FAILOVER_CAN_LOSE;
pub(crate) use self::tables::Tables;
use self::upkeep::Upkeep;

/// The aggregate type and event type under which an undecodable message is stored.
const UNDECODABLE: TypeNames = ("undecodable", "undecodable");

/// The receiving side of a consumer, ready to run beside a relay.
#[derive(Debug)]
pub struct Source {
    /// The consumer's name in the inbox. Sources with the same one belong to the same consumer.
    inbox_name: String,
    /// The tables to create. `None` if the user creates them.
    tables: Option<Tables>,
    /// Whether the consumer has a handler for undecodable messages.
    handles_undecodable: bool,
    routing: Option<Routing>,

    intakes: Intakes,
    upkeep: Upkeep,
    queue: LocalQueue,
    /// The combined health of all intakes.
    health: Arc<IntakeHealth>,
    /// Opens the connections for everything but the intakes, which have their own pools.
    pool: Arc<Pool>,
}

impl Source {
    /// Creates a source that stores into the outbox in `database`, without connecting.
    ///
    /// # Errors
    /// Fails if the connection string is invalid.
    pub fn new(database: &PgConfig, mut config: SourceConfig) -> Result<Self, ConfigError> {
        let pool = new_pool(database)?;
        let queue = LocalQueue::new(&config.inbox, &config.inbox_name, database.schema.clone());

        // The intakes own the subscribers. Everything below needs only the other settings.
        let subscribers = std::mem::take(&mut config.subscribers);
        let intakes = Intakes::new(subscribers, database, &queue, &config)?;

        let tables = tables_to_create(database, &config);
        let upkeep =
            Upkeep::new(&config, &database.schema, tables.clone(), Arc::clone(&pool), &intakes.subscription_healths);
        let health = Arc::new(IntakeHealth::new(&config.name, &intakes.subscription_healths, &upkeep));

        let handles_undecodable = has_handler_for(UNDECODABLE, &config);
        let SourceConfig { inbox_name, routing, .. } = config;
        Ok(Self { inbox_name, tables, handles_undecodable, routing, intakes, upkeep, queue, health, pool })
    }

    #[must_use]
    pub fn health(&self) -> Arc<IntakeHealth> {
        Arc::clone(&self.health)
    }

    /// Lets this source use the idle database connections of the relay's `store`, to renew the claims and to check the
    /// stored positions. An idle consumer then needs no connection of its own.
    pub(crate) fn share_connections_of(&self, store: &PgStore) {
        self.intakes.share_connections_of(store);
        self.pool.borrow_from(store);
    }

    /// Returns the tables to migrate, or `None` if the user creates them.
    pub(crate) fn tables(&self) -> Option<Tables> {
        self.tables.clone()
    }

    /// Creates what the subscriptions need at the broker. `route_objects` is what the service's routes have created.
    pub(crate) async fn provision(&mut self, route_objects: &[BrokerObject]) -> Result<(), ProvisionError> {
        for intake in self.intakes.as_mut_slice() {
            // A subscriber decides what to create from what the routes have created, and from whether the consumer has
            // ever received a message. That query runs only if the subscriber awaits it.
            let has_received_query = Box::pin(has_received_or_unknown(&self.pool, &self.queue));
            let known_use = KnownUse { of_routes: route_objects, has_received: has_received_query };

            intake.subscriber_mut().provision(Provision::Create, known_use).await?;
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

        let other_subscriptions = &other.intakes.subscription_names;
        let shared = self.intakes.subscription_names.iter().find(|name| other_subscriptions.contains(name))?;
        Some(subscription_conflict(&other.inbox_name, shared))
    }

    /// Wraps the publisher of a route, so that it gets no undecodable message, and no event that it is not configured
    /// for.
    pub(crate) fn intercept(&self, route: &str, inner: Arc<dyn Publisher>) -> Arc<dyn Publisher> {
        let gates = self.intakes.gates.clone();
        Arc::new(Interceptor {
            inner,
            route: route.to_owned(),
            routing: self.routing.clone(),
            redecoder: Redecoder::new(gates, Arc::clone(&self.health), Arc::clone(&self.pool), self.queue.clone()),
            handles_undecodable: self.handles_undecodable,
        })
    }

    /// Returns whether this source would get its schema if it started now. Fails if the database cannot be asked.
    #[cfg(feature = "cli")]
    pub(crate) async fn check_schema_access(&self) -> Result<SchemaAccess, String> {
        // The future is large, so it is kept on the heap.
        Box::pin(self.upkeep.check_schema_access()).await
    }

    /// Returns why this source would receive nothing if it started now: a consumer that had its subscription has left
    /// events in another schema. Fails if the database cannot be asked.
    #[cfg(feature = "cli")]
    pub(crate) async fn check_predecessors(&self) -> Result<Option<String>, String> {
        Box::pin(self.upkeep.check_predecessors()).await
    }

    /// Creates the tables and claims the schema, retrying through outages. No route may start before this returns.
    ///
    /// If another consumer has the schema, this reports the conflict and never returns.
    pub(crate) async fn claim_schema(&self) {
        match self.upkeep.prepare().await {
            SchemaAccess::Granted => {}
            SchemaAccess::Refused { conflict } => {
                for subscription in &self.health.subscriptions {
                    subscription.set_startup_refusal(&conflict);
                }

                // The claim is not tried again. It would succeed during a long outage of the other consumer, and this
                // one would then take the other's waiting events.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Receives until `stop`, then acknowledges the current batch and leaves the subscriptions. Meanwhile, purges old
    /// event IDs and renews the claims.
    pub(crate) async fn run(mut self, stop: &CancellationToken) {
        let intakes = self.intakes.take();
        let receive = async {
            // After `stop`, the intakes only close their subscribers.
            stop.run_until_cancelled(self.upkeep.wait_until_migrated(&self.queue)).await;
            join_all(intakes.into_iter().map(|intake| intake.run(stop))).await;
        };

        tokio::join!(
            receive,
            stop.run_until_cancelled(self.upkeep.purge_periodically()),
            stop.run_until_cancelled(self.upkeep.renew_periodically())
        );

        self.upkeep.release().await;
    }
}

/// Returns `None` if the user has turned migrations off, and creates the tables by other means.
fn tables_to_create(database: &PgConfig, config: &SourceConfig) -> Option<Tables> {
    if config.migrates { Some(Tables { schema: database.schema.clone(), inbox: config.inbox.clone() }) } else { None }
}

fn has_handler_for(types: TypeNames, config: &SourceConfig) -> bool {
    // Only a consumer with Rust handlers has an admission, which knows the event types that they handle.
    let Some(admission) = &config.admission else { return false };
    admission.handled().contains(&types)
}

/// Whether the consumer has ever received a message, or the database cannot be asked.
///
/// RabbitMQ's subscriber binds its queue to all events if the answer is no. That runs at every start, so a database
/// outage must not count as no: it would widen a binding that the user has narrowed.
async fn has_received_or_unknown(pool: &Pool, queue: &LocalQueue) -> bool {
    store::has_received(pool, queue).await.unwrap_or(true)
}
