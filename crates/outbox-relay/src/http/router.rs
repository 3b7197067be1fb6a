//! Assembles the probes, the API and the console.

use std::sync::Arc;

use axum::Router;
use outbox_core::ConfigError;
use outbox_pg::{LatestFigures, PgConfig, Sampler};

use super::api::{self, Api, Target};
use super::auth::Auth;
use super::console::{self, Samples};
use super::outboxes::Outboxes;
use super::probes::{self, Probes};
use crate::PgRelay;
use crate::admin::LocalConfig;
use crate::outboxes::PgOutboxes;
use crate::service::{Member, Service};

/// The source of one outbox's charts.
#[derive(Debug)]
struct Charts {
    /// `None` if the router has only one outbox.
    outbox: Option<String>,
    figures: LatestFigures,
    /// Updates `figures` if no relay in this process does.
    sampler: Option<Sampler>,
}

/// Builds a router with `/livez`, `/readyz`, `/metrics`, the API under `/api/v1` and the console under `/ui/`.
///
/// It makes at most 10 database requests per second, two at a time, each on a connection of its own. Request and
/// connection timeouts are left to your server.
#[derive(Debug)]
pub struct AdminRouter {
    target: Target,
    auth: Auth,
    charts: Vec<Charts>,
    has_public_probes: bool,
    local: LocalConfig,
}

impl AdminRouter {
    /// Serves a relay of this process, using its database settings.
    #[must_use]
    pub fn new(relay: &PgRelay, auth: Auth) -> Self {
        Self {
            target: Target::One(Box::new(relay.database.clone()), Some(Box::new(relay.health()))),
            auth,
            charts: vec![Charts { outbox: None, figures: relay.health().figures, sampler: None }],
            has_public_probes: false,
            local: LocalConfig::default(),
        }
    }

    /// Serves an outbox whose relays run elsewhere. It takes no lease and publishes nothing. There is no `/metrics`, and
    /// `/readyz` reports whether the outbox can be read.
    ///
    /// # Errors
    /// Names the invalid database setting. Does not connect.
    pub fn without_relay(database: PgConfig, auth: Auth) -> Result<Self, ConfigError> {
        let sampler = Sampler::new(&database)?;
        let charts = vec![Charts { outbox: None, figures: sampler.latest(), sampler: Some(sampler) }];
        let target = Target::One(Box::new(database), None);
        Ok(Self { target, auth, charts, has_public_probes: false, local: LocalConfig::default() })
    }

    /// Serves every relay and consumer of a service. The console lists their outboxes, and API requests select one with
    /// `?outbox=NAME`.
    #[must_use]
    pub fn for_service(service: &Service, auth: Auth) -> Self {
        let health = service.health();
        let charts = |member: &Member| Charts {
            outbox: Some(member.name.clone()),
            figures: member.health.figures.clone(),
            sampler: None,
        };
        let charts = health.members().iter().map(charts).collect();
        let target = Target::Many(Outboxes { health: Arc::new(health), login: None });
        Self { target, auth, charts, has_public_probes: false, local: LocalConfig::default() }
    }

    /// Serves many outboxes. The console lists them, API requests select one with `?outbox=NAME`, and their connections
    /// count against the relay's budget.
    #[must_use]
    pub fn for_outboxes(relay: &PgOutboxes, auth: Auth) -> Self {
        let target = Target::Many(Outboxes { health: Arc::new(relay.health()), login: None });
        let local = LocalConfig { takes_turns: true, ..LocalConfig::default() };
        Self { target, auth, charts: Vec::new(), has_public_probes: false, local }
    }

    /// Like [`with_database`](Self::with_database), for a [service](Self::for_service) or [many outboxes](Self::for_outboxes).
    /// `login` receives
    /// the relay's settings for an outbox and returns the API's.
    #[must_use]
    pub fn with_outbox_login(mut self, login: impl Fn(PgConfig) -> PgConfig + Send + Sync + 'static) -> Self {
        if let Target::Many(outboxes) = &mut self.target {
            outboxes.login = Some(Arc::new(login));
        }
        self
    }

    /// Uses another login for the API and the console. Changes need the `outbox_operator` role, and dead letters and the
    /// history need `outbox_reader`; a relay's login normally has neither. Has no effect with a service or many outboxes.
    #[must_use]
    pub fn with_database(mut self, database: PgConfig) -> Self {
        if let Target::One(config, _) = &mut self.target {
            **config = database;
        }
        self
    }

    /// Serves `/metrics` and the details of the probes without authentication. By default, an anonymous caller gets only
    /// the probes' status codes.
    #[must_use]
    pub fn with_public_probes(self) -> Self {
        Self { has_public_probes: true, ..self }
    }

    #[cfg(feature = "cli")]
    pub(crate) fn with_local_config(self, local: LocalConfig) -> Self {
        Self { local, ..self }
    }

    /// Returns the router, to [nest](Router::nest) under any path or to [merge](Router::merge). A background task
    /// records the console's charts until the router is dropped.
    pub fn build<S: Clone + Send + Sync + 'static>(self) -> Router<S> {
        let health = if let Target::One(_, relay) = &self.target { relay.as_deref().cloned() } else { None };
        let api = Arc::new(Api::new(self.target, self.auth, self.local));
        let record = |charts: Charts| (charts.outbox, Samples::new(charts.figures, charts.sampler));
        let samples = self.charts.into_iter().map(record).collect();
        let probes = Probes { relay: health.clone(), is_public: self.has_public_probes, api: Arc::clone(&api) };
        let host = console::Host { relay: health.map(|health| health.name), samples };
        probes::router(probes).merge(api::router(Arc::clone(&api))).merge(console::router(api, host)).with_state(())
    }
}
