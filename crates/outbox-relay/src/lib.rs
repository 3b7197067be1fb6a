//! The relay of a transactional outbox for PostgreSQL.
//!
//! A service inserts an event into the outbox table in the same transaction as the change that it describes. The relay
//! reads committed events, publishes them to a broker and deletes each one once the broker has acknowledged it.
//! Delivery is at least once, and by default the first deliveries of each aggregate's events are in order. Several
//! relays can share one outbox.
//!
//! This crate runs the relay inside your Tokio application. With the `cli` feature, it also builds the standalone
//! `outbox-relay` binary.
//!
//! # Example
//!
//! A [`Service`] runs relays, consumers and your server together. This one creates the outbox schema, then
//! prints every event as a line of JSON until Ctrl-C is pressed:
//!
//! ```no_run
//! use outbox_relay::postgres::PgConfig;
//! use outbox_relay::{PgRelay, Service, StdoutPublisher, shutdown_signal};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let database = PgConfig::new("postgres://localhost/app");
//!
//!     // A route selects events, all of them by default, and sends them to one publisher.
//!     let relay = PgRelay::builder(database).publish("events", StdoutPublisher::new()?);
//!     let service = Service::builder().relay(relay).build()?;
//!     service.migrate().await?;
//!
//!     // `run` shuts down gracefully when the future completes.
//!     service.run(shutdown_signal()).await?;
//!     Ok(())
//! }
//! ```
//!
//! To publish to a broker, enable its feature and pass its publisher instead. The relay retries through database and
//! broker outages and logs them with `tracing`, so install a subscriber.
//!
//! # Which type starts a relay
//!
//! Use [`Service`], unless you need one of these:
//!
//! | Need | Type |
//! |---|---|
//! | One outbox, without consumers or queued destinations | [`PgRelay`] |
//! | Only handlers | `outbox_consumer::Consumer` |
//! | A schema or database per tenant | Those in [`outboxes`] |
//! | The binary's configuration and commands | `cli::Cli` |
//! | Another store than PostgreSQL | [`Relay`] |
//!
//! # Cargo features
//!
//! | Feature | Enables | Default |
//! |---|---|---|
//! | `aws-lc-rs` | That crypto provider for TLS, as in rustls | yes |
//! | `ring` | That provider instead, if the default features are off | no |
//! | `postgres` | [`Service`], [`PgRelay`], and `outbox-pg` as [`postgres`] | yes |
//! | `wal` | Change data capture from the write-ahead log (`PgRelayBuilder::with_capture`); implies `postgres` | no |
//! | `rabbitmq` | The RabbitMQ publisher, as `rabbitmq` | no |
//! | `nats` | The NATS JetStream publisher, as `nats` | no |
//! | `kafka-base` | The Apache Kafka publisher, as `kafka` | no |
//! | `kafka` | The same, and the AWS crates for Amazon MSK IAM | no |
//! | `sqs` | The Amazon SQS publisher, as `sqs` | no |
//! | `sns` | The Amazon SNS publisher, as `sns` | no |
//! | `redis` | The Redis Streams publisher, as `redis` | no |
//! | `pubsub` | The Google Cloud Pub/Sub publisher, as `pubsub` | no |
//! | `webhook` | The HTTP webhook publisher, as `webhook` | no |
//! | `subscriber` | The subscriber of each enabled broker, and `url::subscriber` | no |
//! | `source` | Receiving from a broker into an outbox, for `outbox-consumer`; implies `postgres` and `subscriber` | no |
//! | `traces` | Span export to an OpenTelemetry collector (`traces`) | no |
//! | `admin` | Probes, metrics, the HTTP API and the web console as an axum router (`http`); implies `wal` | no |
//! | `cli` | The binary and its commands (`cli`); implies `admin` and `source` | no |
//!
//! Without any feature, the crate has no database driver or broker client. With one of those, it needs a provider.
//!
//! # Where to go next
//!
//! | Task | Start at |
//! |---|---|
//! | Write events to the outbox | [`outbox_pg`] |
//! | Configure filters, ordering, retries and memory limits | [`RouteConfig`] |
//! | Keep a history of published events, or expire dead letters | [`PgRelayBuilder`] |
//! | Choose the broker at run time | [`url`] |
//! | Send every event to several brokers | [`FanOut`] |
//! | Change payloads or headers before they are sent | [`Transform`], [`MessageTemplate`] |
//! | Handle events in process, without a broker | [`HandlerPublisher`] |
//! | Mount the console and the API in your application | `http::AdminRouter` |
//! | Serve health checks and Prometheus metrics | [`PgRelayHealth`], [`problems`], [`metrics`] |
//! | React to published, retried, blocked and dead-lettered events | [`Observer`] |
//! | Publish the backlog and exit | [`Relay::run_until_idle`] |
//! | Support another broker | [`outbox_core::Publisher`], `cli::Cli` |
//!
//! The manual is in the repository's `docs` directory. Start with `guides/service.md`, and see
//! `concepts/guarantees.md` for the exact delivery guarantees.
//!
//! # Public dependencies
//!
//! These dependencies appear in the public API so that you can supply your own connections. A major upgrade of any of
//! them is a breaking change.
//!
//! | Crate | Public dependencies |
//! |---|---|
//! | `outbox-core` | `bytes`, `serde`, `serde_json`, `uuid` |
//! | `outbox-pg` | `sqlx` |
//! | `outbox-producer`, `outbox-diesel`, `outbox-sea-orm` | The database driver; `opentelemetry` |
//! | `outbox-relay` | `tokio`; `axum` with the `admin` feature |
//! | Publishers | The broker client, in `from_client` and `receive` |

mod command_line;
mod config;
mod engine;
pub mod metrics;
mod observer;
#[cfg(feature = "postgres")]
pub mod outboxes;
#[cfg(feature = "postgres")]
mod pg_relay;
#[cfg(feature = "postgres")]
pub mod problems;
mod publishers;
#[cfg(feature = "postgres")]
pub mod service;
#[cfg(feature = "source")]
#[doc(hidden)]
pub mod source;
mod telemetry;
#[cfg(feature = "traces")]
pub mod traces;
pub mod url;
mod wakeup;

#[cfg(feature = "admin")]
#[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the command line uses some of it"))]
mod admin;
#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "admin")]
pub mod http;

pub use config::{GroupRules, OnDead, Ordering, RouteConfig};
pub use engine::{Relay, RelayBuilder, RelayHealth, Rest, RouteError, RunError};
pub use observer::{Became, Failure, Observed, Observer};
pub use outbox_core::{ConfigError, Errors, Filter, InvalidPattern, MessageTemplate, Pattern};
#[cfg(feature = "postgres")]
pub use pg_relay::{PgRelay, builder::PgRelayBuilder, destination::Destination, health::PgRelayHealth};
pub use publishers::{FanOut, HandlerError, HandlerPublisher, StdoutPublisher, Transform};
#[cfg(feature = "postgres")]
pub use service::{Service, shutdown_signal};
pub use telemetry::{Counters, DestinationState, Gauges, RouteHealth, RouteStatus, Unrouted};
pub use wakeup::PollWakeup;

#[cfg(feature = "kafka-base")]
pub use outbox_kafka as kafka;
#[cfg(feature = "nats")]
pub use outbox_nats as nats;
#[cfg(feature = "postgres")]
pub use outbox_pg as postgres;
#[cfg(feature = "pubsub")]
pub use outbox_pubsub as pubsub;
#[cfg(feature = "rabbitmq")]
pub use outbox_rabbitmq as rabbitmq;
#[cfg(feature = "redis")]
pub use outbox_redis as redis;
#[cfg(feature = "sns")]
pub use outbox_sns as sns;
#[cfg(feature = "sqs")]
pub use outbox_sqs as sqs;
#[cfg(feature = "webhook")]
pub use outbox_webhook as webhook;
