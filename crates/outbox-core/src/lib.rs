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
mod config_error;
mod events;
pub mod mapping;
mod percent;
mod publishing;
mod secret;
mod store;
mod subscribing;
pub mod units;
#[doc(hidden)]
pub mod unstable;
pub mod wire;

pub use backoff::Backoff;
pub use beat::Beat;
pub use bisect::Bisect;
pub use config_error::{ConfigError, Errors};
pub use events::envelope::{BatchOrder, Envelope};
pub use events::event::{AsEvent, Event, MAX_NAME_BYTES, NewEvent};
pub use events::event_id::EventId;
pub use events::headers::{Headers, InvalidHeaders, parse_headers};
pub use events::invalid_event::InvalidEvent;
pub use events::payload::{MAX_CONTENT_TYPE_BYTES, Payload, PayloadError};
pub use events::send_key::SendKey;
pub use events::timestamp::{parse_rfc3339, rfc3339_micros};
pub use percent::is_percent_encoded;
pub use publishing::destination_stats::DestinationStats;
pub use publishing::error::{ErrorKind, PublishError};
pub use publishing::provision::{BrokerObject, KnownUse, ObjectState, Provision, ProvisionError};
pub use publishing::publisher::{
    CallMode, Capabilities, Concern, IntoPublisher, Outcome, PublishDuration, PublishReport, Publisher, Receipt,
    RequestLimits,
};
pub use publishing::receivers::OnUnroutable;
pub use publishing::template::MessageTemplate;
pub use publishing::topic::{TopicError, TopicSyntax, TopicTemplate};
pub use secret::{Redactor, SecretSource};
pub use store::buckets::{Buckets, fair_share};
pub use store::condition::{BreakerState, Condition};
pub use store::lane::{Claimed, Lane, ReadBatch, ReadRequest, ReadScope, RetryWait, Retrying, SweepPage, Unwanted};
pub use store::ownership::{Acquisition, Ownership, Renewal, Standing};
pub use store::peers::Peers;
pub use store::route_report::{DestinationReport, RefusedEvent, ReportedProblem, RouteReport, SourceReport};
pub use store::routes::{Filter, InvalidPattern, InvalidRoutes, MAX_PATTERNS, MAX_ROUTES, Pattern, Routes, Selection};
pub use store::store_error::{StoreError, StoreErrorKind};
pub use store::wakeup::{Activity, WakeCause, Wakeup};
pub use store::{Change, Confirmed, Promotion, RetryState, Store, WriteBack, WriteBackStatus};
pub use subscribing::decode::{Decode, TypeNames};
pub use subscribing::delivery::{Delivery, Origin, Undecodable};
pub use subscribing::mapped::Mapped;
pub use subscribing::position::{Coverage, Cursor, Deletion, Log, Position, Progress, Span};
pub use subscribing::start::Start;
pub use subscribing::subscriber::{Decoding, MAX_RECEIVE_BYTES, SubscribeError, Subscriber, Unpack};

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
