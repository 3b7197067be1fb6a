//! Renders the relay's metrics in Prometheus text format 0.0.4, so an embedding service can serve the same `/metrics`
//! as the binary.
//!
//! ```
//! use outbox_relay::metrics::{CONTENT_TYPE, Outside, render};
//! # fn answer(relay: &outbox_relay::Relay) -> (&'static str, String) {
//! // Call this in the `/metrics` handler. It performs no I/O.
//! (CONTENT_TYPE, render(&relay.health(), &Outside::default()))
//! # }
//! ```
//!
//! Values are read from atomics, without a registry. `docs/reference/metrics.md` lists all families.
//!
//! # Accuracy
//!
//! - Database gauges are sampled every 15 s on a dedicated connection with a 2 s statement timeout. A gauge is omitted
//!   if its last query failed, so values are at most about 30 s old.
//! - The pending estimate comes from PostgreSQL statistics. A late commit with a lower ID can take a minute to be
//!   counted.
//! - `outbox_delivery_latency_seconds` and `outbox_unrouted_oldest_age_seconds` compare the database and relay clocks.
//!   Clock skew distorts these metrics but does not affect delivery.

mod families;
mod figures;
#[cfg(feature = "source")]
#[doc(hidden)]
pub mod handlers;
#[cfg(any(test, feature = "source"))]
pub(crate) mod intake;
#[cfg(feature = "postgres")]
pub(crate) mod merge;
#[cfg(feature = "postgres")]
pub(crate) mod outboxes;
mod sections;
mod text;

pub use self::families::{FAMILIES, Family, FamilyKind};
pub use self::figures::{CaptureFigures, DatabaseFigures, Outside, RetentionFigures, SlotFigures};
use self::text::Text;
use crate::RelayHealth;
#[cfg(feature = "postgres")]
use crate::problems::{Problem, groups::Group};
pub use crate::telemetry::recorded::{MAX_EVENT_TYPES, OTHER};

/// The `Content-Type` of the response.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Renders the current metrics without I/O. Cardinality is bounded per route: at most [`MAX_EVENT_TYPES`] event types
/// get their own label, and the rest use [`OTHER`].
#[must_use]
pub fn render(relay: &RelayHealth, outside: &Outside) -> String {
    let routes = relay.routes();

    let mut text = Text::default();
    sections::counters(&mut text, routes);
    sections::destinations(&mut text, routes);
    sections::database(&mut text, &outside.database);
    sections::gauges(&mut text, routes);
    sections::unrouted(&mut text, relay);
    text.single(&families::LISTENER, outside.listener_up.map(u8::from));
    sections::retention(&mut text, outside.retention);
    sections::capture(&mut text, outside.capture);
    sections::slot(&mut text, outside.database.slot);
    sections::histograms(&mut text, routes);
    text.into_string()
}

/// Renders the number of problems with each code.
#[cfg(feature = "postgres")]
pub(crate) fn problems(problems: &[Problem]) -> String {
    let mut text = Text::default();
    sections::problems(&mut text, problems);
    text.into_string()
}

/// Like [`problems`] for many outboxes. A group is one cause, with the outboxes that it affects. Each group counts as
/// one problem, and a second metric counts the affected outboxes.
#[cfg(feature = "postgres")]
pub(crate) fn causes(groups: &[Group]) -> String {
    let causes: Vec<Problem> = groups.iter().map(|group| group.problem.clone()).collect();

    let mut text = Text::default();
    sections::problems(&mut text, &causes);
    sections::affected_outboxes(&mut text, groups);
    text.into_string()
}

#[cfg(test)]
mod tests;
