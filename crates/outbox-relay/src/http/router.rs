//! Assembles the probes, the API and the console.

use std::sync::Arc;

use axum::Router;
use outbox_core::ConfigError;
use outbox_pg::{LatestFigures, PgConfig, Sampler};

use super::api::{self, Api};
use super::auth::Auth;
use super::console::{self, Samples};
use super::probes::{self, Probes};
use crate::admin::LocalConfig;
use crate::{PgRelay, PgRelayHealth};

/// Builds a router with `/livez`, `/readyz`, `/metrics`, the API under `/api/v1` and the console under `/ui/`.
///
/// It makes at most 10 database requests per second, two at a time, each on a connection of its own. Request and
/// connection timeouts are left to your server.
#[derive(Debug)]
pub struct AdminRouter {
    database: PgConfig,
    auth: Auth,
    /// The name and health of the relay in this process.
    relay: Option<(String, PgRelayHealth)>,
    figures: LatestFigures,
    /// Queries the database for `figures`. Set only if there is no relay in this process to do so.
    sampler: Option<Sampler>,
    has_public_probes: bool,
    local: LocalConfig,
}

impl AdminRouter {
    /// Serves a relay of this process, using its database settings.
    #[must_use]
    pub fn new(relay: &PgRelay, auth: Auth) -> Self {
        let health = relay.health();
        Self {
            database: relay.database.clone(),
            auth,
            figures: health.figures.clone(),
            relay: Some((relay.name.clone(), health)),
            sampler: None,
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
        let (figures, local) = (sampler.latest(), LocalConfig::default());
        Ok(Self { database, auth, relay: None, figures, sampler: Some(sampler), has_public_probes: false, local })
    }

    /// Uses another login for the API and the console. Changes need the `outbox_operator` role, and dead letters and the
    /// history need `outbox_reader`; a relay's login normally has neither.
    #[must_use]
    pub fn with_database(self, database: PgConfig) -> Self {
        Self { database, ..self }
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
        let (name, health) = self.relay.unzip();
        let api = Arc::new(Api::new(self.database, self.auth, self.local));
        let samples = Samples::new(self.figures, self.sampler);
        let probes = Probes { relay: health.clone(), is_public: self.has_public_probes, api: Arc::clone(&api) };
        let host = console::Host { relay: name.zip(health), samples };
        probes::router(probes).merge(api::router(Arc::clone(&api))).merge(console::router(api, host)).with_state(())
    }
}
