//! Configures logging to stderr.

use std::io::stderr;

use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::settings::{Log, LogFormat};

/// Crates that follow `log.level`. Drivers log from `warn` only, because their debug lines may contain addresses and
/// SQL.
const OWN_TARGETS: &[&str] = &[
    "outbox_core",
    "outbox_kafka",
    "outbox_nats",
    "outbox_pg",
    "outbox_rabbitmq",
    "outbox_relay",
    "outbox_sqs",
    "outbox_webhook",
];

/// Clients that log every error they also return. The relay logs those errors itself.
///
/// The PostgreSQL driver would log the value of an unknown URL parameter, such as a misspelt password.
const MUTED_TARGETS: &[&str] = &["lapin", "async_nats", "krafka", "sqlx_postgres::options"];

/// Installs the global subscriber. Later calls have no effect.
pub(crate) fn start(log: Log) {
    let drivers = LevelFilter::from_level(log.level.min(Level::WARN));
    let own = OWN_TARGETS.iter().map(|target| (*target, LevelFilter::from_level(log.level)));
    let filter = Targets::new().with_default(drivers).with_targets(own);
    let filter = filter.with_targets(MUTED_TARGETS.iter().map(|target| (*target, LevelFilter::OFF)));
    let registry = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(stderr);
    let started = match log.format {
        LogFormat::Text => registry.with(lines.with_ansi(false)).try_init(),
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).try_init(),
    };
    // This fails only if an embedding application has installed its own subscriber, which then stays in use.
    drop(started);
}
