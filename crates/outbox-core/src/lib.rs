//! Core types and traits for the transactional outbox.
//!
//! A service writes an [`Event`](trait@Event) in the same transaction as its data. A [`Store`] supplies committed
//! events to a relay as [`Envelope`]s, and a [`Publisher`] sends them to a broker. This crate uses no runtime, driver,
//! clock, environment variables or files.
//!
//! # Example
//!
//! Create an event, then derive the topic and message that a publisher would send:
//!
//! ```
//! use outbox_core::wire::Format;
//! use outbox_core::{Envelope, EventId, NewEvent, Payload, TopicSyntax, TopicTemplate};
//!
//! // The application creates the event and enqueues it in its transaction.
//! let payload = Payload::json(&serde_json::json!({ "total_cents": 1100 }))?;
//! let event = NewEvent::new("order", "42", "order.placed", payload).with_header("tenant", "blue");
//!
//! // After the commit, the store returns it with its row ID and event ID.
//! let event_id: EventId = "0190a6e4-0000-7000-8000-000000000001".parse()?;
//! let envelope = Envelope::new(1, event_id, event);
//!
//! // The publisher renders the topic and the message.
//! let syntax = TopicSyntax::new(255).with_separator('.');
//! let template = TopicTemplate::parse("events.{event_type:tokens}", syntax)?;
//! assert_eq!(template.render(&envelope)?, "events.order.placed");
//!
//! let message = Format::Plain.render(&envelope, "");
//! assert_eq!(message.body, r#"{"total_cents":1100}"#);
//! assert_eq!(message.own, [("tenant", "blue")]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Cargo features
//!
//! | Feature | Default | Effect |
//! |---|---|---|
//! | `derive` | off | Provides `#[derive(Event)]` |
//! | `sqlx` | off | Lets sqlx bind and read an [`EventId`]. `outbox-pg` enables it |
//!
//! # What you need
//!
//! Most of this crate is for authors of adapters. A service needs only the first table.
//!
//! ## In a service
//!
//! | Task | Items |
//! |---|---|
//! | Define events | [`Event`](trait@Event), or [`NewEvent`] with [`Payload`] and [`Headers`]; [`AsEvent`] accepts both |
//! | Handle an invalid event | [`InvalidEvent`], [`PayloadError`] |
//! | Receive events | [`Envelope`], [`EventId`], [`Decode`], [`wire::Format::read`] |
//! | Choose a route's events | [`Filter`] |
//!
//! Write events with the `outbox-pg` crate for sqlx, or `outbox-producer` for other drivers. An
//! `outbox_relay::Service` publishes them, and runs the handlers of `outbox-consumer`.
//!
//! ## In a broker adapter
//!
//! | Task | Items |
//! |---|---|
//! | Publish | [`Publisher`], [`Capabilities`], [`PublishReport`], [`Receipt`], [`SendKey`] |
//! | Classify errors | [`PublishError`], [`ErrorKind`], [`OnUnroutable`] |
//! | Render topics and messages | [`TopicTemplate`], [`MessageTemplate`], [`wire`] |
//! | Subscribe | [`Subscriber`], [`Delivery`], [`Decoding`], [`SubscribeError`] |
//! | Report positions in the broker's log | [`Coverage`], [`Progress`], [`Log`], [`Start`] |
//! | Create queues, streams and topics | [`Provision`], [`BrokerObject`], [`ProvisionError`] |
//! | Validate settings and hide secrets | [`ConfigError`], [`units`], [`SecretSource`], [`Redactor`] |
//!
//! ## In a store for another database
//!
//! | Task | Items |
//! |---|---|
//! | Lease buckets | [`Store`], [`Buckets`], [`Ownership`], [`Routes`] |
//! | Read events | [`Lane`], [`ReadRequest`], [`ReadBatch`], [`Wakeup`] |
//! | Record outcomes | [`Confirmed`], [`WriteBack`], [`StoreError`] |

mod address;
mod backoff;
mod beat;
mod bisect;
mod buckets;
mod causes;
mod condition;
mod config_error;
mod decode;
mod delivery;
mod destination_stats;
mod envelope;
mod error;
mod event;
mod event_id;
mod headers;
mod invalid_event;
mod json_object;
mod lane;
mod lease_state;
mod mapped;
pub mod mapping;
mod ownership;
mod payload;
mod peers;
mod percent;
mod placeholder;
mod position;
mod provision;
mod publisher;
mod receivers;
mod route_report;
mod routes;
mod secret;
mod send_key;
mod start;
mod store;
mod store_error;
mod subscriber;
mod template;
mod timestamp;
mod topic;
mod topic_escape;
pub mod units;
mod unknown_aggregate;
#[doc(hidden)]
pub mod unstable;
mod wakeup;
pub mod wire;

pub use backoff::Backoff;
pub use beat::Beat;
pub use bisect::Bisect;
pub use buckets::{Buckets, fair_share};
pub use condition::{BreakerState, Condition};
pub use config_error::{ConfigError, Errors};
pub use decode::{Decode, TypeNames};
pub use delivery::{Delivery, Origin, Undecodable};
pub use destination_stats::DestinationStats;
pub use envelope::{BatchOrder, Envelope};
pub use error::{ErrorKind, PublishError};
pub use event::{AsEvent, Event, MAX_NAME_BYTES, NewEvent};
pub use event_id::EventId;
pub use headers::{Headers, InvalidHeaders, parse_headers};
pub use invalid_event::InvalidEvent;
pub use lane::{Claimed, Lane, ReadBatch, ReadRequest, ReadScope, RetryWait, Retrying, SweepPage, Unwanted};
pub use mapped::Mapped;
pub use ownership::{Acquisition, Ownership, Renewal, Standing};
pub use payload::{MAX_CONTENT_TYPE_BYTES, Payload, PayloadError};
pub use peers::Peers;
pub use percent::is_percent_encoded;
pub use position::{Coverage, Cursor, Deletion, Log, Position, Progress, Span};
pub use provision::{BrokerObject, KnownUse, ObjectState, Provision, ProvisionError};
pub use publisher::{
    CallMode, Capabilities, Concern, IntoPublisher, Outcome, PublishDuration, PublishReport, Publisher, Receipt,
    RequestLimits,
};
pub use receivers::OnUnroutable;
pub use route_report::{DestinationReport, RefusedEvent, ReportedProblem, RouteReport, SourceReport};
pub use routes::{Filter, InvalidPattern, InvalidRoutes, MAX_PATTERNS, MAX_ROUTES, Pattern, Routes, Selection};
pub use secret::{Redactor, SecretSource};
pub use send_key::SendKey;
pub use start::Start;
pub use store::{Change, Confirmed, Promotion, RetryState, Store, WriteBack, WriteBackStatus};
pub use store_error::{StoreError, StoreErrorKind};
pub use subscriber::{Decoding, MAX_RECEIVE_BYTES, SubscribeError, Subscriber, Unpack};
pub use template::MessageTemplate;
pub use timestamp::{parse_rfc3339, rfc3339_micros};
pub use topic::{TopicError, TopicSyntax, TopicTemplate};
pub use wakeup::{Activity, WakeCause, Wakeup};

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
