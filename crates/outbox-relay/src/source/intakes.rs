//! Creates and holds a source's intakes, one for each subscription.

use std::sync::Arc;

use outbox_core::{ConfigError, Subscriber};
use outbox_pg::unstable::{LocalQueue, SubscriptionKey};
use outbox_pg::{PgConfig, PgStore};
use parking_lot::Mutex;

use super::admission::Gate;
use super::config::SourceConfig;
use super::decoder::Decoder;
use super::decoder::id::derived_id;
use super::intake::Intake;
use super::pool::{Pool, new_pool};
use super::store::Store;
use super::subscription::SubscriptionHealth;
use super::tracker::SubscriptionNames;

/// One intake per subscription, and the parts of each that other tasks use too.
#[derive(Debug)]
pub(super) struct Intakes {
    /// The mutex is never locked. It makes a source `Sync`, which a subscriber is not.
    intakes: Mutex<Vec<Intake>>,
    /// Each decodes the messages of one intake, and skips those that the consumer ignores.
    pub(super) gates: Vec<Arc<Gate>>,
    pub(super) subscription_healths: Vec<Arc<SubscriptionHealth>>,
    /// Leaves out the subscriptions that have no name.
    pub(super) subscription_names: Vec<String>,
    /// Each opens the connection of one intake. A pool times the failover checks of a single connection, so the intakes
    /// cannot share one.
    pools: Vec<Arc<Pool>>,
}

impl Intakes {
    /// Creates an intake for each subscriber, without connecting. Fails if the connection string is invalid.
    pub(super) fn new(
        subscribers: Vec<Box<dyn Subscriber>>,
        database: &PgConfig,
        queue: &LocalQueue,
        config: &SourceConfig,
    ) -> Result<Self, ConfigError> {
        let subscription_names: Vec<String> = subscribers.iter().filter_map(Subscriber::subscription).collect();

        let mut intakes = Vec::new();
        let mut pools = Vec::new();
        for (index, subscriber) in subscribers.into_iter().enumerate() {
            let pool = new_pool(database)?;
            intakes.push(build_intake(subscriber, index, &subscription_names, &pool, queue, config));
            pools.push(pool);
        }

        let gates = intakes.iter().map(Intake::gate).collect();
        let subscription_healths = intakes.iter().map(Intake::health).collect();
        Ok(Self { intakes: Mutex::new(intakes), gates, subscription_healths, subscription_names, pools })
    }

    /// Lets the intakes use the idle connections of the relay's `store` to check their stored positions.
    pub(super) fn share_connections_of(&self, store: &PgStore) {
        for pool in &self.pools {
            pool.borrow_from(store);
        }
    }

    pub(super) fn as_mut_slice(&mut self) -> &mut [Intake] {
        self.intakes.get_mut()
    }

    /// Moves the intakes out, to run them. Their shared parts stay here.
    pub(super) fn take(&mut self) -> Vec<Intake> {
        std::mem::take(self.intakes.get_mut())
    }
}

/// Creates the intake of the consumer's subscriber number `index`.
fn build_intake(
    mut subscriber: Box<dyn Subscriber>,
    index: usize,
    all_subscription_names: &[String],
    pool: &Arc<Pool>,
    queue: &LocalQueue,
    config: &SourceConfig,
) -> Intake {
    let health = Arc::new(SubscriptionHealth::new(&config.name, subscriber.subscription()));

    // A subscriber normally decodes the messages that an outbox relay has published, and returns only their events. If
    // the user's mapping reads those messages too, the subscriber must also return them as they arrived.
    let decoder = Decoder::new(subscriber.subscription(), subscriber.decoding(), config.mapping.clone());
    if decoder.own_messages().are_read_by_mapping() {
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
