//! Example producers, embedded relays and consumers.
//!
//! | File | Shows |
//! |---|---|
//! | `src/bin/axum-service.rs` | A web service that produces, relays and consumes events, with tests |
//! | `src/orders.rs` | Business code that writes data and its event in one transaction |
//! | `src/legacy_outbox.rs` | The same service with a Debezium outbox table, for change data capture |
//! | `src/bin/billing.rs` | The tutorial's handler, in Rust |
//! | `src/bin/custom-relay.rs` | A custom relay binary for any broker |
//! | `src/bin/journal-relay.rs` | The stock command line with a custom publisher and a transform |
//! | `src/bin/idempotent-consumer.rs` | A consumer that ignores duplicate deliveries |
//! | `src/bin/modular-monolith.rs` | In-process event handling without a broker |
//! | `src/bin/saga.rs` | Two services with typed handlers and a compensating action |
//! | `src/consumer/` | A consumer for JSON Lines and for each broker |
//! | `src/bin/demo/` | The end-to-end demo: `cargo xtask demo` |
//! | `walkthrough.md` | Two relays through an outage, rejected events and a rolling upgrade |

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../README.md")]
mod readme {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/consuming.md")]
mod consuming {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/other-producers.md")]
mod other_producers {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/reference/consumer.md")]
mod consumer_reference {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/service.md")]
mod service {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/provisioning.md")]
mod provisioning {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/testing.md")]
mod testing {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/embedding.md")]
mod embedding {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/extending.md")]
mod extending {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/queued-destinations.md")]
mod queued_destinations {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/outboxes.md")]
mod outboxes {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/writing-events.md")]
mod writing_events {}

pub mod consumer;
pub mod legacy_outbox;
pub mod orders;
pub mod writers;
