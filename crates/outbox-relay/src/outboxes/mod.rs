//! One relay for many outboxes: a schema or database per tenant, or shards.
//!
//! All outboxes share the routes, the publishers and one budget of database connections. An outbox without work sleeps.
//! When a commit wakes it, an ordinary relay runs on it, borrowing a connection for each database call, until it has
//! had no work for two minutes. Every guarantee therefore holds per outbox, with any number of processes.
//!
//! Each message carries the outbox's name in the header [`NAME_HEADER`], which replaces any that a producer wrote.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use outbox_relay::outboxes::{Discovery, PgOutboxes};
//! use outbox_relay::{Pattern, RouteConfig, StdoutPublisher, postgres::PgConfig};
//!
//! # async fn example(shutdown: impl Future<Output = ()>) -> Result<(), Box<dyn std::error::Error>> {
//! let shards = async || Ok::<_, std::io::Error>([("eu", PgConfig::new("postgres://eu.example/app"))]);
//! let relay = PgOutboxes::builder()
//!     .discover(Discovery::schemas(PgConfig::new("postgres://localhost/app"), [Pattern::new("tenant_*")?]))
//!     .discover(Discovery::callback(shards))
//!     .with_max_connections(20)
//!     .publish(RouteConfig::new("events"), Arc::new(StdoutPublisher::new()?))
//!     .build()?;
//! relay.run(shutdown).await;
//! # Ok(())
//! # }
//! ```
//!
//! # Sleep
//! An outbox stays awake while an event is in flight or its database is unavailable. An unavailable destination or a
//! paused topic also keeps it awake, unless an operator has paused that route. A sleeping outbox that still has pending
//! events wakes after about a minute, or sooner if they change.
//!
//! # Latency
//! The relay notices an event on commit if it listens to that database. Doorbell locks use at most a quarter of the
//! server's lock table. Further outboxes are polled, as are the busiest ones above 250 commits a second:
//!
//! - An outbox that is awake is polled every 50 ms. With many, that grows to 10 ms per polled outbox that is awake, but
//!   to no more than if it were asleep.
//! - One that is asleep is polled every `poll_interval`, or every 2 ms per outbox in its database if that is longer.
//! - A newly scheduled event can go unseen for twice `poll_interval`, or 10 ms per outbox if that is longer.
//!
//! # Shared limits
//! Whatever its share of a route's limits, each outbox may have one request in flight, and 16 events or 64 KiB of each
//! limit. An outbox that moves to another process pauses for about a second, without duplicates.
//!
//! One tenant can delay others in two ways. Hanging webhook URLs do so once they number half of `max_in_flight`. Each
//! newly unresponsive database can delay polled databases by up to 2 s.
//!
//! A route's `window`, buffer and read limits are divided among the outboxes that have a backlog. Allow about 55 MB of
//! PostgreSQL memory for each connection to a database with 100 active outboxes or more.
//!
//! # Several processes
//! One process serves each outbox. The others take over when it stops or cannot deliver, and after a crash when its
//! leases expire. They balance the number of active outboxes, not their event rates. A new process usually has its
//! share within 30 s. During a change of routes, some tenants get the new routes before others.
//!
//! A process that cannot deliver usually holds no lease, so `status` does not see it. Watch its `/readyz`, which also
//! names up to 20 failing outboxes.
//!
//! # Discovery
//! If a query returns a `url`, commands log in with it too. Operators then need a query that returns their own logins.
//! After an outbox is removed from discovery, running relays report its remaining events for up to a day.

mod awake;
mod builder;
mod claims;
mod defaults;
mod discovery;
mod health;
mod id;
mod jobs;
mod monitor;
mod ownership;
mod relay_status;
mod retention;
mod supervisor;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::Publisher;
use tokio::task::JoinSet;

pub use self::builder::PgOutboxesBuilder;
#[cfg(feature = "cli")]
pub(crate) use self::defaults::{DISCOVERY_INTERVAL, MAX_CONNECTIONS, POLL_INTERVAL, SLEEP_AFTER};
use self::discovery::Lister;
pub use self::discovery::{Discovery, Listing};
pub use self::health::{OutboxState, OutboxStatus, PgOutboxesHealth};
use self::retention::RetentionPolicy;
use self::supervisor::Supervisor;
use crate::RouteConfig;
pub use crate::config::NAME_HEADER;

/// The timeout for closing a publisher.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A relay for a changing set of outboxes. See the [module documentation](self).
#[derive(Debug)]
pub struct PgOutboxes {
    /// Starts and stops the relays of the outboxes.
    supervisor: Supervisor,
    /// The discoveries that list the outboxes.
    listers: Vec<Lister>,
    discovery_interval: Duration,
    retention: RetentionPolicy,
    health: PgOutboxesHealth,
}

impl PgOutboxes {
    /// Creates a builder with no outboxes, no routes and the binary's defaults.
    #[must_use]
    pub fn builder() -> PgOutboxesBuilder {
        PgOutboxesBuilder::new()
    }

    /// Returns a handle for health checks, metrics and the state of each outbox.
    #[must_use]
    pub fn health(&self) -> PgOutboxesHealth {
        self.health.clone()
    }

    /// Runs until `shutdown` completes, then waits for in-flight events, releases the leases, closes the publishers and
    /// returns the output of `shutdown`. Every failure is retried, and reported through [`health`](Self::health).
    ///
    /// # Cancel safety
    /// Dropping the future stops all tasks immediately. No event is lost, but in-flight events are published again.
    pub fn run<T>(self, shutdown: impl IntoFuture<Output = T>) -> impl Future<Output = T> {
        // Boxed to keep the caller's future small.
        Box::pin(self.run_until(shutdown.into_future()))
    }

    async fn run_until<T>(self, shutdown: impl Future<Output = T>) -> T {
        let mut background = JoinSet::new();
        for (index, lister) in self.listers.into_iter().enumerate() {
            background.spawn(lister.run(self.discovery_interval, self.supervisor.discovery_callback(index)));
        }

        let routes = self.supervisor.routes();
        jobs::spawn_all(&mut background, &routes, self.retention, &self.health);

        let stop = self.health.shutdown();
        let stop_on_shutdown = pin!(async {
            let output = shutdown.await;
            stop.cancel();
            output
        });
        let (output, ()) = tokio::join!(stop_on_shutdown, self.supervisor.run(stop));

        background.shutdown().await;
        close_publishers(routes).await;
        output
    }
}

async fn close_publishers(routes: Vec<(RouteConfig, Arc<dyn Publisher>)>) {
    for (config, publisher) in routes {
        if tokio::time::timeout(CLOSE_TIMEOUT, publisher.close()).await.is_err() {
            tracing::warn!(route = config.name, "the publisher did not close within {CLOSE_TIMEOUT:?}");
        }
    }
}
