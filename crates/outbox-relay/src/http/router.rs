//! [`AdminRouter`] builds one axum router from the probes, the API and the console.
//!
//! Its constructors differ in the outboxes that they serve, and in whether the relays run in this process. They record
//! both as a `Deployment`.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Router;
use outbox_core::ConfigError;
use outbox_pg::{LatestFigures, PgConfig, Sampler};

use super::api::{self, Api};
use super::auth::Auth;
use super::console::{self, Samples};
use super::directory::{Deployment, Directory, Outbox, OutboxKind};
use super::probes;
use crate::PgRelay;
#[cfg(feature = "cli")]
use crate::admin::LocalConfig;
use crate::outboxes::PgOutboxes;
use crate::service::{Service, ServiceHealth};

/// Builds a router with `/livez`, `/readyz`, `/metrics`, the API under `/api/v1` and the console under `/ui/`.
///
/// It makes at most 10 database requests per second, two at a time, each on a connection of its own. Request and
/// connection timeouts are left to your server.
///
/// Your server also provides TLS. Anonymous callers get only the probes' status codes.
#[derive(Debug)]
pub struct AdminRouter {
    directory: Directory,
    auth: Auth,
    /// The sources of the console's charts, one for each outbox.
    charts: Vec<Charts>,
    has_public_probes: bool,
}

impl AdminRouter {
    /// Serves a relay of this process, using its database settings.
    #[must_use]
    pub fn new(relay: &PgRelay, auth: Auth) -> Self {
        let health = ServiceHealth::of_relay(relay.database.clone(), relay.health());
        let charts = Charts::of_relays(&health);

        let outbox = Box::new(main_outbox(relay.database.clone()));
        Self::serving(Deployment::Single { outbox, health: Some(health) }, charts, auth)
    }

    /// Serves an outbox whose relays run elsewhere. It takes no lease and publishes nothing. There is no `/metrics`,
    /// and `/readyz` reports whether the outbox can be read.
    ///
    /// # Errors
    /// Names the invalid database setting. Does not connect.
    pub fn without_relay(database: PgConfig, auth: Auth) -> Result<Self, ConfigError> {
        Self::without_relays(vec![main_outbox(database)], auth)
    }

    /// Serves a service whose relays run elsewhere. Each outbox in the list is followed by its queues.
    pub(crate) fn without_relays(outboxes: Vec<Outbox>, auth: Auth) -> Result<Self, ConfigError> {
        let mut charts = Vec::new();
        for outbox in &outboxes {
            let sampler = Sampler::new(&outbox.database)?;
            charts.push(Charts { outbox: outbox.name.clone(), figures: sampler.latest(), sampler: Some(sampler) });
        }

        let deployment = match <[Outbox; 1]>::try_from(outboxes) {
            Ok([outbox]) => Deployment::Single { outbox: Box::new(outbox), health: None },
            Err(outboxes) => Deployment::Service { outboxes, health: None },
        };
        Ok(Self::serving(deployment, charts, auth))
    }

    /// Serves every relay and consumer of a service. The console's first page shows them all. API requests select an
    /// outbox with `?outbox=NAME`, which defaults to that of the service's only relay.
    #[must_use]
    pub fn for_service(service: &Service, auth: Auth) -> Self {
        let health = service.health();
        let charts = Charts::of_relays(&health);

        let outboxes = health.members().iter().map(Outbox::of_relay).collect();
        Self::serving(Deployment::Service { outboxes, health: Some(health) }, charts, auth)
    }

    /// Serves many outboxes. The console lists them, API requests select one with `?outbox=NAME`, and their connections
    /// count against the relay's budget.
    #[must_use]
    pub fn for_outboxes(relay: &PgOutboxes, auth: Auth) -> Self {
        Self::serving(Deployment::Tenants(relay.health()), Vec::new(), auth)
    }

    fn serving(deployment: Deployment, charts: Vec<Charts>, auth: Auth) -> Self {
        Self { directory: Directory::new(deployment), auth, charts, has_public_probes: false }
    }

    /// Like [`with_database`](Self::with_database), for a [service](Self::for_service) or
    /// [many outboxes](Self::for_outboxes). `login` receives the relay's settings for an outbox and returns the API's.
    #[must_use]
    pub fn with_outbox_login(mut self, login: impl Fn(PgConfig) -> PgConfig + Send + Sync + 'static) -> Self {
        if !self.directory.is_single() {
            self.directory.rewrite_login = Some(Arc::new(login));
        }
        self
    }

    /// Uses another login for the API and the console. Changes need the `outbox_operator` role, and dead letters and
    /// the history need `outbox_reader`; a relay's login normally has neither. Has no effect with a service or many
    /// outboxes.
    #[must_use]
    pub fn with_database(mut self, database: PgConfig) -> Self {
        if let Deployment::Single { outbox, .. } = &mut self.directory.deployment {
            outbox.database = database;
        }
        self
    }

    /// Serves `/metrics` and the details of the probes without authentication. By default, an anonymous caller gets
    /// only the probes' status codes.
    #[must_use]
    pub fn with_public_probes(self) -> Self {
        Self { has_public_probes: true, ..self }
    }

    /// Supplies the binary's own configuration, such as its routes. It is used where no running relay has reported.
    #[cfg(feature = "cli")]
    pub(crate) fn with_local_config(mut self, local: LocalConfig) -> Self {
        self.directory.shared_config = Arc::new(local);
        self
    }

    /// Overrides [`with_local_config`](Self::with_local_config) for the outboxes with these names.
    #[cfg(feature = "cli")]
    pub(crate) fn with_local_configs(mut self, configs: Vec<(String, LocalConfig)>) -> Self {
        self.directory.config_by_name = configs.into_iter().map(|(name, local)| (name, Arc::new(local))).collect();
        self
    }

    /// Returns the router, to [nest](Router::nest) under any path or to [merge](Router::merge). A background task
    /// records the console's charts until the router is dropped.
    pub fn build<S: Clone + Send + Sync + 'static>(self) -> Router<S> {
        let api = Arc::new(Api::new(self.directory, self.auth));

        let mut samples = HashMap::new();
        for Charts { outbox, figures, sampler } in self.charts {
            samples.insert(outbox, Samples::new(figures, sampler));
        }

        probes::router(Arc::clone(&api), self.has_public_probes)
            .merge(api::router(Arc::clone(&api)))
            .merge(console::router(api, console::ChartData { samples }))
            .with_state(())
    }
}

/// The source of one outbox's charts.
#[derive(Debug)]
struct Charts {
    outbox: String,
    /// The latest counts from the outbox's database, such as its backlog.
    figures: LatestFigures,
    /// Queries the database to update `figures`, if no relay in this process does.
    sampler: Option<Sampler>,
}

impl Charts {
    /// Uses the samples that the relays in this process already take.
    fn of_relays(health: &ServiceHealth) -> Vec<Self> {
        let relays = health.members().iter();
        relays
            .map(|relay| Self {
                outbox: relay.name.clone(),
                figures: relay.health.sample_handle.clone(),
                sampler: None,
            })
            .collect()
    }
}

/// Describes an outbox that is served alone. It is named after its schema.
fn main_outbox(database: PgConfig) -> Outbox {
    Outbox { name: database.schema.as_str().to_owned(), kind: OutboxKind::Main, database }
}
