//! Reads several outboxes for one request of the API or the console.
//!
//! An [`OutboxReader`] reads a service's outboxes one after another, and passes its database connection from each to
//! the next. A request therefore needs only one connection at a time.
//!
//! The futures of the reads are large, so most are boxed to keep the callers' futures small.

use std::time::Duration;

use futures_util::future::BoxFuture;
use outbox_pg::queues::RecordedQueue;
use tokio::time::{Instant, timeout_at};

use super::directory::{Directory, Outbox, OutboxKind};
use crate::admin::response::Status;
use crate::admin::routes::{QueueFigures, Route, RouteList};
use crate::admin::{AdminError, AdminService, ErrorCode};
use crate::problems::{Code, Problem, rules};

/// The time limit for one outbox. It is longer than the statement timeout of 10 s, so that the database's more specific
/// error arrives first.
const OUTBOX_TIMEOUT: Duration = Duration::from_secs(12);

/// The time limit for all outboxes together. It is shorter than the request timeout of 25 s, so that the response can
/// still report the outboxes that have been read.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(22);

/// The connection and the deadline that the reads of one request share.
pub(super) struct OutboxReader<'a> {
    directory: &'a Directory,
    deadline: Instant,
    /// The admin service of the outbox that was read last. It holds the connection.
    current: Option<AdminService>,
    is_for_console: bool,
}

impl<'a> OutboxReader<'a> {
    pub(super) fn new(directory: &'a Directory) -> Self {
        Self { directory, deadline: Instant::now() + TOTAL_TIMEOUT, current: None, is_for_console: false }
    }

    /// Like [`new`](Self::new), but problems quote the errors of failed events.
    pub(super) fn for_console(directory: &'a Directory) -> Self {
        Self { is_for_console: true, ..Self::new(directory) }
    }

    /// Returns the list of outboxes. It does not borrow the reader, so the caller can read while it iterates.
    pub(super) const fn directory(&self) -> &'a Directory {
        self.directory
    }

    /// Moves on to an outbox, and returns its admin service. That takes over the previous outbox's connection if both
    /// use the same database and login.
    ///
    /// The reader's time limits do not apply to calls on the service. Call it directly only for the outbox that a
    /// request is about, whose failure fails the request anyway.
    pub(super) fn switch_to(&mut self, outbox: &Outbox) -> &mut AdminService {
        let mut admin = self.directory.admin(outbox);
        admin.quotes_event_errors = self.is_for_console;
        if let Some(previous) = self.current.take() {
            admin.reuse_connection(previous);
        }
        self.current.insert(admin)
    }

    /// Runs `read` on an outbox, within the time limits. This keeps one unresponsive outbox from using up the whole
    /// request, so that the caller can report its error and continue with the others.
    pub(super) async fn read_with_timeout<T, F>(&mut self, outbox: &Outbox, read: F) -> Result<T, AdminError>
    where
        F: for<'b> FnOnce(&'b mut AdminService) -> BoxFuture<'b, Result<T, AdminError>>,
    {
        let deadline = self.deadline.min(Instant::now() + OUTBOX_TIMEOUT);
        let result = match timeout_at(deadline, read(self.switch_to(outbox))).await {
            Ok(result) => result,
            Err(_) => Err(AdminError::new(ErrorCode::Unavailable, "the database did not respond in time")),
        };

        // The connection may be broken or still busy, so the next outbox must not reuse it.
        if result.as_ref().is_err_and(|error| error.code == ErrorCode::Unavailable) {
            self.current = None;
        }
        result
    }

    /// Lists the queues of an outbox. Besides those that this process has configured, it finds the queues that other
    /// relays of the outbox have recorded in the database. A queue has no queues, and neither has a tenant (an outbox
    /// that is discovered at run time).
    pub(super) async fn list_queues(&mut self, outbox: &Outbox) -> Queues {
        if outbox.is_queue() || self.directory.has_tenants() {
            return Queues::default();
        }

        let mut queues = Queues { active: self.directory.queues_of(outbox), former: Vec::new() };

        // A failure is ignored here, because the caller also reads this outbox, and reports that failure.
        let recorded =
            self.read_with_timeout(outbox, |admin| Box::pin(admin.queues().list_recorded())).await.unwrap_or_default();
        for RecordedQueue { queue, is_active, .. } in recorded {
            let database = outbox.database.clone().with_schema(queue.schema().clone());
            let queue_outbox = Outbox { name: queue.name().to_owned(), kind: OutboxKind::Queue(queue), database };
            if self.directory.is_configured(&queue_outbox) {
                continue;
            }

            if is_active {
                queues.active.push(queue_outbox);
            } else {
                queues.former.push(queue_outbox);
            }
        }

        queues
    }

    /// Lists an outbox's routes, with the figures of each queued destination.
    pub(super) async fn read_routes(&mut self, outbox: &Outbox) -> Result<RouteList, AdminError> {
        let mut routes = Box::pin(self.switch_to(outbox).list_routes()).await?;

        // Only a route that fans out to named destinations can have queues.
        if routes.items.iter().any(|route| !route.fan_out.is_empty()) {
            let queues = Box::pin(self.read_active_queues(outbox)).await;
            copy_queue_figures(&queues, &mut routes);
        }

        Ok(routes)
    }

    /// Returns an outbox's status, with the problems of every other outbox too.
    pub(super) async fn read_status_with_all_problems(&mut self, outbox: &Outbox) -> Result<Status, AdminError> {
        let mut status = self.switch_to(outbox).read_status().await?;

        let mut others = Box::pin(self.read_active_queues(outbox)).await;
        for other in self.directory().top_level_outboxes() {
            if !other.is_same_as(outbox) {
                others.push(Box::pin(self.read_top_level(other)).await);
            }
        }

        status.problems.extend(problems_of_all(&others));
        rules::sort(&mut status.problems);
        Ok(status)
    }

    /// Reads every outbox that is not a queue. Each snapshot contains those of its queues.
    pub(super) async fn read_all_outboxes(&mut self) -> Vec<Snapshot> {
        let mut snapshots = Vec::new();
        for outbox in self.directory().top_level_outboxes() {
            snapshots.push(Box::pin(self.read_top_level(outbox)).await);
        }
        snapshots
    }

    /// Reads the queues that the routes of an outbox fill.
    pub(super) async fn read_active_queues(&mut self, outbox: &Outbox) -> Vec<Snapshot> {
        let queues = self.list_queues(outbox).await.active;
        self.read_queues(queues).await
    }

    /// Reads an outbox that is not a queue, and then its queues.
    async fn read_top_level(&mut self, outbox: &Outbox) -> Snapshot {
        let mut overview = self.read_overview(outbox).await;

        let queues = match &mut overview {
            Ok(Overview { routes, .. }) => {
                let queues = Box::pin(self.read_active_queues(outbox)).await;
                copy_queue_figures(&queues, routes);
                queues
            }
            // The outbox cannot be read, but its configured queues may still be readable.
            Err(_) => {
                let configured = self.directory.queues_of(outbox);
                self.read_queues(configured).await
            }
        };

        Snapshot { outbox: outbox.clone(), overview, queues }
    }

    async fn read_queues(&mut self, queues: Vec<Outbox>) -> Vec<Snapshot> {
        let mut snapshots = Vec::new();
        for queue in queues {
            let overview = self.read_overview(&queue).await;
            snapshots.push(Snapshot { outbox: queue, overview, queues: Vec::new() });
        }
        snapshots
    }

    async fn read_overview(&mut self, outbox: &Outbox) -> Result<Overview, AdminError> {
        let (status, routes) = self.read_with_timeout(outbox, |admin| Box::pin(admin.read_overview())).await?;
        Ok(Overview { status, routes })
    }
}

/// The queues of an outbox's destinations.
#[derive(Default)]
pub(super) struct Queues {
    pub(super) active: Vec<Outbox>,
    /// The queues that no active route fills any more. They may still hold events, which the outbox's relays report as
    /// a problem.
    pub(super) former: Vec<Outbox>,
}

/// What a request has read from one outbox.
pub(super) struct Snapshot {
    pub(super) outbox: Outbox,
    /// The outbox's status and routes, or why they could not be read.
    pub(super) overview: Result<Overview, AdminError>,
    /// The snapshots of the outbox's queues.
    pub(super) queues: Vec<Self>,
}

impl Snapshot {
    pub(super) fn status(&self) -> Option<&Status> {
        self.overview.as_ref().ok().map(|overview| &overview.status)
    }

    pub(super) fn routes(&self) -> &[Route] {
        match &self.overview {
            Ok(overview) => &overview.routes.items,
            Err(_) => &[],
        }
    }

    /// Returns the outbox's own problems, the most urgent first. A failure to read the outbox counts as a problem.
    pub(super) fn problems(&self) -> Vec<Problem> {
        match &self.overview {
            Ok(overview) => overview.status.problems.clone(),
            Err(error) => vec![Problem::new(Code::DatabaseError, &error.message)],
        }
    }

    /// Returns this snapshot, followed by those of the outbox's queues.
    pub(super) fn self_and_queues(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.queues)
    }
}

/// The status and the routes of one outbox.
pub(super) struct Overview {
    pub(super) status: Status,
    pub(super) routes: RouteList,
}

/// Overwrites the backlog, rate and problem of each queued destination in `routes` with those of its queue. A route
/// itself reports only on copying events into the queue, and not on their delivery.
pub(super) fn copy_queue_figures(queues: &[Snapshot], routes: &mut RouteList) {
    for queue in queues {
        let figures = QueueFigures {
            pending: queue.status().map(|status| status.pending),
            events_per_second: queue.overview.as_ref().map_or(0.0, |overview| overview.routes.events_per_second()),
            problems: queue.problems(),
        };
        routes.set_queue_figures(&queue.outbox.name, &figures);
    }
}

/// Returns the problems of the outboxes and their queues, each with its outbox's name, the most urgent first.
pub(super) fn problems_of_all(snapshots: &[Snapshot]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for snapshot in snapshots.iter().flat_map(Snapshot::self_and_queues) {
        for mut problem in snapshot.problems() {
            problem.scope.outbox = Some(snapshot.outbox.name.clone());
            problems.push(problem);
        }
    }

    rules::sort(&mut problems);
    problems
}
