//! Checks, before the store opens a lane, that the database cannot make it miss any events.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, FromRow};

use crate::db::lock_wait::LockWait;
use crate::db::schema::SchemaName;
use crate::db::session::{Begin, CallError, Sessions};
use crate::db::statement;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const HIDDEN_ROWS_ERROR: &str = "row-level security hides events from the relay's role, so it would lose \
    them; give the role BYPASSRLS or disable row-level security on the table events";

const CACHED_IDS_ERROR: &str = "the sequence events_id_seq must allocate ids one at a time, or late commits would be \
    skipped; run ALTER SEQUENCE … CACHE 1 INCREMENT 1 NO CYCLE";

const MISSING_KEY_ERROR: &str = "the table events has no primary key; unless a restore is under way, \
    `outbox-relay check --connect` has the fix";

const MISSING_SEQUENCE_ERROR: &str = "the sequence events_id_seq is missing; run `outbox-relay migrate up`";

/// The statements of the check.
#[derive(Debug)]
pub(super) struct LaneCheck {
    begin: Begin,
    query: Arc<str>,
}

impl LaneCheck {
    pub(super) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self { begin: Begin::new(schema, lock_wait), query: schema.sql(include_str!("sql/lane_ready.sql")) }
    }

    /// Fails if a lane could miss events in this database.
    pub(super) async fn run(&self, sessions: &Sessions) -> Result<(), StoreError> {
        sessions.within("opening a reader", TIMEOUT, self.run_inner(sessions)).await
    }

    async fn run_inner(&self, sessions: &Sessions) -> Result<(), CallError> {
        let mut session = sessions.open().await?;
        session.begin(&self.begin, TIMEOUT).await?;
        let readiness: Option<LaneReadiness> =
            statement::query_as(AssertSqlSafe(&*self.query)).fetch_optional(session.connection()).await?;
        session.commit().await?;

        let problem = match readiness {
            None => MISSING_SEQUENCE_ERROR,
            Some(LaneReadiness { has_hidden_rows: true, .. }) => HIDDEN_ROWS_ERROR,
            Some(LaneReadiness { allocates_one_by_one: false, .. }) => CACHED_IDS_ERROR,
            Some(LaneReadiness { has_primary_key: false, .. }) => MISSING_KEY_ERROR,
            Some(_) => return Ok(()),
        };
        Err(StoreError::new(StoreErrorKind::Unprepared, problem).into())
    }
}

/// The row of `lane_ready.sql`.
#[derive(FromRow)]
struct LaneReadiness {
    /// Row-level security hides events from the role.
    #[sqlx(rename = "hidden_rows")]
    has_hidden_rows: bool,
    /// The sequence neither caches, skips nor reuses IDs.
    #[sqlx(rename = "one_by_one")]
    allocates_one_by_one: bool,
    /// A restore adds the key only after it has loaded the events.
    #[sqlx(rename = "has_key")]
    has_primary_key: bool,
}
