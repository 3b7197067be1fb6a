//! Searches events in any state, and says for each why it has not been delivered.
//!
//! Each request reads one database snapshot, so that an event that moves between tables is seen exactly once. The large
//! tables have no index for these searches. A search therefore has a time limit, after which it stops and returns a
//! cursor from which to continue.
//!
//! In a large history, the order of the results is only approximate. `events list` takes the settings `ordering` and
//! `history.keep` from the running relays. Its own configuration applies only if none has reported them.

use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use outbox_core::{EventId, rfc3339_micros};
use outbox_pg::events::{self, Cursor, Record, Search, State};
use outbox_pg::operator::{self, Selector};
use outbox_pg::{QueryError, Role, SchemaName, routes};
use serde::{Serialize, Serializer};
use sqlx::PgConnection;
use utoipa::ToSchema;

use super::blocked::{FollowerCounts, Head};
use super::database::{Database, run_query};
use super::diagnosis::{Diagnosis, OutboxFacts};
use super::error::{AdminError, ErrorCode, Result};
use super::filter::Filter;
use super::local::LocalConfig;
use super::response::{Count, EventSummary};

/// What to do about searches that are cut short.
pub(crate) const INDEX_ADVICE: &str = "a large history needs the indexes on event_id and aggregate_id from docs/operations/redrive.md#searching-the-history";

/// The page size of the search for all events of an event's aggregate, itself included.
const TIMELINE_EVENTS: u32 = 50;

#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Event {
    #[serde(flatten)]
    pub(crate) summary: EventSummary,
    /// `pending`, `retrying`, `blocked`, `scheduled`, `dead` or `published`.
    #[serde(serialize_with = "state_name")]
    #[schema(value_type = String)]
    pub(crate) state: State,
    /// The matching route in the current configuration.
    pub(crate) route: Option<String>,
    pub(crate) attempts: u32,
    /// Kind of the last error.
    #[serde(rename = "kind")]
    pub(crate) error_kind: Option<String>,
    pub(crate) error: Option<String>,
    #[schema(format = DateTime)]
    pub(crate) created_at: String,
    /// Time of publication, last failure or creation.
    #[schema(format = DateTime)]
    pub(crate) changed_at: String,
    /// Time of the next attempt or scheduled delivery. A blocked event without one waits for an operator.
    #[schema(format = DateTime)]
    pub(crate) due_at: Option<String>,
    /// Why the event has not been delivered; null once it is published.
    pub(crate) waiting: Option<Diagnosis>,
    /// For a blocked event, the events that wait behind it. It is a lower bound in a backlog of over 100,000 events.
    pub(crate) events_behind: Option<Count>,
    /// Whether it was published to a consumer's handler. It is not in the JSON.
    #[serde(skip)]
    pub(crate) is_handled: bool,
    /// Where the search found the event. Pass it as `at` when requesting the event, to avoid a table scan.
    #[serde(rename = "at")]
    pub(crate) location: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct EventList {
    pub(crate) items: Vec<Event>,
    /// If not null, more events may match. Repeat the search with this value as `cursor`.
    pub(crate) next: Option<String>,
    /// Whether the search stopped at its time limit.
    pub(crate) cut_short: bool,
    /// Names the tables that were skipped for lack of a privilege.
    pub(crate) warning: Option<String>,
    /// Whether the relays keep a history (`history.keep`). If not, an event that is not listed may have been delivered.
    pub(crate) has_history: bool,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct EventDetail {
    pub(crate) event: Event,
    pub(crate) content_type: Option<String>,
    pub(crate) headers: Option<String>,
    // Set if the payload is JSON.
    pub(crate) payload: Option<String>,
    // Set if the payload is binary.
    pub(crate) payload_base64: Option<String>,
    /// Size of the whole payload in bytes.
    pub(crate) payload_size: u32,
    /// Whether the headers or payload are truncated. The CLI shows them in full.
    pub(crate) truncated: bool,
    /// Events of the same aggregate, in delivery order.
    pub(crate) timeline: EventList,
}

/// Returns one page of a search.
pub(super) async fn list(database: &mut Database, local: &LocalConfig, search: &Search) -> Result<EventList> {
    let timeout = database.limits.read_timeout;
    let (conn, schema) = database.ensure_open().await?;

    let mut tx = run_query(schema, events::snapshot(conn, timeout)).await?;
    let page = run_query(schema, events::search(&mut tx, schema, search)).await?;
    let facts = run_query(schema, read_facts(&mut tx, schema, local, &page.records)).await?;
    run_query(schema, tx.commit()).await?;

    Ok(EventList::new(page, &facts, schema))
}

/// Returns an event with its content and timeline. `location` is where an earlier search found it.
pub(super) async fn show(
    database: &mut Database,
    local: &LocalConfig,
    id: EventId,
    location: Option<Cursor>,
) -> Result<EventDetail> {
    let limits = database.limits;
    let (conn, schema) = database.ensure_open().await?;
    let mut tx = run_query(schema, events::snapshot(conn, limits.read_timeout)).await?;

    let started = Instant::now();
    let record = find_record(&mut tx, schema, local, id, location, limits.search_budget).await?;
    let content = run_query(schema, events::content(&mut tx, schema, &record, limits.content_length)).await?;

    // The timeline may be incomplete, so its search stops once this request has used half of the time budget.
    let timeline_budget = (limits.search_budget / 2).saturating_sub(started.elapsed());
    let timeline = read_timeline(&mut tx, schema, &record, timeline_budget).await?;

    let facts = run_query(schema, read_facts(&mut tx, schema, local, &timeline.records)).await?;
    run_query(schema, tx.commit()).await?;

    Ok(EventDetail {
        event: Event::new(record, &facts),
        content_type: content.content_type,
        headers: content.headers,
        payload: content.payload,
        payload_base64: content.payload_bytes.map(|bytes| BASE64_STANDARD.encode(bytes)),
        payload_size: content.size,
        truncated: content.truncated,
        timeline: EventList::new(timeline, &facts, schema),
    })
}

/// Returns an event without its content, or `None` if a search of every table did not find it.
pub(super) async fn find_summary(database: &mut Database, local: &LocalConfig, id: EventId) -> Result<Option<Event>> {
    let search = search_by_id(id, database.limits.search_budget);
    let EventList { mut items, cut_short, warning: missing_privilege, .. } = list(database, local, &search).await?;
    if let Some(event) = items.pop() {
        return Ok(Some(event));
    }

    // The event may still exist if the search ran out of time, or had to skip a table.
    if cut_short {
        return Err(AdminError::new(ErrorCode::Busy, format!("the search was cut short; {INDEX_ADVICE}")));
    }
    match missing_privilege {
        Some(message) => Err(AdminError::new(ErrorCode::Denied, message)),
        None => Ok(None),
    }
}

/// Looks for the event at `location`, and searches every table if it is not there. A `Cursor` is the position of a row,
/// so it can locate an event as well as continue a search.
async fn find_record(
    conn: &mut PgConnection,
    schema: &SchemaName,
    local: &LocalConfig,
    id: EventId,
    location: Option<Cursor>,
    budget: Duration,
) -> Result<Record> {
    if let Some(location) = location
        && let Some(record) = run_query(schema, events::at(conn, schema, id, location)).await?
    {
        return Ok(record);
    }

    let search = search_by_id(id, budget);
    let mut page = run_query(schema, events::search(conn, schema, &search)).await?;
    if let Some(record) = page.records.pop() {
        return Ok(record);
    }

    let routing = run_query(schema, routes::list(conn, schema)).await?;
    Err(not_found_error(id, &page, schema, local, &routing))
}

fn search_by_id(id: EventId, budget: Duration) -> Search {
    Search::new(Selector::default().with_event_ids([id]), 1, budget)
}

/// Returns the events of the record's aggregate in delivery order. The record itself is always among them.
async fn read_timeline(
    conn: &mut PgConnection,
    schema: &SchemaName,
    record: &Record,
    budget: Duration,
) -> Result<events::Page> {
    let aggregate =
        Selector::default().with_aggregate_type(&record.aggregate_type).with_aggregate_id(&record.aggregate_id);
    let search = Search::new(aggregate, TIMELINE_EVENTS, budget);
    let mut page = run_query(schema, events::search(conn, schema, &search)).await?;

    // A search returns the newest events, but those that matter for a waiting event are the next ones.
    let is_waiting = matches!(record.state, State::Pending | State::Retrying | State::Blocked);
    if is_waiting && page.next.is_some() {
        page.records.retain(|other| other.state != State::Pending || other.id <= record.id);
        page.records.extend(run_query(schema, events::following(conn, schema, record, TIMELINE_EVENTS)).await?);
    }

    // A search that ran out of time or filled its page may not have reached the record.
    if !page.records.contains(record) {
        page.records.push(record.clone());
    }
    page.records.sort_by_key(delivery_order);
    Ok(page)
}

/// Orders events by row id, and puts scheduled events last, by their due time.
fn delivery_order(record: &Record) -> (Option<SystemTime>, i64) {
    // `None` sorts before any time.
    let scheduled_for = if record.state == State::Scheduled { record.due_at } else { None };
    (scheduled_for, record.id)
}

/// Reads the state of the outbox that is needed to diagnose these records.
async fn read_facts<'a>(
    conn: &mut PgConnection,
    schema: &SchemaName,
    local: &'a LocalConfig,
    records: &[Record],
) -> std::result::Result<OutboxFacts<'a>, QueryError> {
    let ids: Vec<&str> = records.iter().map(|record| record.aggregate_id.as_str()).collect();
    let heads: Vec<Head<'_>> = records
        .iter()
        .filter(|record| record.state == State::Blocked)
        .map(|record| Head { id: record.id, aggregate_type: &record.aggregate_type, event_type: &record.event_type })
        .collect();

    let routing = routes::list(conn, schema).await?;
    Ok(OutboxFacts {
        followers: FollowerCounts::read(conn, schema, &routing, local, heads).await?,
        routing,
        failing: events::failing(conn, schema, &ids).await?,
        pending: records.iter().filter(|record| record.state == State::Pending).cloned().collect(),
        now: operator::now(conn).await?,
        local,
    })
}

/// Returns the error for an event that a search did not find. It is `NotFound` only if the search was complete.
fn not_found_error(
    id: EventId,
    page: &events::Page,
    schema: &SchemaName,
    local: &LocalConfig,
    routing: &routes::Routing,
) -> AdminError {
    if let Some(next) = page.next {
        let text = format!(
            "the search was cut short; continue it with `outbox-relay events list --event-id {id} --cursor {next}`; \
             {INDEX_ADVICE}"
        );
        return AdminError::new(ErrorCode::Busy, local.add_command_flags(&text));
    }

    if let Some(warning) = privilege_warning(page, schema) {
        let text = format!("event {id} is not waiting and may have been delivered; {warning}");
        return AdminError::new(ErrorCode::Denied, text);
    }

    let explanation = if local.keeps_history(routing) {
        "it may be uncommitted, discarded, or delivered before the history begins"
    } else {
        "history is off (history.keep), so it may have been delivered"
    };
    AdminError::new(ErrorCode::NotFound, format!("event {id} was not found; {explanation}"))
}

/// Names the tables that the search skipped for lack of a privilege.
fn privilege_warning(page: &events::Page, schema: &SchemaName) -> Option<String> {
    if page.unreadable.is_empty() {
        return None;
    }

    let tables = page.unreadable.join(" and ");
    let role = Role::Reader.hint(schema);
    Some(format!("this database login cannot search {tables}; grant it {role}"))
}

fn state_name<S: Serializer>(state: &State, serializer: S) -> std::result::Result<S::Ok, S::Error> {
    serializer.serialize_str(state.as_str())
}

impl Event {
    fn new(record: Record, facts: &OutboxFacts<'_>) -> Self {
        let route = facts.route(&record).map(str::to_owned);
        let waiting = facts.diagnose(&record);

        let consumer = facts.local.subject.consumer.as_ref();
        let is_for_handler = consumer.is_some_and(|consumer| consumer.calls_handler(route.as_deref()));

        let Record { id, event_id, aggregate_type, aggregate_id, event_type, .. } = record;
        Self {
            summary: EventSummary { id, event_id, aggregate_type, aggregate_id, event_type },
            state: record.state,
            route,
            attempts: record.attempts,
            error_kind: record.kind,
            error: record.error,
            created_at: rfc3339_micros(record.created_at),
            changed_at: rfc3339_micros(record.changed_at),
            due_at: record.due_at.map(rfc3339_micros),
            waiting,
            events_behind: (record.state == State::Blocked).then(|| facts.followers.of(id)),
            is_handled: is_for_handler && record.state == State::Published,
            location: record.cursor.to_string(),
        }
    }
}

impl EventList {
    /// Limits the filter of this search to the types that it has found, if those are all that it matches. The result
    /// shows which routes take the events.
    pub(crate) fn narrow(&self, filter: Filter) -> Filter {
        let is_complete = self.next.is_none() && self.warning.is_none();
        if self.items.is_empty() || !is_complete {
            return filter;
        }

        let aggregate_types = self.items.iter().map(|event| event.summary.aggregate_type.clone()).collect();
        let event_types = self.items.iter().map(|event| event.summary.event_type.clone()).collect();
        filter.with_types(aggregate_types, event_types)
    }

    fn new(page: events::Page, facts: &OutboxFacts<'_>, schema: &SchemaName) -> Self {
        Self {
            has_history: facts.local.keeps_history(&facts.routing),
            warning: privilege_warning(&page, schema),
            items: page.records.into_iter().map(|record| Event::new(record, facts)).collect(),
            next: page.next.map(|next| next.to_string()),
            cut_short: page.cut_short,
        }
    }
}
