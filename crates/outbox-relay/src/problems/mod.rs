//! What is wrong with an outbox. `status`, the API, the console and the `outbox_problems` gauge all show this one list.
//!
//! ```
//! # fn example(relay: &outbox_relay::PgRelay) {
//! for problem in relay.health().problems() {
//!     eprintln!("{problem}. {}", problem.remedy());
//! }
//! # }
//! ```
//!
//! A process shows its own problems at once, and other relays' as of their last lease renewal. The rest comes from the
//! database, which `status`, the API and the console read on request, and the gauge and the library every 15 s.
//!
//! With many outboxes, the gauge and the list of outboxes read it every few seconds. They show pauses and other relays'
//! reports only while an event has waited 2 s. A shared cause is shown once, except by the API and the library.
//!
//! Capture and consumers have 10 s to start before they report a problem, and a sleeping outbox has 10 s to wake.

#[cfg(feature = "wal")]
mod capture;
mod component;
pub(crate) mod delays;
pub(crate) mod destinations;
pub(crate) mod groups;
mod ownership;
pub(crate) mod relays;
pub(crate) mod rules;
pub(crate) mod state;

pub use self::component::Component;
pub(crate) use self::component::Components;
#[cfg(feature = "cli")]
pub(crate) use crate::telemetry::problem::ConsumerSubject;
pub(crate) use crate::telemetry::problem::Subject;
#[cfg(feature = "admin")]
pub(crate) use crate::telemetry::problem::{Advice, DEFAULT_ROUTE, ProblemJson};
pub use crate::telemetry::problem::{Code, Problem, Scope, Severity};

/// What a subscription reports until its first attempt to connect has ended.
#[cfg(any(feature = "source", feature = "admin"))]
pub(crate) const NOT_RECEIVING_YET: &str = "not receiving yet";
