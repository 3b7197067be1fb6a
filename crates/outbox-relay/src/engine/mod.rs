//! The delivery engine: one pipeline per route.
//!
//! Events flow [`fetch`] → [`buffer`] → [`dispatch`] → [`completion`], for the buckets that [`lease`] holds. The stages
//! share the buffer. They do no I/O and never import each other.
//!
//! [`pipeline`] connects the stages and produces [`command`]s. [`route`] acquires the lease and drives the pipeline in
//! an [`event_loop`], which runs those commands on the [`executor`].
//!
//! The modules use one word for each concept:
//!
//! | Word | Meaning |
//! |---|---|
//! | Buffer | The events in memory that wait to be published, which [`buffer`] holds |
//! | Key | The unit of order: an aggregate, or a single event on an unordered route |
//! | Spill, reload | To drop an event from memory for lack of space, and to read it again |
//! | Stuck, active | A stuck key or row may have to wait for long. All others are active |
//! | Waiting, blocked | A failed event waits to be retried. It is blocked if it was rejected or has no attempts left |
//! | Health check, probe | A health check tests the destination, and a probe tests a paused topic or a cause with one event |
//! | Suspect, isolation | A suspect may break the connection or crash the relay. Isolation sends it alone |
//! | Refuse, reject | The destination refuses a request, and the database rejects a statement |

mod acks;
mod acquire;
mod background;
mod backoff;
mod buffer;
mod command;
mod completion;
mod context;
mod crash_reset;
mod deadline;
mod dispatch;
mod event;
mod event_loop;
mod executor;
mod failure;
mod fetch;
mod health;
mod idle;
mod lease;
mod owned_buckets;
mod pipeline;
mod quota;
mod rebalance;
mod recovery;
mod relay;
mod renewal;
mod report;
mod route;
mod shared;
mod supervisor;
mod suspicion;
mod task;
mod validation;
mod wakeups;
mod window;
mod yielding;

pub use self::idle::Rest;
pub use self::relay::{Relay, RelayBuilder, RelayHealth};
pub use self::task::RunError;
pub use self::validation::RouteError;

#[cfg(feature = "postgres")]
pub(crate) use self::{report::ProblemProvider, shared::SharedRoute, validation::check as check_routes};
