//! Core types and traits for the transactional outbox.
//!
//! A service writes an [`Event`](trait@Event) in the same transaction as its data. A [`Store`] supplies committed events to a relay
//! as [`Envelope`]s, and a [`Publisher`] sends them to a broker. This crate uses no runtime, driver, clock, environment
//! variables or files.
//!
//! | You write | start with |
//! |---|---|
//! | business code that emits events | [`Event`](trait@Event), [`NewEvent`] |
//! | an adapter for a broker | [`Publisher`], [`PublishReport`], [`ErrorKind`] |
//! | a store over another database | [`Store`], [`Lane`] |

mod backoff;
mod beat;
mod bisect;
mod buckets;
mod condition;
mod config_error;
mod envelope;
mod error;
mod event;
mod headers;
mod lane;
mod ownership;
mod percent;
mod publisher;
mod routes;
mod secret;
mod store;
mod store_error;
mod timestamp;
mod topic;
pub mod units;
mod wakeup;
pub mod wire;

pub use backoff::Backoff;
pub use beat::Beat;
pub use bisect::Bisect;
pub use buckets::{Buckets, fair_share};
pub use condition::{BreakerState, Condition};
pub use config_error::{ConfigError, Errors};
pub use envelope::Envelope;
pub use error::{ErrorKind, PublishError};
pub use event::{
    AsEvent, Event, EventId, Headers, InvalidEvent, MAX_CONTENT_TYPE_BYTES, MAX_NAME_BYTES, NewEvent, Payload,
    PayloadError,
};
pub use headers::{InvalidHeaders, parse_headers};
pub use lane::{Claimed, Lane, ReadBatch, ReadRequest, ReadScope, Retrying, SweepPage, Unwanted};
/// Derives the [`Event`](trait@Event) trait. Requires the `derive` feature.
///
/// ```
/// use outbox_core::Event;
///
/// #[derive(serde::Serialize, Event)]
/// #[event(aggregate_type = "order", event_type = "order.placed")]
/// struct OrderPlaced {
///     #[event(aggregate_id)]
///     order: i64,
/// }
///
/// assert_eq!(OrderPlaced { order: 17 }.aggregate_id(), "17");
/// ```
#[cfg(feature = "derive")]
pub use outbox_derive::Event;
pub use ownership::{Acquisition, Ownership, Renewal, Standing};
pub use percent::is_percent_encoded;
pub use publisher::{Capabilities, Outcome, PublishReport, Publisher, Receipt};
pub use routes::{Filter, InvalidPattern, InvalidRoutes, MAX_PATTERNS, MAX_ROUTES, Pattern, Routes, Selection};
pub use secret::{Redactor, SecretSource};
// Lets derived code name the trait, whatever the user's crate calls serde.
#[cfg(feature = "derive")]
#[doc(hidden)]
pub use serde::Serialize as __Serialize;
pub use store::{Change, Confirmed, Promotion, RetryState, Store, WriteBack, WriteBackStatus};
pub use store_error::{StoreError, StoreErrorKind};
pub use timestamp::{parse_rfc3339, rfc3339_micros};
pub use topic::{TopicError, TopicSyntax, TopicTemplate};
pub use wakeup::{Activity, WakeCause, Wakeup};
