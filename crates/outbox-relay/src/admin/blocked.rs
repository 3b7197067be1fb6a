//! Counts the events that wait behind blocked events, and leads a search for dead letters to blocked events.
//!
//! The events that follow a blocked event are its aggregate's later events on the same route, if that route is ordered.

use std::collections::HashMap;

use outbox_core::EventId;
use outbox_pg::operator::Selector;
use outbox_pg::routes::Routing;
use outbox_pg::{QueryError, SchemaName, blocked, dead_letters, events, routes};
use sqlx::PgConnection;

use super::change::BEFORE_FIRST_ROW;
use super::database::{Database, read, run_query};
use super::error::{AdminError, ErrorCode, Result};
use super::local::LocalConfig;
use super::request::Page;
use super::response::{BlockedEvent, Count};

/// A blocked event whose followers are to be counted.
pub(super) struct Head<'a> {
    pub(super) id: i64,
    pub(super) aggregate_type: &'a str,
    pub(super) event_type: &'a str,
}

/// The number of followers of some blocked events.
#[derive(Debug, Default)]
pub(super) struct FollowerCounts {
    /// By row ID. An event on an unordered route has no entry.
    by_head: HashMap<i64, Count>,
}

impl FollowerCounts {
    /// Counts for all `heads` in one bounded scan. `conn` must be in an `events::snapshot`.
    pub(super) async fn read(
        conn: &mut PgConnection,
        schema: &SchemaName,
        routing: &Routing,
        local: &LocalConfig,
        mut heads: Vec<Head<'_>>,
    ) -> std::result::Result<Self, QueryError> {
        heads.retain(|head| {
            let route = routing.route_of(head.aggregate_type, head.event_type);
            route.is_none_or(|route| local.is_ordered(routing, route))
        });
        let ids: Vec<i64> = heads.iter().map(|head| head.id).collect();
        let followers = blocked::followers(conn, schema, &ids).await?;

        let mut groups: HashMap<i64, Vec<blocked::FollowerGroup>> = HashMap::new();
        for group in followers.groups {
            groups.entry(group.blocked_id).or_default().push(group);
        }

        let mut by_head = HashMap::new();
        for head in heads {
            let route = routing.route_of(head.aggregate_type, head.event_type);
            let of_aggregate = groups.remove(&head.id).unwrap_or_default();
            let on_route =
                of_aggregate.iter().filter(|group| routing.route_of(head.aggregate_type, &group.event_type) == route);

            let rows: u64 = on_route.map(|group| group.events).sum();
            by_head.insert(head.id, Count { rows: rows.min(blocked::MAX_SCANNED), exact: followers.is_complete });
        }
        Ok(Self { by_head })
    }

    pub(super) fn of(&self, id: i64) -> Count {
        self.by_head.get(&id).copied().unwrap_or(Count { rows: 0, exact: true })
    }
}

/// Lists one page of the blocked events, each with the number of its followers.
pub(super) async fn list(
    database: &mut Database,
    local: &LocalConfig,
    selector: &Selector,
    page: Page,
) -> Result<Vec<BlockedEvent>> {
    let timeout = database.limits.read_timeout;
    let (conn, schema) = database.ensure_open().await?;

    let mut tx = run_query(schema, events::snapshot(conn, timeout)).await?;
    let rows = run_query(schema, blocked::list(&mut tx, schema, selector, page.after, page.limit)).await?;
    let routing = run_query(schema, routes::list(&mut tx, schema)).await?;

    let heads: Vec<Head<'_>> = rows
        .iter()
        .map(|row| Head { id: row.id, aggregate_type: &row.aggregate_type, event_type: &row.event_type })
        .collect();
    let counts = run_query(schema, FollowerCounts::read(&mut tx, schema, &routing, local, heads)).await?;
    run_query(schema, tx.commit()).await?;

    Ok(rows.into_iter().map(|row| BlockedEvent::new(counts.of(row.id), row)).collect())
}

/// Whether the selector matches a blocked event.
pub(super) async fn any_matches(database: &mut Database, selector: &Selector) -> Result<bool> {
    let rows = read!(database, blocked::list, selector, BEFORE_FIRST_ROW, 1).await?;
    Ok(!rows.is_empty())
}

/// Returns a warning for a request about dead letters, if its selector matches blocked events too.
pub(super) async fn warning_if_left_out(
    database: &mut Database,
    local: &LocalConfig,
    selector: &Selector,
) -> Result<Option<String>> {
    let text = "this leaves out blocked events, which have failed but are not dead letters; see \
                `outbox-relay blocked list`";
    Ok(any_matches(database, selector).await?.then(|| local.add_command_flags(text)))
}

/// Fails if one of the `ids`, which the caller takes for those of dead letters, belongs only to a blocked event.
pub(super) async fn ensure_not_mistaken_for_dead_letters(
    database: &mut Database,
    local: &LocalConfig,
    ids: &[EventId],
) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }

    let by_id = Selector::default().with_event_ids(ids.iter().copied());
    let found = read!(database, blocked::list, &by_id, BEFORE_FIRST_ROW, blocked::MAX_CHANGED).await?;
    if found.is_empty() {
        return Ok(());
    }

    // A dead letter and a blocked event can share an ID.
    let by_id = Selector::default().with_event_ids(found.iter().map(|event| event.event_id));
    let dead = read!(database, dead_letters::list, &by_id, BEFORE_FIRST_ROW, blocked::MAX_CHANGED).await?;
    let mut blocked_ids = found.iter().map(|event| event.event_id);
    let Some(id) = blocked_ids.find(|id| dead.iter().all(|letter| letter.event_id != *id)) else { return Ok(()) };

    let text = format!(
        "no dead letter has the event id {id}; the event is blocked: see `outbox-relay events show {id}`, and fix \
         the cause; to retry it now, run `outbox-relay blocked retry --event-id {id}`"
    );
    Err(AdminError::new(ErrorCode::NotFound, local.add_command_flags(&text)))
}
