//! Example producers, embedded relays and consumers.
//!
//! This package's `README.md` lists the programs, with the command that runs each. The library has the code that they
//! share, and compiles the manual's examples as doctests.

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

#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/testing.md")]
mod testing {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/guides/embedding.md")]
mod embedding {}

#[cfg(all(doctest, feature = "manual"))]
#[doc = include_str!("../../docs/concepts/routing.md")]
mod routing {}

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
