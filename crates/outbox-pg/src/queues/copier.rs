//! The publisher of a queued destination. It copies events from the outbox into the destination's queue, which is in
//! the same database. The relay takes a committed copy as an acknowledgement, and deletes the original.
//!
//! The database copies the stored rows, so payloads do not travel, and an event that has been erased is not copied. A
//! queue accepts copies only while it is active, which the `handover` module decides.
//!
//! A failover to an asynchronous replica can lose a copy that was acknowledged while keeping its original. The copier
//! therefore remembers its recent copies, and the server that has them. When it reaches another server, it restores
//! them: it makes them again there, before any new copy and before an original is deleted. A server is identified by
//! its start time.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    CallMode, Capabilities, Envelope, ErrorKind, EventId, PublishError, PublishReport, Publisher, Receipt, StoreError,
    StoreErrorKind,
};
use parking_lot::Mutex;
use sqlx::{Executor as _, FromRow, PgConnection, Row as _};

use super::queue::Queue;
use crate::db::lock_wait::LockWait;
use crate::db::prepared::{self, Call, Prepared, Settings};
use crate::db::primary::StartTime;
use crate::db::schema::array_literal;
use crate::db::session::{CallError, Pool, Session, Sessions};

/// The timeout for one call, including the wait for a connection.
const TIMEOUT: Duration = Duration::from_secs(15);

/// How many recent copies are remembered. A copy is lost only if the replica lags by more than this many.
const REMEMBERED: usize = 50_000;

/// A start time that no server has. If `copy.sql` expects it, the statement copies nothing.
const NO_SERVER: StartTime = 0;

/// Copies events into one queue.
pub(super) struct Copier {
    queue: Queue,
    sessions: Arc<Sessions>,
    /// Takes the shared lock that keeps the queue from being deactivated during a copy.
    lock_statement: Prepared,
    copy_statement: Prepared,
    /// What a restore does if the queue is inactive.
    restore_policy: IfInactive,
    recent: Mutex<RecentCopies>,
    /// Held while the recent copies are restored, so that only one call restores them.
    restoring: tokio::sync::Mutex<()>,
}

impl Copier {
    pub(super) fn new(queue: Queue, pool: &Arc<Pool>) -> Self {
        Self {
            // A copier may use as many connections at once as one of the relay's routes.
            sessions: Sessions::of_route(pool),
            lock_statement: Prepared::new(queue.sql(include_str!("sql/copy_lock.sql"))),
            copy_statement: Prepared::new(queue.sql(include_str!("sql/copy.sql"))),
            queue,
            restore_policy: IfInactive::Skip,
            recent: Mutex::default(),
            restoring: tokio::sync::Mutex::default(),
        }
    }

    /// Creates the copier of a queue that is no longer configured, and is deactivated once it is empty.
    ///
    /// If a failover loses this relay's copies, another relay can find that queue empty and deactivate it. The copies
    /// must be restored all the same.
    pub(super) fn for_leftover(queue: Queue, pool: &Arc<Pool>) -> Self {
        Self { restore_policy: IfInactive::CopyAnyway, ..Self::new(queue, pool) }
    }

    /// Whether there are recent copies that were made on another server than this connection's.
    pub(super) async fn may_have_lost_copies(&self, connection: &mut PgConnection) -> sqlx::Result<bool> {
        let server = server_start(connection).await?;
        let recent = self.recent.lock();
        Ok(!recent.keys.is_empty() && !recent.are_on(server))
    }

    /// Forgets the recent copies. Call it once they have all been delivered.
    pub(super) fn forget_copies(&self) {
        self.recent.lock().keys = VecDeque::new();
    }

    /// Restores the recent copies if the server has changed since they were made.
    pub(super) async fn restore_lost_copies(&self) -> Result<(), StoreError> {
        if self.recent.lock().keys.is_empty() {
            return Ok(());
        }

        let work = async {
            let mut session = self.sessions.open().await?;
            let server = server_start(session.connection()).await?;
            self.restore_on(&mut session, server).await?;
            session.keep(); // returns the connection to the pool
            Ok(())
        };
        self.sessions.within("checking the copies in a queue", TIMEOUT, work).await
    }

    /// Copies the events in one transaction, unless the queue is inactive.
    pub(super) async fn copy(&self, events: &[Envelope]) -> Result<CopyOutcome, PublishError> {
        let keys: Vec<EventKey> = events.iter().map(EventKey::of).collect();

        // Every failure counts as an outage, because none is the fault of an event. If the copy has committed after
        // all, the retry only causes a duplicate.
        self.sessions
            .within("copying events into the queue", TIMEOUT, self.copy_on_current_server(&keys))
            .await
            .map_err(|error| PublishError::new(ErrorKind::Unavailable, error.to_string()))
    }

    /// Tries the copy until it has run on the server that has the recent copies.
    async fn copy_on_current_server(&self, keys: &[EventKey]) -> Result<CopyOutcome, CallError> {
        let mut session = self.sessions.open().await?;

        let outcome = loop {
            match self.attempt_copy(&mut session, keys).await? {
                Attempt::Finished(outcome) => break outcome,
                Attempt::UnexpectedServer(server) => self.restore_on(&mut session, server).await?,
                Attempt::ServerReplaced => {}
            }
        };

        session.keep();
        Ok(outcome)
    }

    async fn attempt_copy(&self, session: &mut Session<'_>, keys: &[EventKey]) -> Result<Attempt, CallError> {
        let expected_server = self.recent.lock().server();
        let response = self.run_copy_statement(session, keys, expected_server, IfInactive::Skip).await?;

        if expected_server != Some(response.server) {
            return Ok(Attempt::UnexpectedServer(response.server));
        }
        if !response.is_active {
            return Ok(Attempt::Finished(CopyOutcome::QueueInactive));
        }

        let mut recent = self.recent.lock();
        if recent.server() != expected_server {
            return Ok(Attempt::ServerReplaced);
        }

        recent.add(keys);
        Ok(Attempt::Finished(CopyOutcome::Copied))
    }

    /// Makes the recent copies again on `server`, unless it already has them. A copy whose original has left the outbox
    /// is skipped.
    ///
    /// After an error, the copies' location remains `Restoring`, so the next call starts again.
    async fn restore_on(&self, session: &mut Session<'_>, server: StartTime) -> Result<(), CallError> {
        let _restoring = self.restoring.lock().await;
        if self.recent.lock().are_on(server) {
            return Ok(());
        }

        let keys = self.recent.lock().begin_restoring();

        // The statement itself applies the policy, so `response.is_active` needs no check.
        let response = self.run_copy_statement(session, &keys, Some(server), self.restore_policy).await?;
        if response.server != server {
            return Err(StoreError::new(StoreErrorKind::Unavailable, "the database has restarted again").into());
        }

        self.recent.lock().finish_restoring(server);
        Ok(())
    }

    /// Runs the copy in a transaction. It copies nothing unless the session is on `expected_server`.
    async fn run_copy_statement(
        &self,
        session: &mut Session<'_>,
        keys: &[EventKey],
        expected_server: Option<StartTime>,
        if_inactive: IfInactive,
    ) -> Result<CopyResponse, CallError> {
        let arguments = copy_arguments(keys, expected_server, if_inactive);
        let calls = [Call::without_arguments(&self.lock_statement), Call::new(&self.copy_statement, &arguments)];

        // The wait for the lock has no timeout of its own, but the statement timeout covers it.
        let settings = Settings::new(TIMEOUT, LockWait::Unlimited);
        let rows = prepared::transaction(session, settings, &calls).await?;

        // Each of the two statements returns one row.
        let copy_row = rows.last().ok_or(sqlx::Error::RowNotFound)?;
        Ok(CopyResponse::from_row(copy_row)?)
    }
}

impl fmt::Debug for Copier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Copier").field("queue", &self.queue).finish_non_exhaustive()
    }
}

#[async_trait]
impl Publisher for Copier {
    fn capabilities(&self) -> Capabilities {
        // A batch stays in order, because one statement copies all of it. Pipelining affects only speed. A route uses
        // only the capabilities that all its destinations have, so a queue without it would slow the others down.
        Capabilities::CAUTIOUS.keeping_order_in_batch().with_calls(CallMode::PipelinedBatches)
    }

    fn describe(&self) -> String {
        format!("queue in schema {}", self.queue.schema())
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("queue")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if events.is_empty() {
            return PublishReport::from_iter([]);
        }

        // The future of a copy is large, so it is boxed.
        let copied = Box::pin(self.copy(events)).await;
        report(copied, events.len())
    }

    /// Tests the queue by copying no events. That succeeds for an inactive queue too, because a relay also checks its
    /// destinations while it waits to take over.
    async fn check(&self) -> Result<(), PublishError> {
        Box::pin(self.copy(&[])).await.map(drop)
    }
}

/// How a call of [`Copier::copy`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyOutcome {
    Copied,
    /// Nothing was copied, because the queue is not active.
    QueueInactive,
}

/// How one attempt to copy has ended.
enum Attempt {
    Finished(CopyOutcome),
    /// Nothing was copied, because the recent copies must first be restored on this server. A new copier expects no
    /// server, so this is also how it learns its first one.
    UnexpectedServer(StartTime),
    /// A concurrent call has found a new server meanwhile, so these copies went to the old one.
    ServerReplaced,
}

/// Turns the result of a copy into the outcomes of its events.
pub(super) fn report(copied: Result<CopyOutcome, PublishError>, events: usize) -> PublishReport {
    let outcome = match copied {
        Ok(CopyOutcome::Copied) => Ok(Receipt::confirmed()),
        // A queue is deactivated only by a relay whose configuration lacks it. Relays with different configurations
        // never run side by side, so that relay has replaced this one.
        Ok(CopyOutcome::QueueInactive) => {
            Err(PublishError::new(ErrorKind::Unavailable, "relays with other queued destinations have taken over"))
        }
        Err(error) => Err(error),
    };
    std::iter::repeat_n(outcome, events).collect()
}

/// The latest acknowledged copies.
#[derive(Default)]
struct RecentCopies {
    location: Location,
    /// Oldest first.
    keys: VecDeque<EventKey>,
}

impl RecentCopies {
    /// Returns the server that is known to have them. New copies may be made only there.
    const fn server(&self) -> Option<StartTime> {
        match self.location {
            Location::On(server) => Some(server),
            Location::Unknown | Location::Restoring => None,
        }
    }

    fn are_on(&self, server: StartTime) -> bool {
        self.server() == Some(server)
    }

    /// Remembers a whole batch, even one that exceeds [`REMEMBERED`]. Forgets earlier copies to make room for it.
    fn add(&mut self, batch: &[EventKey]) {
        let room_for_earlier = REMEMBERED.saturating_sub(batch.len());
        let excess = self.keys.len().saturating_sub(room_for_earlier);

        self.keys.drain(..excess);
        self.keys.extend(batch);
    }

    /// Returns the copies to restore on a new server. Until `finish_restoring`, no other copy succeeds.
    fn begin_restoring(&mut self) -> Vec<EventKey> {
        self.location = Location::Restoring;
        self.keys.iter().copied().collect()
    }

    const fn finish_restoring(&mut self, server: StartTime) {
        self.location = Location::On(server);
    }
}

/// Which server has the recent copies.
#[derive(Clone, Copy, Default)]
enum Location {
    /// The copier has not reached a server yet.
    #[default]
    Unknown,
    /// They are being restored on a new server, or that has failed.
    Restoring,
    On(StartTime),
}

/// Identifies an event in the outbox.
#[derive(Clone, Copy)]
struct EventKey {
    row_id: i64,
    event_id: EventId,
}

impl EventKey {
    fn of(event: &Envelope) -> Self {
        Self { row_id: event.id, event_id: event.event_id }
    }
}

/// Whether to copy the events if the queue is inactive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfInactive {
    Skip,
    CopyAnyway,
}

/// The row of `copy.sql`.
#[derive(FromRow)]
struct CopyResponse {
    /// Whether the queue is active.
    is_active: bool,
    /// The server that ran the statement.
    #[sqlx(rename = "started")]
    server: StartTime,
}

/// Returns the parameters of `copy.sql` as SQL literals.
fn copy_arguments(keys: &[EventKey], expected_server: Option<StartTime>, if_inactive: IfInactive) -> [String; 4] {
    let row_ids: Vec<i64> = keys.iter().map(|key| key.row_id).collect();
    let event_ids: Vec<EventId> = keys.iter().map(|key| key.event_id).collect();
    let expected_start_time = expected_server.unwrap_or(NO_SERVER);
    let even_if_inactive = if_inactive == IfInactive::CopyAnyway;

    [array_literal(&row_ids), array_literal(&event_ids), expected_start_time.to_string(), even_if_inactive.to_string()]
}

async fn server_start(connection: &mut PgConnection) -> sqlx::Result<StartTime> {
    let row = connection.fetch_one(sqlx::raw_sql(include_str!("sql/server_start.sql"))).await?;
    row.try_get(0)
}
