//! The relay of the transactional outbox.
//!
//! The library is the engine: it depends only on `dyn Store` and `dyn Publisher` and runs inside any tokio runtime.
//! The binary `outbox-relay` wires it to PostgreSQL and the brokers by a config file (feature `cli`).
//!
//! | Feature | Enables | Default |
//! |---|---|---|
//! | `postgres` | `PgRelay`, the starting point for embedding; re-export of `outbox-pg` | yes |
//! | `rabbitmq`, `nats`, `sqs`, `kafka`, `webhook` | re-export of `outbox-rabbitmq` and so on | no |
//! | `wal` | change data capture from the write-ahead log | no |
//! | `traces` | spans to an OpenTelemetry collector | no |
//! | `cli` | the binary: config file, commands, probes | no |

mod config;
mod engine;
mod handler;
pub mod metrics;
mod observer;
#[cfg(feature = "postgres")]
mod pg_relay;
mod stdout;
mod telemetry;
#[cfg(feature = "traces")]
pub mod traces;
mod wakeup;

#[cfg(feature = "cli")]
mod admin;
#[cfg(feature = "cli")]
mod brokers;
#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "cli")]
mod credentials;
#[cfg(feature = "cli")]
mod daemon;
#[cfg(feature = "cli")]
mod escape;
#[cfg(feature = "cli")]
mod failure;
#[cfg(feature = "cli")]
mod http;
#[cfg(feature = "cli")]
mod settings;

pub use config::{OnDead, Ordering, RouteConfig};
pub use engine::{Relay, RelayBuilder, RelayHealth, Rest, Route, RouteError, RunError};
pub use handler::{HandlerError, HandlerPublisher};
pub use observer::{Became, Failure, Observed, Observer};
pub use outbox_core::{ConfigError, Errors, Filter, InvalidPattern, Pattern};
#[cfg(feature = "postgres")]
pub use pg_relay::{PgRelay, builder::PgRelayBuilder, health::PgRelayHealth};
pub use stdout::StdoutPublisher;
pub use telemetry::{Counters, DestinationState, Gauges, RouteHealth, RouteStatus, Unrouted};
pub use wakeup::PollWakeup;

#[cfg(feature = "kafka")]
pub use outbox_kafka as kafka;
#[cfg(feature = "nats")]
pub use outbox_nats as nats;
#[cfg(feature = "postgres")]
pub use outbox_pg as postgres;
#[cfg(feature = "rabbitmq")]
pub use outbox_rabbitmq as rabbitmq;
#[cfg(feature = "sqs")]
pub use outbox_sqs as sqs;
#[cfg(feature = "webhook")]
pub use outbox_webhook as webhook;
