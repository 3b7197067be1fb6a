//! A relay that receives events into its outbox, and whose publisher calls the handlers.

mod assembly;
pub(crate) mod builder;
mod route;

use outbox_core::Subscriber;
use outbox_pg::PgConfig;
use outbox_relay::{PgRelay, RunError};

use self::builder::ConsumerBuilder;
use crate::health::ConsumerHealth;

/// Receives events from one subscription and calls their handlers. Replicas with the same name share the work.
#[derive(Debug)]
pub struct Consumer {
    relay: PgRelay,
    health: ConsumerHealth,
}

impl Consumer {
    /// Creates a builder without handlers.
    ///
    /// `name` has 1 to 50 lowercase letters, digits, `_` or `-`. Events are deduplicated per name, and queued in the
    /// schema `consumer_<name>`. The schema of `database` is the service's own outbox, to which
    /// [`Context::outbox`](crate::Context::outbox) writes; it need not exist otherwise.
    pub fn builder(name: impl Into<String>, database: PgConfig, subscriber: impl Subscriber) -> ConsumerBuilder {
        Self::builder_with_state(name, database, subscriber, ())
    }

    /// Like [`builder`](Self::builder), with a value that handlers reach through
    /// [`Context::state`](crate::Context::state).
    pub fn builder_with_state<S: Send + Sync + 'static>(
        name: impl Into<String>,
        database: PgConfig,
        subscriber: impl Subscriber,
        state: S,
    ) -> ConsumerBuilder<S> {
        ConsumerBuilder::new(name.into(), database, Box::new(subscriber), state)
    }

    /// Returns a handle for health checks and metrics.
    #[must_use]
    pub fn health(&self) -> ConsumerHealth {
        self.health.clone()
    }

    /// Returns the relay that calls the handlers, for example to mount its console with `AdminRouter::new`.
    #[must_use]
    pub const fn relay(&self) -> &PgRelay {
        &self.relay
    }

    /// Runs until `shutdown` completes, then acknowledges the current batch, waits for the running handlers and returns
    /// the output of `shutdown`. Database and broker outages are retried, including at startup.
    ///
    /// # Errors
    /// Fails if a task of the relay panics. A panic in a handler only fails its event.
    ///
    /// # Cancel safety
    /// Dropping the future is like a crash: open transactions roll back, and nothing is lost or applied twice.
    pub fn run<T>(self, shutdown: impl IntoFuture<Output = T>) -> impl Future<Output = Result<T, RunError>> {
        self.relay.run(shutdown)
    }
}
