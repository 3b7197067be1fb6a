//! Builds the admin services, through which commands query and change an outbox, from the settings.
//!
//! The library uses those services too, without a configuration file. So they do not read the settings themselves, and
//! this module converts the settings into their inputs.

use std::sync::Arc;

use outbox_core::wire::Format;
use outbox_pg::wal::{CaptureAdmin, DebeziumOutput};

use super::{DestinationSettings, Outbox, OutboxKind, RouteSettings, Settings, WakeupMode};
use crate::Ordering;
use crate::admin::check::Requirements;
use crate::admin::{AdminError, AdminService, CaptureService, ErrorCode, Limits, LocalConfig, LocalDestination};
use crate::problems::{ConsumerSubject, Subject};

/// Returns what this process's configuration says about the outbox, as opposed to what relays report in the database.
pub(crate) fn local_config(outbox: &Outbox) -> LocalConfig {
    let configs = outbox.routes.iter().map(|route| &route.config);
    LocalConfig {
        routes: configs.map(|config| (config.name.clone(), config.ordering == Ordering::Aggregate)).collect(),
        destinations: outbox.routes.iter().map(|route| (route.config.name.clone(), destinations(route))).collect(),
        subject: Arc::new(subject(outbox)),
        keeps_history: outbox.history.is_some(),
        // A tenant has a relay only while it has work.
        is_tenant: outbox.is_tenant(),
    }
}

fn destinations(route: &RouteSettings) -> Vec<LocalDestination> {
    route
        .destinations
        .iter()
        .map(|destination| LocalDestination {
            name: destination.name.clone(),
            broker: destination.broker.name().to_owned(),
        })
        .collect()
}

/// Returns how problem reports and suggested commands refer to the outbox: its `--outbox` name and its consumer.
pub(crate) fn subject(outbox: &Outbox) -> Subject {
    let consumer = match outbox.consumer() {
        Some(consumer) => Some(ConsumerSubject {
            name: consumer.name.clone(),
            bridges: outbox
                .routes
                .iter()
                .filter(|route| is_bridge(route))
                .map(|route| route.config.name.clone())
                .collect(),
            is_configured: true,
        }),
        // The consumer is not in the configuration, so only the name of its schema describes it.
        None if outbox.is_local_queue() => {
            Subject::of_consumer_schema(&outbox.name).and_then(|subject| subject.consumer)
        }
        None => None,
    };

    Subject { outbox: outbox.flag_value().map(str::to_owned), consumer }
}

/// Whether a consumer's route publishes to another broker, instead of calling a handler or delivering nothing.
fn is_bridge(route: &RouteSettings) -> bool {
    route.destinations.iter().any(DestinationSettings::is_broker)
}

/// Returns the outbox's admin service, which logs in as the relay does.
pub(crate) fn admin_with_relay_login(outbox: &Outbox) -> AdminService {
    AdminService::new(outbox.database.pg.clone(), Limits::CLI, Arc::new(local_config(outbox)))
}

/// Like [`admin_with_relay_login`], for the commands of an operator. It uses `admin.database_url` if only that login
/// has the operator role.
pub(crate) fn admin_for_operator(outbox: &Outbox) -> AdminService {
    admin_with_relay_login(outbox).with_operator_login(outbox.database.operator_login.clone())
}

/// Returns what `check --connect` must verify for the relay to work with these settings.
pub(crate) fn requirements<'a>(settings: &'a Settings, outbox: &Outbox) -> Requirements<'a> {
    let serves_api = settings.admin.listen.is_some();
    Requirements {
        has_producers: outbox.has_producers(),
        keeps_history: outbox.history.is_some(),
        expires_dead_letters: settings.dead_letter_retention.is_some(),
        captures: settings.capture.is_some(),
        doorbell_fallback: match settings.wakeup {
            WakeupMode::Doorbell { fallback } => Some(fallback),
            WakeupMode::Poll => None,
        },
        relay_login: settings.database.pg.as_ref(),
        api_login: if serves_api { settings.admin.pg.as_ref() } else { None },
    }
}

/// Returns the admin service for change data capture. It exists even without `[capture]`, so that `wal drop` can remove
/// a slot that is no longer configured.
pub(crate) fn capture_service(settings: &Settings, outbox: &Outbox) -> Result<CaptureService, AdminError> {
    let Some(database) = &outbox.database.pg else {
        return Err(AdminError::new(ErrorCode::Invalid, "database.url: is missing".to_owned()));
    };

    let capture = match outbox.kind {
        OutboxKind::Main => settings.capture.as_ref(),
        _ => None,
    };
    let mut config = capture.cloned().unwrap_or_default();
    config.url.clone_from(&settings.wal_url);

    let admin =
        CaptureAdmin::new(database, &config).map_err(|error| AdminError::new(ErrorCode::Invalid, error.to_string()))?;
    Ok(CaptureService::new(admin, capture.is_some(), debezium_outputs(outbox)))
}

/// Lists the parts of Debezium's output that any destination is configured to reproduce.
fn debezium_outputs(outbox: &Outbox) -> Vec<DebeziumOutput> {
    let mut outputs = Vec::new();
    if outbox.destinations().any(|destination| destination.format == Format::Debezium) {
        outputs.push(DebeziumOutput::Headers);
    }
    if uses_key_converter(outbox, "json") {
        outputs.push(DebeziumOutput::JsonKey);
    }
    if uses_key_converter(outbox, "json-with-schema") {
        outputs.push(DebeziumOutput::JsonKeyWithSchema);
    }
    outputs
}

fn uses_key_converter(outbox: &Outbox, converter: &str) -> bool {
    outbox.destinations().any(|destination| destination.broker.read_text("key_converter").as_deref() == Some(converter))
}
