//! Maps the settings onto the relay for many outboxes.

use outbox_pg::PgConfig;
use outbox_pg::outboxes::Database;

use crate::cli::settings::{Settings, TenantDiscovery, WakeupMode};
use crate::http::AdminRouter;
use crate::outboxes::{PgOutboxes, PgOutboxesBuilder};

/// Returns a builder with everything but the routes.
pub(super) fn builder(settings: &Settings, outboxes: &TenantDiscovery) -> PgOutboxesBuilder {
    let mut builder = PgOutboxes::builder();
    for discovery in &outboxes.discoveries {
        builder = builder.discover(discovery.clone());
    }

    builder = builder
        .with_name(&settings.relay_name)
        .with_max_connections(outboxes.max_connections)
        .with_discovery_interval(outboxes.discovery_interval)
        .with_sleep_after(outboxes.sleep_after)
        .with_poll_interval(outboxes.poll_interval);

    if settings.wakeup == WakeupMode::Poll {
        builder = builder.without_doorbell();
    }
    if let Some(history) = settings.tenant_template().history {
        builder = builder.with_history(history.keep, history.partition);
    }
    if let Some(keep) = settings.dead_letter_retention {
        builder = builder.with_dead_letter_retention(keep);
    }
    builder
}

/// Makes the router use `admin.database_url` for the outboxes that are reached through `database.url`.
pub(super) fn with_login(router: AdminRouter, settings: &Settings) -> AdminRouter {
    let Some(database) = settings.database.pg.clone() else { return router };
    let Some(admin) = settings.admin.pg.clone() else { return router };

    router.with_outbox_login(move |mut config: PgConfig| {
        if current_url(&config) == current_url(&database) {
            config.url = admin.url.clone();
            config.url_source = admin.url_source.clone();
        }
        config
    })
}

fn current_url(config: &PgConfig) -> Option<String> {
    let [url, ..] = Database::key(config);
    url
}
