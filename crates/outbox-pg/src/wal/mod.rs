//! Change data capture: copies table inserts and logical messages from the write-ahead log (WAL) into `events`.
//!
//! Set up the replication slot once with [`CaptureAdmin`], then run a [`Capture`] beside each relay. Only one of them
//! can read the slot at a time. Captured events are published like any others, in commit order.
//!
//! `status` and `check --connect` test the replication connection from the machine where they run.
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
//! 1. **Events are copied once.** One transaction inserts a batch and advances the stored position, and only if that
//!    position still has the expected value.
//! 2. **Reads and writes use the same server.** That transaction also requires the stream's WAL sender to hold the slot
//!    on the server being written to.
//! 3. **A restart skips no event.** A stream starts at the stored position, which never moves back and never passes an
//!    event that is only in memory.
//! 4. **The slot advances last.** A position is acknowledged only after the stream has passed the commit that stored
//!    it. Otherwise a standby could receive the advanced slot without the copied events.
//! 5. **Each position is acknowledged once.** Other status updates carry no flush position, because repeating an old
//!    one would block a server shutdown.
//! 6. **Only visible transactions are copied.** A transaction can become visible to other sessions long after the
//!    server has decoded it.
//! 7. **Gaps are reported.** A *gap* is a part of the WAL whose events may be missing, because the slot was lost or the
//!    publication changed. It halts capture until an operator accepts it. Checks continue meanwhile, and update the
//!    stored reason if they find a more severe cause.
//! 8. **Memory is bounded.** At most two batches are in memory, whatever the size of a transaction.
//!
//! # A publication's owner
//! A new owner is not a gap, but it hides earlier changes to the publication's options, so a relay must have seen
//! those. Giving the publication, but none of its tables, to the superuser that `initdb` created causes a false gap.
//!
//! # Why events are copied
//!
//! Teams that leave Debezium often cannot change their producers, and some delete each row in the inserting
//! transaction. Such events exist only in the WAL. But a replication stream has one position, whereas retries must
//! reread single events.
//!
//! Capture therefore inserts decoded events into `events`. Publishing from the stream would duplicate ordering, retries
//! and load sharing, and a broker outage would retain WAL.

mod admin;
mod backfill;
mod batch;
mod bulk;
mod capture;
mod checks;
mod cleanup;
mod config;
mod debezium;
mod decoder;
mod diagnosis;
mod endpoints;
mod error;
mod event;
mod existing_rows;
mod extract;
mod field;
#[doc(hidden)]
pub mod fuzzing;
mod gap;
mod health;
mod init;
mod locked;
mod mapping;
mod message;
mod parts;
mod position;
mod preview;
mod probe;
mod progress;
mod protocol;
mod reader;
mod replication;
mod resume;
mod start;
mod state;
mod status;
mod stream;
mod table;
mod writer;

pub use admin::CaptureAdmin;
pub use capture::Capture;
pub use config::{CaptureConfig, TableMapping};
pub use debezium::DebeziumOutput;
pub use error::{CaptureError, CaptureErrorKind};
pub(crate) use extract::bytea_text;
pub use field::{Epoch, Field, FieldSource, RowFilter};
pub use health::CaptureHealth;
pub use position::Lsn;
pub use preview::PreviewEvent;
pub(crate) use preview::preview;
pub use start::{InitProgress, Start};
pub use state::CaptureState;
pub use status::{CaptureStatus, status};
pub(crate) use table::is_zone;
