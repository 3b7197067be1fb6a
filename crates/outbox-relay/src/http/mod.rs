//! Probes, metrics, the HTTP API and the web console, as an [axum] router to mount in your own application.
//!
//! ```no_run
//! use outbox_relay::PgRelay;
//! use outbox_relay::http::{AdminRouter, Auth};
//!
//! # fn example(relay: &PgRelay, app: axum::Router) -> Result<axum::Router, Box<dyn std::error::Error>> {
//! let auth = Auth::token(std::env::var("OUTBOX_TOKEN")?)?;
//! let app = app.nest("/outbox", AdminRouter::new(relay, auth).build());
//! # Ok(app)
//! # }
//! ```
//!
//! The console is then at `/outbox/ui/`. Its links are relative, so it also works behind a proxy that adds a path
//! prefix.

pub(crate) mod api;
mod auth;
mod console;
mod deadline;
mod directory;
mod outbox_reader;
mod outboxes;
mod probes;
mod readiness;
mod router;

pub use self::auth::{Auth, User};
#[cfg(feature = "cli")]
pub(crate) use self::deadline::Deadline;
#[cfg(feature = "cli")]
pub(crate) use self::directory::{Outbox, OutboxKind};
pub use self::router::AdminRouter;
