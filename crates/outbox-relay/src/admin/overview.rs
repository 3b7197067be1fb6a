//! Reads the status and the routes of an outbox, and derives their problems.
//!
//! The problems come from two inputs: what the database says (`StoredState`), and what a relay in this process knows
//! (`ProcessState`).

use std::sync::Arc;
use std::time::SystemTime;

use outbox_pg::retries::{self, CommonError};
use outbox_pg::routes::{Backlog, Routing};
use outbox_pg::wal::{self, CaptureState, CaptureStatus};
use outbox_pg::{check, layout, routes, status};

use super::cause::Cause;
use super::database::{Database, read, run_query};
use super::diagnosis::Diagnosis;
use super::error::Result;
use super::local::LocalConfig;
use super::response::Status;
use super::routes::RouteList;
use crate::problems::rules;
use crate::problems::state::{ProcessState, StoredState};
use crate::problems::{Code, Problem};

/// The result of reading the state of capture. It is `Ok(None)` if the outbox does not use capture.
pub(super) type CaptureRead = Result<Option<CaptureStatus>>;

/// Makes the reads for one request.
pub(super) struct OverviewReader<'a> {
    database: &'a mut Database,
    local: &'a LocalConfig,
    process: ProcessState,
    quotes_event_errors: bool,
}

impl<'a> OverviewReader<'a> {
    pub(super) fn new(
        database: &'a mut Database,
        local: &'a LocalConfig,
        mut process: ProcessState,
        quotes_event_errors: bool,
    ) -> Self {
        // The caller's configuration decides how problems name the outbox.
        process.subject = Some(Arc::clone(&local.subject));
        Self { database, local, process, quotes_event_errors }
    }

    /// Reads everything. The state of capture is read too, unless the caller passes it.
    pub(super) async fn read_status_and_routes(mut self, capture: Option<CaptureRead>) -> Result<(Status, RouteList)> {
        // Counting fails on an unsupported product with an obscure error. The layout names the product.
        let (connection, schema) = self.database.ensure_open().await?;
        let schema = schema.clone();
        let layout = run_query(&schema, layout::read(connection, &schema)).await?;
        let counts = read!(self.database, status::status).await.map_err(|error| error.explained_by(&layout))?;

        let RoutesAndBacklog { routing, backlog, errors, mut list } = self.read_routes_and_backlog().await?;
        let publication_warnings = self.read_publication_warnings(&routing).await?;
        let capture = match capture {
            Some(read_by_caller) => read_by_caller,
            None => self.read_capture().await,
        };

        let stored = StoredState {
            routing: Some(routing),
            backlog,
            oldest_age: counts.pending.oldest_age.unwrap_or_default(),
            overdue: counts.overdue,
            retrying: counts.retries.rows,
            blocked: counts.blocked.rows,
            dead_letters: counts.dead_letters.rows,
            capture: self.report_capture_error(capture),
            publication_warnings,
            layout,
            may_sleep: self.local.is_tenant,
        };
        let mut problems = self.derive_problems(&stored).await?;
        self.explain_routes(&mut list, &problems);
        for problem in &mut problems {
            add_details(problem, &counts, &errors);
        }

        // The problems of the individual relays must name the outbox in the same way as the others.
        let mut status = Status::new(&schema, counts, list.unrouted, list.paused_names(), problems, stored);
        for problem in status.owners.iter_mut().filter_map(|owner| owner.problem.as_mut()) {
            problem.subject.clone_from(&self.process.subject);
        }
        Ok((status, list))
    }

    /// Reads only the routes, each with its backlog and its most urgent problem.
    pub(super) async fn read_routes(mut self) -> Result<RouteList> {
        let RoutesAndBacklog { routing, backlog, mut list, .. } = self.read_routes_and_backlog().await?;

        let may_sleep = self.local.is_tenant;
        let stored = StoredState { routing: Some(routing), backlog, may_sleep, ..StoredState::default() };
        let problems = rules::derive(&stored, &self.process, SystemTime::now());

        self.explain_routes(&mut list, &problems);
        Ok(list)
    }

    async fn read_routes_and_backlog(&mut self) -> Result<RoutesAndBacklog> {
        let routing = read!(self.database, routes::list).await?;
        let (backlog, is_exact) = read!(self.database, routes::estimate_backlog).await?;
        let errors =
            if self.quotes_event_errors { read!(self.database, retries::commonest_errors).await? } else { Vec::new() };

        let mut list = RouteList::new(&routing, &backlog, is_exact);
        for route in &mut list.items {
            let name = Some(route.name.as_str());
            let failed =
                errors.iter().find(|failed| routing.route_of(&failed.aggregate_type, &failed.event_type) == name);
            route.problem = failed.map(|failed| self.diagnose_failed_events(failed));
        }
        Ok(RoutesAndBacklog { routing, backlog, errors, list })
    }

    fn diagnose_failed_events(&self, failed: &CommonError) -> Diagnosis {
        let (cause, code) =
            if failed.is_blocked { (Cause::Blocked, Code::Blocked) } else { (Cause::Backoff, Code::Retrying) };
        Diagnosis::new(cause, Some(&failed.error))
            .reworded(code.summary(), &self.local.add_command_flags(code.remedy()))
    }

    /// Returns a warning for each logical replication publication that a new partition of the history would break.
    async fn read_publication_warnings(&mut self, routing: &Routing) -> Result<Vec<String>> {
        if !routing.keeps_history() {
            return Ok(Vec::new());
        }
        read!(self.database, check::partition_publications).await
    }

    async fn read_capture(&mut self) -> CaptureRead {
        // A process that serves many outboxes does not support capture.
        if self.local.is_tenant {
            return Ok(None);
        }

        let (conn, schema) = self.database.ensure_open().await?;
        let status = run_query(schema, wal::status(conn, schema)).await;
        if self.process.captures {
            return status.map(Some);
        }

        // This process does not run capture, but another may. Ignore errors, because a role that was created before
        // capture existed lacks the privilege to read its state.
        Ok(status.ok().filter(|status| status.state != CaptureState::Off))
    }

    /// Turns a failure to read the state of capture into a problem, so that the rest of the status is still shown.
    fn report_capture_error(&mut self, capture: CaptureRead) -> Option<CaptureStatus> {
        match capture {
            Ok(status) => status,
            Err(error) => {
                // `Stale` is the code for "health is unknown".
                self.process.problems.push(Problem::new(Code::Stale, format!("capture: {error}")));
                None
            }
        }
    }

    /// Returns the outbox's problems. If a relay is missing, also checks whether the database keeps it from starting.
    async fn derive_problems(&mut self, stored: &StoredState) -> Result<Vec<Problem>> {
        let mut problems = rules::derive(stored, &self.process, SystemTime::now());
        if problems.iter().any(|problem| problem.code == Code::NoRelay) {
            let facts = read!(self.database, check::facts).await?;
            rules::explain_missing_relay(&mut problems, &facts.blockers());
        }
        Ok(problems)
    }

    /// Tells each route why it is not delivering.
    fn explain_routes(&self, list: &mut RouteList, problems: &[Problem]) {
        list.set_problems(problems);
        if self.local.is_tenant {
            list.mark_sleeping_routes();
        }
    }
}

/// The routes and their pending events, both as the database returns them and as a response.
struct RoutesAndBacklog {
    routing: Routing,
    backlog: Vec<Backlog>,
    errors: Vec<CommonError>,
    /// The response, whose only problems so far are failed events.
    list: RouteList,
}

/// Adds what the probes do not read.
fn add_details(problem: &mut Problem, counts: &status::Status, errors: &[CommonError]) {
    match problem.code {
        Code::Blocked | Code::Retrying => {
            let is_blocked = problem.code == Code::Blocked;
            let Some(failed) = errors.iter().find(|failed| failed.is_blocked == is_blocked) else { return };

            let count = if is_blocked { counts.blocked } else { counts.retries };
            problem.cause += if count.rows > 1 { ", most often: " } else { ": " };
            problem.cause += &failed.error;
        }
        // A relay that has crashed leaves its lease behind.
        Code::NoRelay => {
            let leases = counts
                .owners
                .iter()
                .filter(|lease| lease.buckets > 0 && problem.scope.route.as_ref() == Some(&lease.route));
            if let Some(silence) = leases.filter_map(|lease| lease.report_age).min() {
                problem.since = SystemTime::now().checked_sub(silence);
            }
        }
        _ => {}
    }
}
