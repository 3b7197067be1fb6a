//! Change data capture: copies table inserts and logical messages from the write-ahead log (WAL) into `events`.
//!
//! Set up the slot once with [`CaptureAdmin`], then run a [`Capture`] beside each relay. The replication slot admits one
//! of them at a time. Captured events are published like any others, in commit order.
//!
//! ```no_run
//! use outbox_pg::PgConfig;
//! use outbox_pg::wal::{Capture, CaptureConfig, TableMapping};
//!
//! # async fn example() -> Result<(), outbox_pg::ConfigError> {
//! let database = PgConfig::new("postgres://relay@localhost/app");
//! let config = CaptureConfig::new("app_outbox").with_table(TableMapping::new("public.outboxevent"));
//! tokio::spawn(Capture::new(&database, &config)?.run());
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//! 1. **Copied once.** One statement advances the position from its expected value and inserts the batch.
//! 2. **Same server.** That statement requires the stream's WAL sender to hold the slot on the server being written to.
//! 3. **Resume.** A stream starts at the stored position, which never moves back or passes a buffered event.
//! 4. **Acknowledge late.** The slot advances only after the stream has passed the copy's own commit. Otherwise a
//!    standby could receive the slot's advance without the copy.
//! 5. **Acknowledge once.** Other status updates carry no flush position; a stale one blocks server shutdown.
//! 6. **Visible first.** A transaction is copied only once it is visible, which can be long after it is decoded.
//! 7. **No silent gap.** A lost slot or a changed publication halts capture until an operator accepts the gap.
//!    Checks continue meanwhile, and the reason only becomes more severe.
//! 8. **Bounded.** At most two batches are in memory, whatever the size of a transaction.

mod admin;
mod backfill;
mod batch;
mod bulk;
mod capture;
mod checks;
mod config;
mod decoder;
mod endpoints;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod gap;
mod health;
mod mapping;
mod message;
mod position;
mod probe;
mod progress;
mod protocol;
mod source;
mod state;
mod stream;
mod writer;

pub use admin::{CaptureAdmin, InitProgress, Start};
pub use capture::Capture;
pub use config::{CaptureConfig, TableMapping};
pub use error::{CaptureError, CaptureErrorKind};
pub use health::CaptureHealth;
pub use position::Lsn;
pub use state::{CaptureState, CaptureStatus, status};
