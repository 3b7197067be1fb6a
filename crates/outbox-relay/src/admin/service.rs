//! The entry point for every operator action. The command line, the HTTP API and the console all call it.
//!
//! An [`AdminService`] acts on one outbox. Most methods validate a request, run a query of `outbox_pg`, and convert its
//! rows to a response. A bulk change instead returns a [`Job`], which the caller runs one batch at a time.
//!
//! Three wrappers give the queries a timeout and classify their errors:
//! - `read!(database, function, arguments…)` calls `function(connection, schema, arguments…)` in a read-only
//!   transaction.
//! - `run_query(schema, future)` runs any other query.
//! - `scan(schema, future)` does the same with a much longer timeout, for a query that reads a whole table.
//!
//! The largest futures are boxed, to keep those of the callers small.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_core::{EventId, NewEvent, Routes};
use outbox_pg::events::{Copies, Receipt, Search};
use outbox_pg::operator::Selector;
use outbox_pg::routes::Routing;
use outbox_pg::{PgConfig, SchemaName, audit, dead_letters, retries, scheduled};
use sqlx::PgConnection;

use super::attribution::to_operator;
use super::audience::Audience;
use super::change::{Action, BEFORE_FIRST_ROW, Change};
use super::database::{Database, Limits, read, run_query, scan};
use super::error::{AdminError, ErrorCode, Result};
use super::events::{self, Event, EventDetail, EventList};
use super::filter::Filter;
use super::job::Job;
use super::local::LocalConfig;
use super::overview::{CaptureRead, OverviewReader};
use super::queues::QueueAdmin;
use super::replay::scan_history;
use super::request::{Due, EventQuery, Grouping, Page, RouteChange, parse_cursor, parse_state};
use super::response::{
    AuditEntry, BlockedEvent, DeadLetter, Items, Preview, Reasons, ScheduledEvent, Status, WaitingEvent,
    WholeDeadLetter,
};
use super::routes::{RouteChanged, RouteList};
use super::setup::SetupAdmin;
use super::{blocked, enqueue, pause};
use crate::problems::state::ProcessState;

/// The most groups that [`AdminService::group_dead_letters`] returns.
const MAX_REASONS: u32 = 100;

/// Runs operations on one outbox. It has its own connection, which it opens only once a request has proved valid.
#[derive(Debug)]
pub(crate) struct AdminService {
    database: Database,
    /// The caller's configuration of the outbox, such as which routes are ordered. It is used if no running relay has
    /// reported its own.
    local: Arc<LocalConfig>,
    /// The status of the routes that run in this process, if any, which is newer than what the database has.
    process: ProcessState,
    /// Whether problems quote the commonest error of failed events. That can quote a payload, so only the console,
    /// which shows payloads anyway, sets this.
    pub(crate) quotes_event_errors: bool,
}

impl AdminService {
    /// `config` is `None` if no database URL is configured. Every operation that needs the database then fails.
    pub(crate) fn new(config: Option<PgConfig>, limits: Limits, local: Arc<LocalConfig>) -> Self {
        Self {
            database: Database::new(config, limits),
            local,
            process: ProcessState::default(),
            quotes_event_errors: false,
        }
    }

    /// Sets a second login, to use if the first lacks an operator's privileges.
    pub(crate) fn with_operator_login(mut self, login: Option<Arc<PgConfig>>) -> Self {
        self.database.operator_login = login;
        self
    }

    /// Sets what the relay in this process knows about the outbox.
    pub(crate) fn with_process_state(self, process: ProcessState) -> Self {
        Self { process, ..self }
    }

    /// Continues on the connection of another outbox's service, if that is in the same database.
    pub(crate) fn reuse_connection(&mut self, other: Self) {
        self.database.reuse_connection(other.database);
    }

    /// Returns the connection, and opens it first if necessary.
    pub(crate) async fn connect(&mut self) -> Result<&mut PgConnection> {
        let (connection, _) = self.database.ensure_open().await?;
        Ok(connection)
    }

    /// Returns the time by the database clock.
    pub(crate) async fn now(&mut self) -> Result<SystemTime> {
        let (connection, schema) = self.database.ensure_open().await?;
        run_query(schema, outbox_pg::operator::now(connection)).await
    }

    /// Gives access to the operations on the outbox's tables and triggers, such as migrations.
    pub(crate) const fn setup(&mut self) -> SetupAdmin<'_> {
        SetupAdmin { database: &mut self.database }
    }

    /// The operations on the outboxes of queued destinations and of consumers.
    pub(crate) const fn queues(&mut self) -> QueueAdmin<'_> {
        QueueAdmin { database: &mut self.database }
    }
}

// The state of the outbox. These methods go from the most complete and costly to the cheapest.
impl AdminService {
    /// Returns the outbox's status and its routes, both with their problems.
    pub(crate) async fn read_overview(&mut self) -> Result<(Status, RouteList)> {
        let capture = None;
        Box::pin(self.read_overview_with(capture)).await
    }

    /// Like [`read_overview`](Self::read_overview), for a caller that may have read the state of change data capture
    /// itself. The command line does that, because its `[capture]` settings let it examine more.
    pub(crate) async fn read_overview_with(&mut self, capture: Option<CaptureRead>) -> Result<(Status, RouteList)> {
        self.overview_reader().read_status_and_routes(capture).await
    }

    /// Returns the outbox's status, with its problems. Finding those takes the whole overview.
    pub(crate) async fn read_status(&mut self) -> Result<Status> {
        let (status, _routes) = self.read_overview().await?;
        Ok(status)
    }

    /// Returns only the number of events in each state, and the leases, without looking for problems.
    pub(crate) async fn read_counts(&mut self) -> Result<outbox_pg::status::Status> {
        read!(self.database, outbox_pg::status::status).await
    }

    /// Whether a scheduled event has been due for longer than `age`.
    pub(crate) async fn has_overdue(&mut self, age: Duration) -> Result<bool> {
        read!(self.database, outbox_pg::status::has_overdue, age).await
    }

    /// Checks that the outbox can be read.
    pub(crate) async fn ping(&mut self) -> Result<()> {
        self.read_routing().await?;
        Ok(())
    }

    fn overview_reader(&mut self) -> OverviewReader<'_> {
        OverviewReader::new(&mut self.database, &self.local, self.process.clone(), self.quotes_event_errors)
    }
}

// Routes. A `Routing` is what the database stores about them, and a `RouteList` is what an operator sees.
impl AdminService {
    /// Returns the active routes, their pauses and their live relays.
    pub(crate) async fn read_routing(&mut self) -> Result<Routing> {
        read!(self.database, outbox_pg::routes::list).await
    }

    /// Returns where the routes go, and have gone.
    #[cfg(feature = "cli")]
    pub(crate) async fn read_destinations(&mut self) -> Result<outbox_pg::unstable::Destinations> {
        read!(self.database, outbox_pg::unstable::Destinations::read).await
    }

    /// Lists the routes, each with its backlog and its most urgent problem.
    pub(crate) async fn list_routes(&mut self) -> Result<RouteList> {
        self.overview_reader().read_routes().await
    }

    /// Like [`list_routes`](Self::list_routes), but without backlogs or problems, which costs less.
    pub(crate) async fn list_routes_without_backlog(&mut self) -> Result<RouteList> {
        let routing = self.read_routing().await?;
        Ok(RouteList::without_backlog(&routing))
    }

    /// Pauses or resumes a route. After a pause, waits for the route's relays to see it.
    pub(crate) async fn change_route(&mut self, change: RouteChange) -> Result<RouteChanged> {
        let mut result = self.store_route_change(change.clone()).await?;
        if change.paused {
            result.warnings.extend(self.await_pause(&change.route).await?);
        }
        Ok(result)
    }

    /// Pauses or resumes a route without waiting for its relays.
    pub(crate) async fn store_route_change(&mut self, change: RouteChange) -> Result<RouteChanged> {
        pause::store_change(&mut self.database, &self.local, change).await
    }

    /// Waits until the route's relays have read its pause, and returns a warning for each that has not.
    pub(crate) async fn await_pause(&mut self, route: &str) -> Result<Vec<String>> {
        pause::wait_for_relays(&mut self.database, route).await
    }
}

// Events, dead letters and the audit log.
impl AdminService {
    /// Returns one page of a search for events in any state.
    pub(crate) async fn search_events(&mut self, request: EventQuery) -> Result<EventList> {
        let state = request.state.as_deref().map(parse_state).transpose()?;
        let cursor = parse_cursor("cursor", request.cursor.as_deref())?;
        let selector = self.resolve_filter(request.filter).await?;

        let mut search = Search::new(selector, request.limit, self.database.limits.search_budget);
        search.state = state;
        search.cursor = cursor;
        Box::pin(events::list(&mut self.database, &self.local, &search)).await
    }

    /// Returns one event in detail. `at` is the cursor at which a search found it, which saves a scan unless the event
    /// has moved.
    pub(crate) async fn read_event_detail(&mut self, id: EventId, at: Option<&str>) -> Result<EventDetail> {
        let at = parse_cursor("at", at)?;
        Box::pin(events::show(&mut self.database, &self.local, id, at)).await
    }

    /// Returns an event without its content, or `None` if a complete search did not find it.
    pub(crate) async fn find_event_summary(&mut self, id: EventId) -> Result<Option<Event>> {
        Box::pin(events::find_summary(&mut self.database, &self.local, id)).await
    }

    /// Returns when a consumer received an event, if this outbox is that consumer's. The time comes from the consumer's
    /// inbox, the table of the event IDs that it has seen.
    pub(crate) async fn find_receipt_time(&mut self, id: EventId) -> Result<Option<SystemTime>> {
        let receipt = read!(self.database, outbox_pg::events::receipt, id).await?;
        match receipt {
            Receipt::At(time) => Ok(Some(time)),
            Receipt::Missing => Ok(None),
            Receipt::Unreadable(inbox) => Err(unreadable_inbox(&inbox)),
        }
    }

    /// Groups the dead letters by their error, and counts each group.
    pub(crate) async fn group_dead_letters(&mut self, filter: Filter, grouping: Grouping) -> Result<Reasons> {
        let selector = self.resolve_filter(filter).await?;
        let groups = match grouping {
            Grouping::Exact => read!(self.database, dead_letters::reasons, &selector, MAX_REASONS).await?,
            Grouping::Normalized => read!(self.database, dead_letters::patterns, &selector, MAX_REASONS).await?,
        };
        let warning = blocked::warning_if_left_out(&mut self.database, &self.local, &selector).await?;
        Ok(Reasons { warning, ..Reasons::from(groups) })
    }

    /// Lists audit records, newest first. `after` is the last ID of the previous page.
    pub(crate) async fn list_audit_entries(&mut self, after: Option<i64>, limit: u32) -> Result<Items<AuditEntry>> {
        let rows = read!(self.database, audit::list, after, limit).await?;
        Ok(Items::from(rows))
    }

    /// Lists one page of the events that wait for a retry.
    pub(crate) async fn list_retries(&mut self, filter: Filter, page: Page) -> Result<Items<WaitingEvent>> {
        let selector = self.resolve_filter(filter).await?;
        let rows = read!(self.database, retries::list, &selector, page.after, page.limit).await?;
        Ok(Items::from(rows))
    }

    /// Lists one page of the blocked events.
    pub(crate) async fn list_blocked(&mut self, filter: Filter, page: Page) -> Result<Items<BlockedEvent>> {
        let selector = self.resolve_filter(filter).await?;
        Box::pin(blocked::list(&mut self.database, &self.local, &selector, page)).await.map(Items::new)
    }

    /// Whether the event with this ID is blocked.
    pub(crate) async fn is_blocked(&mut self, id: EventId) -> Result<bool> {
        blocked::any_matches(&mut self.database, &Selector::default().with_event_ids([id])).await
    }

    /// Lists one page of the scheduled events.
    pub(crate) async fn list_scheduled(&mut self, filter: Filter, page: Page) -> Result<Items<ScheduledEvent>> {
        let selector = self.resolve_filter(filter).await?;
        let rows = read!(self.database, scheduled::list, &selector, page.after, page.limit).await?;
        Ok(Items::from(rows))
    }

    /// Lists one page of the dead letters, without their payloads.
    pub(crate) async fn list_dead_letters(&mut self, filter: Filter, page: Page) -> Result<Items<DeadLetter>> {
        let selector = self.resolve_filter(filter).await?;
        let rows = read!(self.database, dead_letters::list, &selector, page.after, page.limit).await?;
        let warning = blocked::warning_if_left_out(&mut self.database, &self.local, &selector).await?;
        Ok(Items { warning, ..Items::from(rows) })
    }

    /// Returns the dead letter of one event in full, with its payload. There are several items if the event was
    /// dead-lettered more than once.
    pub(crate) async fn read_whole_dead_letter(&mut self, id: EventId) -> Result<Items<WholeDeadLetter>> {
        let bytes = read!(self.database, dead_letters::size, id).await?;
        let max_bytes = self.database.limits.payload_bytes;
        if bytes > max_bytes {
            let message = format!(
                "event_id: {id} is {bytes} bytes, over the API limit of {max_bytes}; use \
                 `outbox-relay dead-letters show {id}`"
            );
            return Err(AdminError::new(ErrorCode::TooLarge, self.local.add_command_flags(&message)));
        }

        let rows = read!(self.database, dead_letters::show, id).await?;
        if rows.is_empty() {
            Box::pin(blocked::ensure_not_mistaken_for_dead_letters(&mut self.database, &self.local, &[id])).await?;
            return Err(AdminError::new(ErrorCode::NotFound, format!("no dead letter has the event id {id}")));
        }
        Ok(Items::from(rows))
    }

    /// Validates a filter and converts it for the queries. An age, such as `1h`, becomes a time by the database clock.
    pub(crate) async fn resolve_filter(&mut self, filter: Filter) -> Result<Selector> {
        filter.validate()?;
        let routes = self.read_routes_if_needed(&filter).await?;
        filter.resolve(self.now().await?, routes)
    }

    /// The active routes, if the filter refers to them.
    async fn read_routes_if_needed(&mut self, filter: &Filter) -> Result<Option<Routes>> {
        if !filter.needs_routes() {
            return Ok(None);
        }
        Ok(self.read_routing().await?.routes)
    }
}

// Changes to events.
impl AdminService {
    /// Counts the events that an action would change. It does so with a job, which takes over the connection.
    pub(crate) async fn preview(self, action: Action, filter: Filter) -> Result<Preview> {
        // Counting is harmless, so the operator need not confirm a filter that selects all events.
        let dry_run = Change { filter: filter.confirmed(), dry_run: true, ..Change::default() };
        let job = self.start_job(action, dry_run).await?;
        Box::pin(job.preview()).await
    }

    /// Says who would get the selected events if they were sent again.
    pub(crate) async fn find_audience(&mut self, filter: &Filter) -> Result<Audience> {
        let routing = self.read_routing().await?;
        Ok(Audience::new(&routing, &self.local, filter))
    }

    /// Validates a change, and starts a job at its first row. The job takes over the connection, and the caller
    /// advances it with [`Job::step`].
    pub(crate) async fn start_job(mut self, action: Action, change: Change) -> Result<Job> {
        change.validate(action)?;
        let now = self.now().await?;
        let routes = self.read_routes_if_needed(&change.filter).await?;

        // A job that continues an earlier one has been reviewed with it.
        let mut warnings = Vec::new();
        if change.after == BEFORE_FIRST_ROW {
            let selector = change.filter.clone().resolve(now, routes.clone())?;
            if action == Action::Replay && change.into.is_none() {
                Box::pin(self.ensure_history(&selector)).await?;
            }
            warnings = Box::pin(self.review(action, &change.filter, &selector)).await?;
        }

        Job::new(self.database, self.local, action, change, now, routes).map(|job| job.with_warnings(warnings))
    }

    /// Fails if a replay would find nothing, and no history is kept. One that was kept earlier can still be replayed.
    async fn ensure_history(&mut self, selector: &Selector) -> Result<()> {
        let routing = self.read_routing().await?;
        if self.local.keeps_history(&routing) {
            return Ok(());
        }

        let limits = self.database.limits;
        let (conn, schema) = self.database.ensure_open().await?;
        if scan_history(conn, schema, selector, BEFORE_FIRST_ROW, limits).await?.is_empty() {
            let text = "nothing to replay: only events in the history can be replayed, and it is off; it needs \
                        history.keep, or with_history in Rust";
            return Err(AdminError::new(ErrorCode::NotFound, text));
        }
        Ok(())
    }

    /// Returns what an operator should know before a change to failed events. Fails if a change to dead letters names a
    /// blocked event, which it would silently leave as it is.
    async fn review(&mut self, action: Action, filter: &Filter, selector: &Selector) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        if matches!(action, Action::Redrive | Action::Discard) {
            blocked::ensure_not_mistaken_for_dead_letters(&mut self.database, &self.local, &filter.event_ids).await?;
            warnings.extend(blocked::warning_if_left_out(&mut self.database, &self.local, selector).await?);
        }

        if action == Action::Redrive {
            let first = read!(self.database, dead_letters::list, selector, BEFORE_FIRST_ROW, 1).await?;
            if !first.is_empty() {
                warnings.extend(self.find_audience(filter).await?.order_warning);
            }
        }

        if action == Action::SkipBlocked
            && blocked::any_matches(&mut self.database, selector).await?
            && self.find_audience(filter).await?.order_warning.is_some()
        {
            warnings.push("their aggregates continue without them, so a later redrive arrives out of order".to_owned());
        }
        Ok(warnings)
    }

    /// Counts the stored copies of the selected events in every state, which [`erase`](Self::erase) would delete.
    pub(crate) async fn count_copies(&mut self, filter: Filter) -> Result<Copies> {
        let selector = self.resolve_filter(filter).await?;
        let timeout = self.database.limits.scan_timeout;

        let (conn, schema) = self.database.ensure_open().await?;
        scan(schema, outbox_pg::events::count_copies(conn, schema, &selector, timeout)).await
    }

    /// Deletes the selected events from the history, and with `deletes_unpublished` in every state. `reason` and `actor`
    /// are for the audit log.
    ///
    /// It adds to `erased` table by table, so that the caller also has the counts if a later table fails.
    pub(crate) async fn erase(
        &mut self,
        filter: Filter,
        reason: Option<String>,
        actor: Option<String>,
        deletes_unpublished: bool,
        erased: &mut Copies,
    ) -> Result<()> {
        // The rules for a filter, a reason and an actor are those of a `Change`.
        let change = Change { filter, reason, actor, ..Change::default() };
        change.validate_erasure()?;

        let selector = self.resolve_filter(change.filter).await?;
        let operator = to_operator(change.reason, change.actor);
        let timeout = self.database.limits.scan_timeout;

        let (conn, schema) = self.database.ensure_open().await?;
        scan(schema, outbox_pg::events::erase(conn, schema, &selector, &operator, timeout, deletes_unpublished, erased))
            .await
    }

    /// Writes all events in one transaction.
    pub(crate) async fn enqueue(&mut self, events: &[NewEvent], due: Option<Due>) -> Result<Vec<EventId>> {
        enqueue::enqueue(&mut self.database, events, due).await
    }
}

fn unreadable_inbox(inbox: &SchemaName) -> AdminError {
    // tidy: the check for SQL outside the database crate mistakes this message for a query
    let privileges = format!("USAGE on schema {inbox} and SELECT on {inbox}.processed_events");
    AdminError::new(ErrorCode::Denied, format!("to search the inbox, this database login needs {privileges}"))
}
