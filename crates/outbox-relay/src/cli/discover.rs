//! Asks the database for the outboxes that the configuration does not list.
//!
//! - The tenants, which all share the settings of one template.
//! - The recorded queues, whose destinations have no queue in this configuration.
//! - The recorded consumers, which may have been removed, or belong to another program.
//!
//! The futures of the queries are large, so they are boxed to keep them off the stack.

use outbox_pg::Role;
use outbox_pg::queues::RecordedQueue;

use crate::admin::{AdminError, ErrorCode};
use crate::cli::settings::{Outbox, OutboxKind, Settings, for_admin};
use crate::outboxes::{Discovery, Listing};

/// A list of outboxes, and what went wrong while it was made.
#[derive(Debug, Default)]
pub(super) struct Discovered {
    pub(super) outboxes: Vec<Outbox>,
    pub(super) invalid: Vec<InvalidTenant>,
    /// The recorded consumers that this login may not read. They may be another service's, so that is no error, but a
    /// command must say that it has left them out.
    pub(super) denied: Vec<Outbox>,
    /// Why outboxes may be missing.
    pub(super) errors: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Discovered {
    pub(super) fn single(outbox: &Outbox) -> Self {
        Self { outboxes: vec![outbox.clone()], ..Self::default() }
    }

    /// The outboxes other than the one on which a command acts by default, which is listed first. Do not use this for a
    /// list of tenants, which has no default.
    pub(super) fn others(&self) -> &[Outbox] {
        self.outboxes.get(1..).unwrap_or_default()
    }
}

/// A tenant whose settings are invalid.
#[derive(Debug)]
pub(super) struct InvalidTenant {
    pub(super) name: String,
    pub(super) problem: String,
}

/// Says why one of [`Discovered::denied`] is left out, and how to include it.
pub(super) fn describe_denial(consumer: &Outbox) -> String {
    consumer.complete_commands(&format!(
        "this login may not read it; if it is yours, apply the SQL from `outbox-relay migrate roles` once the \
         consumer runs this version, and grant the login {}",
        Role::Operator.hint(consumer.schema())
    ))
}

/// Lists all outboxes of the service: its tenants, or else the configured outboxes followed by the recorded queues.
pub(super) async fn all(settings: &Settings) -> Discovered {
    match &settings.tenant_discovery {
        Some(discovery) => tenants(settings.tenant_template(), &discovery.discoveries).await,
        None => configured_and_recorded_queues(settings).await,
    }
}

/// Like [`all`], followed by the recorded consumers that this login may read.
pub(super) async fn all_readable(settings: &Settings) -> Discovered {
    let mut found = Box::pin(all(settings)).await;
    // A configuration with tenants cannot have consumers.
    if settings.has_tenants() {
        return found;
    }

    match recorded_consumers(settings).await {
        Ok(consumers) => {
            for consumer in consumers {
                let counts = Box::pin(for_admin::admin_for_operator(&consumer).read_counts()).await;
                if counts.is_err_and(|error| error.code == ErrorCode::Denied) {
                    found.denied.push(consumer);
                } else {
                    found.outboxes.push(consumer);
                }
            }
        }
        // An unreachable database has been reported already.
        Err(error) if found.errors.contains(&error.message) => {}
        Err(error) => found.errors.push(error.message),
    }
    found
}

/// Lists the recorded consumers. They may belong to another service, so [`all`] leaves them out, and a command changes
/// one only if `--outbox` names it.
pub(super) async fn recorded_consumers(settings: &Settings) -> Result<Vec<Outbox>, AdminError> {
    // There is no database to ask if `database.url` is unset, as it may be when tenants have their own URLs.
    if settings.database.pg.is_none() {
        return Ok(Vec::new());
    }

    // The query covers the whole database, so the admin service of any outbox can run it.
    let mut admin = for_admin::admin_with_relay_login(settings.default_outbox());
    let mut schemas = Box::pin(admin.queues().list_consumer_schemas()).await?;

    schemas.retain(|schema| !settings.has_outbox_in(schema));
    Ok(schemas.iter().map(|schema| Outbox::recorded_consumer(&settings.database, schema)).collect())
}

async fn tenants(template: &Outbox, discoveries: &[Discovery]) -> Discovered {
    let Listing { outboxes, errors, warnings } = Discovery::list(discoveries).await;

    let mut found = Discovered { errors, warnings, ..Discovered::default() };
    for (name, config) in outboxes {
        match config {
            Ok(config) => found.outboxes.push(template.tenant(name, config)),
            Err(problem) => found.invalid.push(InvalidTenant { name, problem }),
        }
    }
    found
}

async fn configured_and_recorded_queues(settings: &Settings) -> Discovered {
    let mut found = Discovered { outboxes: settings.outboxes.clone(), ..Discovered::default() };
    for outbox in settings.outboxes_except_queues() {
        match Box::pin(recorded_queues(outbox)).await {
            Ok(queues) => found.outboxes.extend(queues),
            Err(error) => found.errors.push(error.message),
        }
    }
    found
}

/// Returns the queues that relays have used for `outbox`, and that the configuration lacks.
async fn recorded_queues(outbox: &Outbox) -> Result<Vec<Outbox>, AdminError> {
    let configured = &outbox.queues;
    let in_database = for_admin::admin_with_relay_login(outbox).queues().list_recorded().await?;

    let mut unconfigured = Vec::new();
    for RecordedQueue { queue, is_active, .. } in in_database {
        if !configured.contains(&queue) {
            let kind = OutboxKind::RecordedQueue { is_active };
            unconfigured.push(Outbox { kind, ..outbox.outbox_of_queue(&queue) });
        }
    }
    Ok(unconfigured)
}
