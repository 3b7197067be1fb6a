//! Test support for the transactional outbox.
//!
//! Use this crate to assert on the events that a service produces, to run a relay without a database or broker, and to
//! check a custom [`Publisher`](outbox_core::Publisher) or [`Store`](outbox_core::Store) against its contract. It
//! reports failures by panicking, so add it only as a development dependency.
//!
//! # Example
//!
//! Inject a broker failure, retry, and assert on the delivered event:
//!
//! ```
//! use outbox_core::{Envelope, ErrorKind, EventId, NewEvent, Payload, Publisher};
//! use outbox_testkit::expected::Expected;
//! use outbox_testkit::memory::{MemoryPublisher, Scripted};
//! use serde_json::json;
//! use uuid::Uuid;
//!
//! # #[tokio::main]
//! # async fn main() {
//! let publisher = MemoryPublisher::new().with_script(|_event, attempt| match attempt {
//!     1 => Scripted::fail(ErrorKind::Unavailable),
//!     _ => Scripted::Confirm,
//! });
//! let event = NewEvent::new("order", "7", "order.placed", Payload::raw_json(r#"{"total_cents": 4200}"#));
//! let batch = [Envelope::new(1, EventId::from_uuid(Uuid::now_v7()), event)];
//!
//! // In a service test, pass the publisher to a relay, which makes these calls.
//! assert!(publisher.publish(&batch).await.into_outcomes(1)[0].is_err());
//! assert!(publisher.publish(&batch).await.into_outcomes(1)[0].is_ok());
//!
//! let delivered = publisher.delivered();
//! assert_eq!(delivered.len(), 1);
//! Expected::event("order.placed").about("order", 7).with_fields(json!({"total_cents": 4200})).is_among(&delivered);
//! # }
//! ```
//!
//! # Features
//!
//! `scheduled` needs the Cargo feature `postgres`. Every other module is always available.
//!
//! | Module | Provides |
//! |---|---|
//! | [`expected`] | Assertions on enqueued and delivered events |
//! | [`memory`] | An in-memory store and publisher with fault injection |
//! | `scheduled` | A way to make scheduled events due without waiting |
//! | [`publisher_suite`](mod@publisher_suite) | The conformance suite for publishers |
//! | [`store_suite`](mod@store_suite) | The conformance suite for stores |
//! | [`history`] | A checker that detects lost, phantom, duplicate and reordered events |
//! | [`proxy`] | A TCP proxy that injects resets, latency and lost responses |
//! | [`kafka_gateway`] | Rewriting of a Kafka broker's advertised address, so that clients stay behind the proxy |
//! | [`round_trip`] | Property tests for a message encoder and decoder |
//! | [`golden`] | Sample events and golden-file comparison for message formats |
//! | [`services`] | Launchers for local PostgreSQL and broker servers |
//!
//! # Next steps
//!
//! - To test a service, start with [`Expected`](expected::Expected) and [`MemoryPublisher`](memory::MemoryPublisher),
//!   and read `docs/guides/testing.md` in the repository.
//! - To add a broker, implement [`PublisherHarness`](publisher_suite::PublisherHarness) and read
//!   `docs/guides/embedding.md`. This crate's `tests/it/own_publisher.rs` is a complete example.
//! - To add a database, implement [`StoreHarness`](store_suite::StoreHarness), as `tests/it/memory_store.rs` does.

pub mod expected;
pub mod golden;
pub mod history;
pub mod kafka_gateway;
pub mod memory;
pub mod proxy;
pub mod publisher_suite;
pub mod round_trip;
#[cfg(feature = "postgres")]
pub mod scheduled;
pub mod store_suite;
pub mod subscriber_suite;
mod tier;
pub use outbox_services as services;
