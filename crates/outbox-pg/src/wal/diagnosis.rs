//! Finds out why capture is not copying events, from outside the relay that runs it.
//!
//! The stored state shows only that no relay is reading the replication slot. To tell an operator why, a diagnosis
//! looks for these problems, and reports the first that applies:
//! 1. The configuration does not fit the database.
//! 2. A relay has reported a capture problem.
//! 3. Decoding the changes that are still to be copied fails.
//!
//! It also checks source clean-up, which deletes copied rows from the source tables, and reports that separately.

use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::sleep;

use super::checks::{self, Purpose};
use super::cleanup::{self, Caller, Role};
use super::config::CaptureConfig;
use super::endpoints::Endpoints;
use super::error::{CALL_TIMEOUT, CaptureError, CaptureErrorKind, Result, with_timeout};
use super::position::{Lsn, Position};
use super::probe;
use super::state::{CaptureState, Observed};
use super::status::CaptureStatus;
use crate::admin::routes;
use crate::db::schema::SchemaName;

/// How long and how often a diagnosis checks that the server has released the slot that it read.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The checks behind [`CaptureAdmin::status`](super::CaptureAdmin::status).
pub(super) struct Diagnosis<'a> {
    pub(super) endpoints: &'a Endpoints,
    pub(super) schema: &'a SchemaName,
    pub(super) config: &'a CaptureConfig,
}

impl Diagnosis<'_> {
    /// Reads the status and, if capture is on, adds the problems that only the configuration or the relays reveal.
    pub(super) async fn run(&self, conn: &mut PgConnection) -> Result<CaptureStatus> {
        let observed = Observed::load(conn, self.schema).await?;
        let is_on = observed.stored.state == CaptureState::On && !observed.has_detected_gap();
        if !is_on {
            return Ok(CaptureStatus::of(observed));
        }

        let setup = self.assess_setup(conn, &observed).await;
        let stored_position = observed.stored.position;
        let wal_end = observed.flush_lsn;
        let mut status = CaptureStatus::of(observed);

        // The connection is unusable after a timeout, so no further query is possible.
        if let Setup::Failed(error) = &setup
            && error.kind() == CaptureErrorKind::Unavailable
        {
            status.problem = Some(error.to_string());
            return Ok(status);
        }

        let caller = Caller { role: Role::Unknown, is_capture_running: status.slot_active };
        status.cleanup_problem = self.cleanup_problem(conn, caller).await?;

        let mut why_stopped = None;
        if !status.slot_active {
            why_stopped = self.reported_problem(conn).await;
            if why_stopped.is_none() && matches!(setup, Setup::Valid) {
                why_stopped = Box::pin(self.predict_halt(conn, stored_position, wal_end)).await;
            }
        }

        // Either finding is more specific than the problem that the stored state shows.
        if let Setup::Failed(error) = setup {
            status.problem = Some(error.to_string());
        } else if why_stopped.is_some() {
            status.problem = why_stopped;
        }
        Ok(status)
    }

    async fn assess_setup(&self, conn: &mut PgConnection, observed: &Observed) -> Setup {
        if self.config.validate().is_err() {
            return Setup::NotConfigured;
        }

        match self.check_setup(conn, observed).await {
            Ok(()) => Setup::Valid,
            Err(error) => Setup::Failed(error),
        }
    }

    /// Checks the configuration against the database and, while no process reads the slot, the replication connection.
    async fn check_setup(&self, conn: &mut PgConnection, observed: &Observed) -> Result<()> {
        observed.stored.require_on_and_matching(self.config)?;

        // One check needs the application name of a replication connection. Pass none for now, and repeat the checks
        // below once such a connection is open.
        checks::run(conn, self.schema, self.config, "", Purpose::Status).await?.require_no_errors()?;
        if observed.slot_is_active() {
            return Ok(());
        }

        let replication = self.endpoints.connect_replication().await?;
        observed.require_same_server(&replication.wal_sender)?;

        let application_name = &replication.wal_sender.application_name;
        checks::run(conn, self.schema, self.config, application_name, Purpose::Status).await?.require_no_errors()?;
        Ok(())
    }

    async fn cleanup_problem(&self, conn: &mut PgConnection, caller: Caller) -> Result<Option<String>> {
        let problems = cleanup::find_problems(conn, self.schema, self.config, caller).await?;
        if problems.is_empty() {
            return Ok(None);
        }

        let texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
        Ok(Some(texts.join(". ")))
    }

    /// Returns the capture problem that a relay last stored in the database. Returns `None` if the query fails, because
    /// the role may lack the privilege to see the relays.
    async fn reported_problem(&self, conn: &mut PgConnection) -> Option<String> {
        let routing = with_timeout(CALL_TIMEOUT, async { Ok(routes::list(conn, self.schema).await?) }).await.ok()?;

        routing.members.into_iter().find_map(|member| {
            let problem = member.report?.problems.into_iter().find(|problem| problem.code.starts_with("capture_"))?;
            Some(format!("relay {} last reported: {}", member.name, problem.cause))
        })
    }

    /// Decodes the changes from `start` to `end`, and returns the reason why capture would halt there. Some causes show
    /// only in the changes themselves, such as a row that was written before a column was renamed.
    async fn predict_halt(&self, conn: &mut PgConnection, start: Position, end: Lsn) -> Option<String> {
        let replication = self.endpoints.connect_replication().await.ok()?;
        let sender_pid = replication.wal_sender.pid;
        let halt = probe::predict_halt(replication, self.config, start, end).await;

        // The probe has held the slot, and the server releases it only after it has seen the connection close. Wait for
        // that, or the operator's next command would mistake the probe for a running relay.
        let released = self.wait_for_release(conn, sender_pid);
        let _ = with_timeout(RELEASE_TIMEOUT, released).await; // the reason is valid either way

        halt.map(|error| error.to_string())
    }

    async fn wait_for_release(&self, conn: &mut PgConnection, sender_pid: i32) -> Result<()> {
        loop {
            let holder = Observed::load(conn, self.schema).await?.slot_holder();
            if holder != Some(sender_pid) {
                return Ok(());
            }
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    }
}

/// How the caller's configuration fits the database.
enum Setup {
    /// The caller has no valid capture configuration, which reading the status does not need. Nothing was checked.
    NotConfigured,
    Valid,
    Failed(CaptureError),
}
