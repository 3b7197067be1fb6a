//! Drains a backlog with a relay embedded in the benchmark process, using any publisher.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Publisher;
use outbox_pg::{PgConfig, PgStore};
use outbox_relay::{Ordering, Relay, Rest, RouteConfig};
use outbox_services::process::Identity;
use tokio::time::timeout;

use crate::Outcome;
use crate::backlog::{Backlog, check_empty};
use crate::machine::{CPU_BROKER, Meter};
use crate::report::{Figures, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

/// The time limit for a drain, which normally takes seconds. Without it, the relay would retry an unavailable broker
/// indefinitely.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The parameters of a drain, which is a run that publishes a backlog until the outbox is empty.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Drain<'a> {
    pub(crate) servers: &'a Servers,
    pub(crate) settings: &'a Settings,
    pub(crate) backlog: Backlog,
    pub(crate) ordering: Ordering,
}

impl<'a> Drain<'a> {
    /// Creates a drain with per-aggregate ordering, and adds the backlog, the route settings and the PostgreSQL version
    /// to the report.
    pub(crate) async fn ordered(
        settings: &'a Settings,
        servers: &'a Servers,
        backlog: Backlog,
        report: &mut Report,
    ) -> Outcome<Self> {
        let drain = Self { servers, settings, backlog, ordering: Ordering::Aggregate };
        let RouteConfig { window, batch_size, .. } = drain.route();
        backlog.record_settings(report);
        report.record_setting("window", window);
        report.record_setting("batch_size", batch_size);
        record_postgres_version(report, &servers.postgres()?).await?;
        Ok(drain)
    }

    /// Measures from the start of the relay until all events are published and deleted. `broker` is used to measure the
    /// broker's CPU time.
    pub(crate) async fn run(&self, publisher: Arc<dyn Publisher>, broker: Option<Identity>) -> Outcome<Figures> {
        self.run_over(self.store()?, self.route(), publisher, broker).await
    }

    /// Creates a store with default settings.
    pub(crate) fn store(&self) -> Outcome<PgStore> {
        Ok(PgStore::new(&PgConfig::new(self.servers.postgres()?), "bench")?)
    }

    /// Like [`Self::run`], with a custom store and route.
    pub(crate) async fn run_over(
        &self,
        store: PgStore,
        route: RouteConfig,
        publisher: Arc<dyn Publisher>,
        broker: Option<Identity>,
    ) -> Outcome<Figures> {
        let Self { servers, backlog, .. } = self;
        let mut connection = backlog.write(&servers.postgres()?).await?;
        let relay = Relay::builder(Arc::new(store)).publish(route, Arc::clone(&publisher)).build();
        let relay = relay.map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))?;
        // Connect to the broker before the measurement starts, as the baselines do.
        publisher.check().await?;
        let health = relay.health();
        let meter = Meter::start([servers.postgres_process(), (CPU_BROKER, broker)]);
        let ended = timeout(DRAIN_TIMEOUT, relay.run_until_idle(std::future::pending())).await;
        let figures = meter.stop(backlog.events);
        let counted = |route: &outbox_relay::RouteHealth| route.counters().published;
        let published: u64 = health.routes().iter().map(counted).sum();
        let events = backlog.events;
        let rest = ended
            .map_err(|_| format!("only {published} of {events} events were published within {DRAIN_TIMEOUT:?}"))??;
        if rest != Rest::Idle {
            return Err(format!("the relay stopped after {published} of {events} events: {rest:?}").into());
        }
        check_empty(&mut connection).await?;
        Ok(figures)
    }

    /// Returns the route configuration: the relay's defaults with any command-line overrides.
    pub(crate) fn route(&self) -> RouteConfig {
        let mut config = RouteConfig::new("bench");
        config.window = self.settings.window(config.window);
        config.batch_size = self.settings.batch_size(config.batch_size);
        config.ordering = self.ordering;
        config
    }
}
