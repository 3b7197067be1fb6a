//! One handler for each endpoint of the API. Their doc comments and attributes become the OpenAPI document.
//!
//! Middleware has already authorized each request, and removed its `outbox` parameter. The handlers use these
//! extractors:
//!
//! - [`OutboxCall`] gives access to the requested outbox, and [`AllOutboxesCall`] to all outboxes. Their `run` method
//!   applies the rate, concurrency and time limits. `apply_batch` does so for one batch of a change to events.
//! - [`Query`] and [`Body`] reject any field that the endpoint does not document. `Query<NoFields>` therefore rejects
//!   every query parameter. The body of a change wraps the `fields` that all changes share, to allow only some of them.
//!
//! An [`OutboxReader`] reads several outboxes of a service on one connection. Its futures are large, so some are boxed.

use std::sync::Arc;

use axum::extract::{OriginalUri, State};
use axum::http::{StatusCode, Uri};
use axum::routing::{get, post};
use axum::{Json, Router};
use outbox_core::EventId;
use utoipa::OpenApi;

use super::call::{AllOutboxesCall, BatchResult, OutboxCall};
use super::error::ApiError;
use super::extract::{Body, Query};
use super::filtered::{DEFAULT_LIMIT, GroupDeadLetters, ListEvents, ListFailedEvents};
use super::openapi;
use super::request::{
    Cancel, ChangeRoute, DiscardDeadLetters, DiscardEvents, ListAudit, ListScheduled, NoFields, Purge, Redrive, Replay,
    RetryOrSkip, ShowEvent,
};
use super::state::{Api, ONE_OUTBOX};
use crate::admin::escape::excerpt;
use crate::admin::events::{EventDetail, EventList};
use crate::admin::failure::problem::InvalidInput;
use crate::admin::response::{
    AuditEntry, BlockedEvent, DeadLetter, Items, Reasons, ScheduledEvent, Status, WaitingEvent, WholeDeadLetter,
};
use crate::admin::routes::{RouteChanged, RouteList};
use crate::admin::{Action, Change, Grouping};
use crate::http::directory::RelayLocation;
use crate::http::outbox_reader::OutboxReader;
use crate::http::outboxes::OutboxList;

type Reply<T> = Result<Json<T>, ApiError>;

/// Builds the router and the OpenAPI document from one list, so that every endpoint is documented.
///
/// The router uses the method and path in this list, and the document uses those in the handler's attribute. The
/// compiler does not compare them, so change both together.
macro_rules! routes {
    ($($method:ident $path:literal => $handler:ident,)*) => {
        #[derive(OpenApi)]
        #[openapi(paths($($handler),*), components(schemas(ApiError)))]
        struct Document;

        pub(super) fn router() -> Router<Arc<Api>> {
            Router::new()$(.route($path, $method($handler)))*
        }
    };
}

routes! {
    get "/openapi.json" => describe,
    get "/status" => status,
    get "/outboxes" => list_outboxes,
    get "/events" => list_events,
    get "/events/{event_id}" => show_event,
    post "/events/discard" => discard_events,
    get "/routes" => list_routes,
    post "/routes/pause" => pause_route,
    post "/routes/resume" => resume_route,
    get "/audit" => list_audit,
    get "/retries" => list_retries,
    post "/retries/now" => retry_now,
    get "/blocked" => list_blocked,
    post "/blocked/retry" => retry_blocked,
    post "/blocked/skip" => skip_blocked,
    get "/dead-letters" => list_dead_letters,
    get "/dead-letters/reasons" => group_dead_letters,
    get "/dead-letters/{event_id}" => show_dead_letter,
    post "/dead-letters/redrive" => redrive_dead_letters,
    post "/dead-letters/discard" => discard_dead_letters,
    get "/scheduled" => list_scheduled,
    post "/scheduled/cancel" => cancel_scheduled,
    post "/history/replay" => replay_history,
    post "/history/purge" => purge_history,
}

/// Get this OpenAPI document
#[utoipa::path(get, path = "/openapi.json", responses((status = OK, body = Object)))]
async fn describe(
    State(api): State<Arc<Api>>,
    OriginalUri(uri): OriginalUri,
    _: Query<NoFields>,
) -> Reply<serde_json::Value> {
    let base = uri.path().trim_end_matches("/openapi.json");
    Ok(Json(openapi::complete(&Document::openapi(), base, &api.directory)))
}

/// Show backlog, relay ownership and delivery problems
///
/// Unless the request names an outbox, `problems` also has those of queues and consumers, each with `scope.outbox`.
#[utoipa::path(get, path = "/status", responses((status = OK, body = Status)))]
async fn status(call: AllOutboxesCall, _: Query<NoFields>) -> Reply<Status> {
    let mut reader = OutboxReader::new(call.directory());
    let status = match &call.selected {
        // The request names an outbox, so only that one is read.
        Some(outbox) => call.run(reader.switch_to(outbox).read_status()).await?,
        None => {
            let outbox = call.default_or_first_outbox()?;
            call.run(Box::pin(reader.read_status_with_all_problems(outbox))).await?
        }
    };
    Ok(Json(status))
}

/// List the outboxes of a relay that serves many, worst first
#[utoipa::path(get, path = "/outboxes", responses((status = OK, body = OutboxList)))]
async fn list_outboxes(call: AllOutboxesCall, _: Query<NoFields>) -> Reply<OutboxList> {
    let directory = call.directory();
    if directory.is_single() {
        return Err(ApiError::new(StatusCode::NOT_FOUND, ONE_OUTBOX));
    }

    match directory.relay_location() {
        // The state of the relays in this process is in memory. Only tenants have problems that they all share.
        RelayLocation::InProcess(service) => {
            let shared_problems = Vec::new();
            Ok(Json(OutboxList::new(service.outboxes(), shared_problems)))
        }
        RelayLocation::Tenants(tenants) => Ok(Json(OutboxList::new(tenants.outboxes(), tenants.shared_problems()))),
        // The state of other processes must be read from the database.
        RelayLocation::OtherProcesses => {
            let mut reader = OutboxReader::new(directory);
            call.run(async { Ok(OutboxList::of_remote(&reader.read_all_outboxes().await)) }).await.map(Json)
        }
    }
}

/// Search events in any state
///
/// Returns failing, dead, scheduled, pending and then published events, each newest first. A search that reaches its time
/// limit sets `cut_short` and returns a cursor, possibly with no items.
#[utoipa::path(get, path = "/events", params(ListEvents), responses((status = OK, body = EventList)))]
async fn list_events(call: OutboxCall, Query(query): Query<ListEvents>) -> Reply<EventList> {
    call.run(call.admin().search_events(query.into())).await.map(Json)
}

/// Show an event, why it is waiting, and the timeline of its aggregate
///
/// Returns 404 only after a complete search. If it was cut short, the code is `busy`; page through `/events` instead.
#[utoipa::path(get, path = "/events/{event_id}", params(("event_id" = Uuid, Path), ShowEvent),
    responses((status = OK, body = EventDetail)))]
async fn show_event(call: OutboxCall, uri: Uri, Query(query): Query<ShowEvent>) -> Reply<EventDetail> {
    // `busy` above is the `code` field of the error response.
    let id = event_id(&uri)?;
    call.run(call.admin().read_event_detail(id, query.at.as_deref())).await.map(Json)
}

/// Permanently delete undelivered events: pending, unrouted, retrying or blocked
///
/// `reason` is required unless `dry_run` is set. `since` and `before` apply to the creation time. A response can contain
/// `next` although no event matched. Continue until it has none: only then have running relays dropped the deleted
/// events, for which they pause a few seconds.
#[utoipa::path(post, path = "/events/discard", request_body = DiscardEvents,
    responses((status = OK, body = BatchResult)))]
async fn discard_events(call: OutboxCall, Body(body): Body<DiscardEvents>) -> Reply<BatchResult> {
    call.apply_batch(Action::DiscardEvents, Change::from(body.fields)).await.map(Json)
}

/// List routes, and the events that no route matches
#[utoipa::path(get, path = "/routes", responses((status = OK, body = RouteList)))]
async fn list_routes(call: OutboxCall, _: Query<NoFields>) -> Reply<RouteList> {
    let mut reader = OutboxReader::new(call.directory());
    call.run(reader.read_routes(&call.outbox)).await.map(Json)
}

/// Pause a route on all relays, and wait up to 7 s until they have seen the pause
#[utoipa::path(post, path = "/routes/pause", request_body = ChangeRoute, responses((status = OK, body = RouteChanged)))]
async fn pause_route(call: OutboxCall, Body(body): Body<ChangeRoute>) -> Reply<RouteChanged> {
    call.change_route(body.into_change(true)?).await.map(Json)
}

/// Resume a paused route
#[utoipa::path(post, path = "/routes/resume", request_body = ChangeRoute,
    responses((status = OK, body = RouteChanged)))]
async fn resume_route(call: OutboxCall, Body(body): Body<ChangeRoute>) -> Reply<RouteChanged> {
    call.change_route(body.into_change(false)?).await.map(Json)
}

/// List operator changes, newest first
#[utoipa::path(get, path = "/audit", params(ListAudit), responses((status = OK, body = Items<AuditEntry>)))]
async fn list_audit(call: OutboxCall, Query(query): Query<ListAudit>) -> Reply<Items<AuditEntry>> {
    call.run(call.admin().list_audit_entries(query.after, query.limit.unwrap_or(DEFAULT_LIMIT))).await.map(Json)
}

/// End the backoff of failed events, keeping their attempt counts
#[utoipa::path(post, path = "/retries/now", request_body = RetryOrSkip, responses((status = OK, body = BatchResult)))]
async fn retry_now(call: OutboxCall, Body(body): Body<RetryOrSkip>) -> Reply<BatchResult> {
    call.apply_batch(Action::RetryNow, Change::from(body.fields)).await.map(Json)
}

/// List failed events awaiting a retry
#[utoipa::path(get, path = "/retries", params(ListFailedEvents), responses((status = OK, body = Items<WaitingEvent>)))]
async fn list_retries(call: OutboxCall, Query(query): Query<ListFailedEvents>) -> Reply<Items<WaitingEvent>> {
    let (filter, page) = query.into_filter_and_page()?;
    call.run(call.admin().list_retries(filter, page)).await.map(Json)
}

/// List the event that blocks each aggregate, how many events wait behind it, and its next attempt
#[utoipa::path(get, path = "/blocked", params(ListFailedEvents), responses((status = OK, body = Items<BlockedEvent>)))]
async fn list_blocked(call: OutboxCall, Query(query): Query<ListFailedEvents>) -> Reply<Items<BlockedEvent>> {
    let (filter, page) = query.into_filter_and_page()?;
    call.run(call.admin().list_blocked(filter, page)).await.map(Json)
}

/// Retry blocked events, resetting their attempt and crash counts
#[utoipa::path(post, path = "/blocked/retry", request_body = RetryOrSkip, responses((status = OK, body = BatchResult)))]
async fn retry_blocked(call: OutboxCall, Body(body): Body<RetryOrSkip>) -> Reply<BatchResult> {
    call.apply_batch(Action::RetryBlocked, Change::from(body.fields)).await.map(Json)
}

/// Dead-letter blocked events so that their aggregates can continue
///
/// A later redrive arrives out of order, after the newer events of the same aggregate.
#[utoipa::path(post, path = "/blocked/skip", request_body = RetryOrSkip, responses((status = OK, body = BatchResult)))]
async fn skip_blocked(call: OutboxCall, Body(body): Body<RetryOrSkip>) -> Reply<BatchResult> {
    call.apply_batch(Action::SkipBlocked, Change::from(body.fields)).await.map(Json)
}

/// List dead letters without payloads
///
/// By default, a failed event blocks its aggregate and is not a dead letter; see `/blocked`.
#[utoipa::path(get, path = "/dead-letters", params(ListFailedEvents),
    responses((status = OK, body = Items<DeadLetter>)))]
async fn list_dead_letters(call: OutboxCall, Query(query): Query<ListFailedEvents>) -> Reply<Items<DeadLetter>> {
    let (filter, page) = query.into_filter_and_page()?;
    call.run(call.admin().list_dead_letters(filter, page)).await.map(Json)
}

/// Count dead letters by error, most frequent first
#[utoipa::path(get, path = "/dead-letters/reasons", params(GroupDeadLetters), responses((status = OK, body = Reasons)))]
async fn group_dead_letters(call: OutboxCall, Query(query): Query<GroupDeadLetters>) -> Reply<Reasons> {
    let grouping = if query.normalized { Grouping::Normalized } else { Grouping::Exact };
    call.run(call.admin().group_dead_letters(query.into(), grouping)).await.map(Json)
}

/// Show a dead letter's failure reason, headers and payload
///
/// Returns several items if the event was dead-lettered more than once.
#[utoipa::path(get, path = "/dead-letters/{event_id}", params(("event_id" = Uuid, Path)),
    responses((status = OK, body = Items<WholeDeadLetter>)))]
async fn show_dead_letter(call: OutboxCall, uri: Uri, _: Query<NoFields>) -> Reply<Items<WholeDeadLetter>> {
    let id = event_id(&uri)?;
    call.run(call.admin().read_whole_dead_letter(id)).await.map(Json)
}

/// Move dead letters back into the outbox in their original order
///
/// Events arrive out of order, after any newer events of the same aggregate. Concurrent redrives move each event only
/// once. If one of `event_ids` is a blocked event's, the response is 404 and nothing changes; use `/blocked/retry`.
#[utoipa::path(post, path = "/dead-letters/redrive", request_body = Redrive,
    responses((status = OK, body = BatchResult)))]
async fn redrive_dead_letters(call: OutboxCall, Body(body): Body<Redrive>) -> Reply<BatchResult> {
    call.apply_batch(Action::Redrive, Change::from(body.fields)).await.map(Json)
}

/// Permanently delete dead letters
///
/// `reason` is required unless `dry_run` is set.
#[utoipa::path(post, path = "/dead-letters/discard", request_body = DiscardDeadLetters,
    responses((status = OK, body = BatchResult)))]
async fn discard_dead_letters(call: OutboxCall, Body(body): Body<DiscardDeadLetters>) -> Reply<BatchResult> {
    call.apply_batch(Action::Discard, Change::from(body.fields)).await.map(Json)
}

/// List scheduled events without payloads
#[utoipa::path(get, path = "/scheduled", params(ListScheduled), responses((status = OK, body = Items<ScheduledEvent>)))]
async fn list_scheduled(call: OutboxCall, Query(query): Query<ListScheduled>) -> Reply<Items<ScheduledEvent>> {
    let (filter, page) = query.fields.into_filter_and_page()?;
    call.run(call.admin().list_scheduled(filter, page)).await.map(Json)
}

/// Cancel scheduled events that have not yet moved to the outbox
#[utoipa::path(post, path = "/scheduled/cancel", request_body = Cancel, responses((status = OK, body = BatchResult)))]
async fn cancel_scheduled(call: OutboxCall, Body(body): Body<Cancel>) -> Reply<BatchResult> {
    call.apply_batch(Action::CancelScheduled, Change::from(body.fields)).await.map(Json)
}

/// Republish events from the history in their original order
///
/// Events move back into the outbox, after any newer events of the same aggregate. The history scan times out after
/// 10 seconds; use `outbox-relay replay` for longer scans.
#[utoipa::path(post, path = "/history/replay", request_body = Replay, responses((status = OK, body = BatchResult)))]
async fn replay_history(call: OutboxCall, Body(body): Body<Replay>) -> Reply<BatchResult> {
    call.apply_batch(Action::Replay, Change::from(body.fields)).await.map(Json)
}

/// Delete old events from the history
///
/// Each request deletes one batch of rows, or one partition that is entirely older than the cutoff.
#[utoipa::path(post, path = "/history/purge", request_body = Purge, responses((status = OK, body = BatchResult)))]
async fn purge_history(call: OutboxCall, Body(body): Body<Purge>) -> Reply<BatchResult> {
    call.apply_batch(Action::PurgeHistory, Change::from(body)).await.map(Json)
}

/// Parses the last path segment as an event ID. Unlike axum's `Path` extractor, it fails with an error in the API's
/// own format.
fn event_id(uri: &Uri) -> Result<EventId, InvalidInput> {
    let id = uri.path().rsplit('/').next().unwrap_or_default();
    id.parse()
        .map_err(|_| InvalidInput::new("event_id", format!("`{}` is not a valid event id; send a UUID", excerpt(id))))
}
