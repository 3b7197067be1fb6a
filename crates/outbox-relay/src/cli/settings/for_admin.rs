//! Derives the inputs of the admin services from the settings. The services also run without the binary, so they do not
//! read settings themselves.

use std::sync::Arc;

use outbox_core::wire::Format;
use outbox_pg::queues::Queue;
use outbox_pg::wal::{CaptureAdmin, DebeziumOutput};

use super::{Settings, Wakeup};
use crate::Ordering;
use crate::admin::check::Requirements;
use crate::admin::{AdminError, AdminService, CaptureService, ErrorCode, Limits, LocalConfig};

pub(crate) fn local_config(settings: &Settings) -> LocalConfig {
    let routes = settings.routes.iter().map(|route| &route.config);
    LocalConfig {
        routes: routes.map(|route| (route.name.clone(), route.ordering == Ordering::Aggregate)).collect(),
        keeps_history: settings.history.is_some(),
        takes_turns: settings.takes_turns,
    }
}

/// Returns the admin service of the outbox.
pub(crate) fn service(settings: &Settings) -> AdminService {
    AdminService::new(settings.database.pg.clone(), Limits::CLI, Arc::new(local_config(settings)))
}

/// Returns the admin service of a queue. Its only route has the destination's name.
pub(crate) fn queue_service(settings: &Settings, queue: &Queue) -> AdminService {
    let is_ordered = settings.destination_of(queue).is_none_or(|to| to.route.ordering == Ordering::Aggregate);
    let local = LocalConfig { routes: vec![(queue.name().to_owned(), is_ordered)], ..LocalConfig::default() };
    AdminService::new(settings.database_of(queue), Limits::CLI, Arc::new(local))
}

pub(crate) fn requirements(settings: &Settings) -> Requirements<'_> {
    Requirements {
        keeps_history: settings.history.is_some(),
        expires_dead_letters: settings.dead_letters.is_some(),
        doorbell_fallback: match settings.wakeup {
            Wakeup::Doorbell { fallback } => Some(fallback),
            Wakeup::Poll => None,
        },
        relay_login: settings.database.pg.as_ref(),
        api_login: settings.admin.pg.as_ref().filter(|_| settings.admin.listen.is_some()),
    }
}

pub(crate) fn capture_service(settings: &Settings) -> Result<CaptureService, AdminError> {
    let invalid = |message: String| AdminError::new(ErrorCode::Invalid, message);
    let database = settings.database.pg.as_ref().ok_or_else(|| invalid("database.url: is missing".to_owned()))?;
    let mut config = settings.capture.clone().unwrap_or_default();
    config.url.clone_from(&settings.wal_url);
    let admin = CaptureAdmin::new(database, &config).map_err(|error| invalid(error.to_string()))?;
    Ok(CaptureService::new(admin, settings.capture.is_some(), debezium_outputs(settings)))
}

/// Lists the parts of Debezium's output that any destination is configured to reproduce.
fn debezium_outputs(settings: &Settings) -> Vec<DebeziumOutput> {
    let converts_keys = |converter: &str| {
        settings
            .destinations()
            .any(|destination| destination.broker.text("key_converter").as_deref() == Some(converter))
    };
    let outputs = [
        (DebeziumOutput::Headers, settings.destinations().any(|destination| destination.format == Format::Debezium)),
        (DebeziumOutput::JsonKey, converts_keys("json")),
        (DebeziumOutput::JsonKeyWithSchema, converts_keys("json-with-schema")),
    ];
    outputs.into_iter().filter_map(|(output, is_used)| is_used.then_some(output)).collect()
}
