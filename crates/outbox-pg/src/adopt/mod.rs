//! Adopts an existing outbox table: proposes a mapping, previews its events and generates a trigger cut-over.
//!
//! Nothing in this module changes the database. The same mapping works for [capture](crate::wal) and for a [`Cutover`].
//!
//! ```no_run
//! use outbox_pg::adopt::{AdoptError, SourceTable};
//!
//! # async fn example(conn: &mut sqlx::PgConnection) -> Result<(), AdoptError> {
//! let table = SourceTable::inspect(conn, "public.outbox_events").await?;
//! let proposal = table.propose(conn).await?;
//! println!("{}", proposal.to_toml());
//! for event in table.samples(conn, &proposal, 3).await?.events {
//!     println!("{event:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Differences from Debezium
//! The `debezium` format has no equivalent of the router's placements `envelope` and `partition`. Its records also
//! differ in these ways:
//!
//! - They carry the send time.
//! - They have `content-type`, `eventType` and `outbox-*` headers, and no `__debezium.context.*` or `NULL` headers.
//! - Header columns other than text, integers and booleans use PostgreSQL's text format.
//! - A `NULL` payload is the JSON text `null`, unless the mapping sets `tombstone_on_null` and the Kafka route sets
//!   `tombstone_header`.

mod aggregate;
mod aggregate_id;
mod aggregate_type;
mod catalog;
mod caveats;
mod cutover;
mod error;
mod event_id;
mod event_type;
mod guess;
mod infer;
mod initial_value;
mod installed;
mod marker;
mod members;
mod names;
mod proposal;
mod render;
mod search;
mod shapes;
mod source;
mod table;
#[cfg(test)]
mod tests;
mod time_zone;

pub use cutover::{Cutover, ForwardAt, OldRelay};
pub use error::AdoptError;
pub use installed::check_cutovers;
pub use proposal::Proposal;
pub use render::to_toml;
pub use source::{Samples, SourceTable};
