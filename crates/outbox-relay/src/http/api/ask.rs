//! Asking the database what a request asks for: by the same functions as the commands, over a connection of its own.

use std::time::{Duration, SystemTime};

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use outbox_core::{EventId, rfc3339_micros};
use outbox_pg::operator::{self, Changed};
use outbox_pg::{SchemaName, blocked, dead_letters, history, retention, retries, scheduled};
use serde::Serialize;
use sqlx::PgConnection;

use super::question::{Change, Purge, Question, What};
use super::refusal::Refusal;
use crate::cli::dead_letters::{MEND, Redriving, Whole, discard_step};
use crate::cli::output::Items;
use crate::cli::replay::{self, Replaying, replay_step};
use crate::cli::scheduled::cancel_step;
use crate::cli::selection::{Intent, because, now, refused, time};
use crate::cli::status::Report;
use crate::failure::Failure;
use crate::settings::Settings;

/// How long a statement of a question may take, by the server's own watch.
const LOOK_LIMIT: Duration = Duration::from_secs(10);

/// The largest dead letter that is shown, all copies together: it is held in the relay's memory, as text and as JSON.
const MAX_SHOWN_BYTES: u64 = 8 * 1024 * 1024;

/// What a change has done: as the command prints it, and whether there is more.
#[derive(Debug, Default, Serialize)]
struct Done {
    affected: u64,
    /// To be sent as `after`, for what is left.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<i64>,
    /// To be sent along: what has come since is left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    /// Those that are no valid events and were passed over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unfit: Vec<String>,
}

pub(super) async fn ask(settings: &Settings, question: Question) -> Result<Response, Refusal> {
    let pg = settings.admin.pg.as_ref();
    let pg = pg.ok_or_else(|| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "database.url: is missing"))?;
    let (mut connection, schema) = (crate::cli::database::connect_to(pg).await?, &settings.database.schema);
    let changes = match &question {
        // It looks by itself.
        Question::Change(Change { what: What::Replay { .. }, .. }) => true,
        Question::Change(Change { dry_run, .. }) | Question::Purge(Purge { dry_run, .. }) => !dry_run,
        _ => false,
    };
    let mut looking;
    let connection = if changes {
        &mut connection
    } else {
        looking =
            operator::begin_looking(&mut connection, LOOK_LIMIT).await.map_err(|error| refused(&error, schema))?;
        &mut *looking
    };
    match question {
        Question::Status => Ok(Json(Report::ask(connection, schema).await?).into_response()),
        Question::Retries(which, page) => {
            let selector = which.selector(connection, "").await?;
            let found = retries::list(connection, schema, &selector, page.after, page.limit).await;
            Ok(items::<_, crate::cli::retries::Item>(found.map_err(|error| refused(&error, schema))?))
        }
        Question::Blocked(which, page) => {
            let selector = which.selector(connection, "").await?;
            let found = blocked::list(connection, schema, &selector, page.after, page.limit).await;
            Ok(items::<_, crate::cli::blocked::Item>(found.map_err(|error| refused(&error, schema))?))
        }
        Question::DeadLetters(which, page) => {
            let selector = which.selector(connection, "").await?;
            let found = dead_letters::list(connection, schema, &selector, page.after, page.limit).await;
            Ok(items::<_, crate::cli::dead_letters::Item>(found.map_err(|error| refused(&error, schema))?))
        }
        Question::Scheduled(which, page) => {
            let selector = which.selector(connection, "").await?;
            let found = scheduled::list(connection, schema, &selector, page.after, page.limit).await;
            Ok(items::<_, crate::cli::scheduled::Item>(found.map_err(|error| refused(&error, schema))?))
        }
        Question::DeadLetter(event_id) => show(connection, schema, event_id).await,
        Question::Change(change) => Ok(Json(make(connection, schema, change).await?).into_response()),
        Question::Purge(purge) => Ok(Json(remove(connection, schema, purge).await?).into_response()),
    }
}

fn items<F, T: From<F> + Serialize>(found: Vec<F>) -> Response {
    let items: Vec<T> = found.into_iter().map(T::from).collect();
    Json(Items { items }).into_response()
}

async fn show(connection: &mut PgConnection, schema: &SchemaName, event_id: EventId) -> Result<Response, Refusal> {
    let bytes = dead_letters::size(connection, schema, event_id).await.map_err(|error| refused(&error, schema))?;
    if bytes > MAX_SHOWN_BYTES {
        let text = format!(
            "event_id: {event_id} is {bytes} bytes, over the API limit of {MAX_SHOWN_BYTES}; use `outbox-relay \
             dead-letters show {event_id}`"
        );
        return Err(Refusal::new(StatusCode::UNPROCESSABLE_ENTITY, text));
    }
    let found = dead_letters::show(connection, schema, event_id).await.map_err(|error| refused(&error, schema))?;
    if found.is_empty() {
        let text =
            format!("event_id: no dead letter has the event id {event_id}; list them with GET /api/v1/dead-letters");
        return Err(Refusal::new(StatusCode::NOT_FOUND, text));
    }
    Ok(items::<_, Whole>(found))
}

/// One transaction's worth. A redrive goes on until something was sent again or one that can't be is passed over, so that
/// each request comes further.
async fn make(connection: &mut PgConnection, schema: &SchemaName, change: Change) -> Result<Done, Failure> {
    let Change { what, which, after, until, dry_run, reason } = change;
    let mut selector = which.selector(connection, "").await?;
    let now = now(connection).await?;
    let until = until.unwrap_or(now);
    if until > now {
        return Err(Failure::Usage(
            "until: must not be in the future; use the value from the previous response".to_owned(),
        ));
    }
    selector.before = Some(selector.before.map_or(until, |before| before.min(until)));
    let operator = because(reason);
    let intent = Intent { schema: schema.clone(), selector, operator, dry_run };
    let mut unfit = Vec::new();
    let changed = match what {
        What::Blocked(action) => crate::cli::blocked::step(connection, &intent, action, after).await,
        What::Discard => discard_step(connection, &intent, after).await,
        What::CancelScheduled => cancel_step(connection, &intent, after).await,
        What::Replay { new_id } => {
            let mut replaying = Replaying::new(new_id, history::MAX_CHANGED);
            let changed = replay_step(connection, &intent, &mut replaying, after, LOOK_LIMIT).await;
            unfit = replaying.unfit.into_iter().map(|event| format!("{event}; {}", replay::MEND)).collect();
            changed
        }
        What::Redrive { new_id } => {
            let mut redriving = Redriving::new(new_id, dead_letters::MAX_CHANGED);
            let mut changed = redriving.step(connection, &intent, after).await;
            while let Ok(Changed { affected: 0, next: Some(after), .. }) = changed
                && redriving.unfit.is_empty()
            {
                changed = redriving.step(connection, &intent, after).await;
            }
            unfit = redriving.unfit.into_iter().map(|letter| format!("{letter}; {MEND}")).collect();
            changed
        }
    };
    let Changed { affected, next, .. } = changed.map_err(|error| refused(&error, schema))?;
    Ok(Done { affected, next, until: next.map(|_| rfc3339_micros(until)), unfit })
}

/// A partition, or a piece of the default one.
async fn remove(connection: &mut PgConnection, schema: &SchemaName, purge: Purge) -> Result<Done, Failure> {
    let Purge { before, after, dry_run, reason } = purge;
    let before = time(connection, "before", Some(&before)).await?.unwrap_or(SystemTime::UNIX_EPOCH);
    if dry_run {
        let counted = retention::count(connection, schema, before).await.map_err(|error| refused(&error, schema))?;
        return Ok(Done { affected: counted.rows, ..Done::default() });
    }
    let operator = because(reason);
    let purged = retention::purge(connection, schema, before, &operator, after).await;
    let purged = purged.map_err(|error| refused(&error, schema))?;
    Ok(Done { affected: purged.events, next: purged.next, ..Done::default() })
}
