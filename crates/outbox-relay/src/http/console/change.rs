//! The console's pages for changing events, for example to redrive or discard them. A change has three stages:
//!
//! 1. [`confirm`] counts the matching events, and shows a form that asks for a reason.
//! 2. Submitting the form calls [`apply`], which changes one batch. While more events remain, it returns a progress
//!    page whose form `console.js` submits again.
//! 3. After the last batch, `apply` redirects to [`result`], so that a reload changes nothing.
//!
//! Any relay can serve each of these requests. The form's URL carries the filter, and these parameters:
//!
//! | Parameter | Meaning | Set by |
//! |---|---|---|
//! | `form` | A random ID, by which [`Submissions`] recognizes a repetition | [`confirmed_params`] |
//! | `since`, `before` | The previewed time range | [`confirmed_params`] |
//! | `total` | The preview's count | [`confirmed_params`] |
//! | `after` | The ID of the last row that was handled | [`apply`] |
//! | `done`, `skipped`, `rejection` | The totals so far | [`Progress::write_to`] |
//!
//! The preview adds an upper time bound (`before`) to the filter. Events that fail later are therefore not affected.
//! One action gets that bound later: see [`is_bounded_at_first_batch`].
//!
//! An `OutboxCall` gives access to the request's outbox, within the API's limits. An error is a `Page` too.

use std::sync::Arc;

use axum::Extension;
use maud::{Html, html};

use super::layout::{Page, Reply};
use super::operations::{Operation, event_url};
use super::params::{FILTERS, Params, SELECTED};
use super::session::User;
use super::submissions::Submissions;
use super::widgets::{Icon, ReasonPolicy, Tone, empty_page, notice, reason_field, table, text, text_with_code};
use super::{event_cells, format};
use crate::admin::events::EventList;
use crate::admin::response::{Count, Preview};
use crate::admin::{Action, Audience, Change};
use crate::http::api::{BatchResult, OutboxCall};

/// The number of events that the confirmation of a change by filter lists.
const EXAMPLE_EVENTS: usize = 5;

/// Counts the events that a change would affect, and asks for a confirmation.
pub(super) async fn confirm(call: OutboxCall, Extension(user): Extension<User>, params: Params) -> Reply {
    // This is a GET request, and the middleware requires the write role only for POST requests.
    user.role.require_write()?;
    let operation = Operation::requested(&params)?;
    let filter = params.to_filter().map_err(|error| error.with_form_if_invalid(&back_button(operation, &params)))?;
    let query = params.with("state", operation.state.as_str()).without("cursor").to_query()?;

    let load = Box::pin(async {
        let mut admin = call.admin();
        let found = admin.search_events(query).await?;

        // If the events will be published again, the form warns who will receive them.
        let mut audience = None;
        if operation.action.sends_again() {
            audience = Some(admin.find_audience(&found.narrow(filter.clone())).await?);
        }

        let preview = admin.preview(operation.action, filter).await?;
        Ok((found, preview, audience))
    });
    let (found, preview, audience) = call.run(load).await?;

    let body = if preview.count.rows == 0 && preview.count.exact {
        nothing_to_change(operation, &params)
    } else {
        confirmation_form(operation, &params, &preview, &found, audience.as_ref())
    };
    Ok(Page::new(operation.verb, body))
}

/// Applies one batch, unless the same form has applied it already.
pub(super) async fn apply(
    call: OutboxCall,
    Extension(user): Extension<User>,
    Extension(submissions): Extension<Arc<Submissions>>,
    params: Params,
) -> Reply {
    let form: u64 = params.require("form")?;
    let key = format!("{form} {}", params.get("after").unwrap_or_default());

    submissions.run_once(key, Box::pin(apply_batch(call, user, params))).await
}

/// Applies one batch, and shows the form for the next one, or redirects to the result.
async fn apply_batch(call: OutboxCall, user: User, mut params: Params) -> Reply {
    let operation = Operation::requested(&params)?;
    let mut progress = Progress::read_from(&params)?;
    let is_first_batch = !Progress::is_in(&params);

    if is_first_batch && is_bounded_at_first_batch(operation) {
        params = bound_to_now(&call, operation, &params).await?;
    }

    let change = requested_change(&params, &user)?;
    let assigns_new_ids = change.new_id;

    let batch = match call.apply_batch(operation.action, change).await {
        Ok(batch) => batch,
        Err(error) if is_first_batch => return Err(error.into()),
        // Earlier batches have been applied, so show the progress and let the user continue.
        Err(failure) => {
            let interrupted_page = progress_page(operation, &params, &progress, Some(&failure.error));
            return Err(interrupted_page.with_status(failure.status));
        }
    };
    progress.add(&batch);

    match batch.next {
        Some(next) => {
            let next_params = progress.write_to(&params).with("after", next);
            Ok(progress_page(operation, &next_params, &progress, None))
        }
        None => {
            let mut result = Params::of("action", operation.name).with("not_reached", batch.not_reached.join("\n"));
            if let Some(unrouted) = params.get("unrouted") {
                result = result.with("unrouted", unrouted);
            }

            // The result links to the event, if that still exists under its ID.
            if let Some(id) = params.get("event_id")
                && !operation.deletes()
                && !assigns_new_ids
            {
                result = result.with("event_id", id);
            }
            Ok(Page::redirect(progress.write_to(&result).url("changed")))
        }
    }
}

/// Whether the operation gets its time bound only when it starts, and not from the preview.
///
/// The bound applies to the time of an event's last failure. An event that waits for a retry may fail again before the
/// operator confirms, and would then be outside the previewed bound.
fn is_bounded_at_first_batch(operation: &Operation) -> bool {
    operation.action == Action::RetryNow
}

/// Adds the upper time bound to `params`. A preview determines it, by the database clock, and its count is not used.
async fn bound_to_now(call: &OutboxCall, operation: &Operation, params: &Params) -> Result<Params, Page> {
    let preview = call.run(call.admin().preview(operation.action, params.to_filter()?)).await?;
    Ok(params.with("before", preview.before))
}

/// The totals of the batches so far. Each request passes them to the next in its parameters.
struct Progress {
    /// The preview's count, if it was exact.
    total: Option<u64>,
    /// The number of events that were changed.
    done: u64,
    /// The number of events that were skipped as invalid.
    skipped: u64,
    /// Why the database rejected the last of those. `None` until an event has been skipped.
    rejection: Option<String>,
}

impl Progress {
    /// Whether an earlier batch has written its progress to `params`.
    fn is_in(params: &Params) -> bool {
        params.get("done").is_some()
    }

    fn read_from(params: &Params) -> Result<Self, Page> {
        Ok(Self {
            total: params.parse("total")?,
            done: params.parse("done")?.unwrap_or(0),
            skipped: params.parse("skipped")?.unwrap_or(0),
            rejection: params.get_owned("rejection"),
        })
    }

    /// Returns a copy of `params` with what has changed. `total` stays as the confirmation form has set it.
    fn write_to(&self, params: &Params) -> Params {
        let params = params.with("done", self.done);
        match &self.rejection {
            Some(rejection) => params.with("skipped", self.skipped).with("rejection", rejection),
            // No event has been skipped.
            None => params,
        }
    }

    fn add(&mut self, batch: &BatchResult) {
        self.done = self.done.saturating_add(batch.affected);
        self.skipped = self.skipped.saturating_add(batch.skipped.len() as u64);
        if let Some(reason) = batch.skipped.last() {
            self.rejection = Some(reason.clone());
        }
    }
}

fn requested_change(params: &Params, user: &User) -> Result<Change, Page> {
    let new_id = params.parse("new_id")?.unwrap_or(false);
    let filter = params.to_filter()?;

    let after_row_id = params.parse("after")?.unwrap_or(0);

    // All batches must have the same time bound, so that they leave out the same new events.
    let before = params.require("before")?;

    Ok(Change {
        new_id,
        filter,
        after: after_row_id,
        until: Some(before),
        reason: Some(params.require("reason")?),
        actor: Some(user.actor()),
        ..Change::default()
    })
}

fn nothing_to_change(operation: &Operation, params: &Params) -> Html {
    let body = html! {
        p { "No " (operation.state.as_str()) " event matches any more." }
        (back_button(operation, params))
    };
    html! { .card { (empty_page(Tone::Neutral, Icon::Search, "Nothing to change", body)) } }
}

/// `audience` is given if the operation publishes events again.
fn confirmation_form(
    operation: &Operation,
    params: &Params,
    preview: &Preview,
    found: &EventList,
    audience: Option<&Audience>,
) -> Html {
    let confirmed = confirmed_params(operation, params, preview);
    let label = format!("{} {}", operation.verb, format::counted(&preview.count, "event"));
    let button_class = if operation.deletes() { "danger" } else { "primary" };

    html! {
        form.card.dialog.stack method="post" action=(confirmed.url("change")) {
            h1 { (label) "?" }
            p { (operation.effect) }
            (selection_facts(operation, &confirmed))
            (affected_events(found, &preview.count, params))
            @if let Some(audience) = audience { (recipients(audience)) }
            (reason_field(ReasonPolicy::Required))
            @if let Some(audience) = audience { (new_id_field(audience)) }
            .actions {
                button class=(button_class) { (label) }
                (back_button(operation, params))
            }
        }
    }
}

/// Returns the parameters that the confirmation form submits.
fn confirmed_params(operation: &Operation, params: &Params, preview: &Preview) -> Params {
    let mut confirmed = params.only_filters().with("action", operation.name).with("form", fastrand::u64(..));

    // The IDs of the rows that the operator has checked in a list, if the change applies only to those.
    if let Some(selected) = params.get(SELECTED) {
        confirmed = confirmed.with(SELECTED, selected);
    }

    // Limit the change to the previewed time range.
    if !is_bounded_at_first_batch(operation) {
        confirmed = confirmed.with("before", &preview.before);
    }
    if let Some(since) = &preview.since {
        confirmed = confirmed.with("since", since);
    }

    if preview.count.exact {
        confirmed = confirmed.with("total", preview.count.rows);
    }
    confirmed
}

fn selection_facts(operation: &Operation, selection: &Params) -> Html {
    html! {
        dl.facts {
            dt { "State" }
            dd { (operation.state.as_str()) }

            @for (key, label) in FILTERS {
                @if let Some(value) = selection.get(key) {
                    dt { (label) }
                    dd { (text(value)) }
                }
            }
        }
    }
}

/// Lists the events that the operator has checked, or the newest of those that a filter matches.
fn affected_events(found: &EventList, count: &Count, params: &Params) -> Html {
    let limit = if params.get(SELECTED).is_some() { found.items.len() } else { EXAMPLE_EVENTS.min(found.items.len()) };
    let rows = found.items.iter().take(limit).map(|event| {
        [html! { (text(&event.summary.event_type)) (event_cells::id(event)) }, event_cells::aggregate(event)]
    });

    html! {
        @if !found.items.is_empty() { (table(["Event", "Aggregate"], rows)) }
        @if count.rows > limit as u64 || !count.exact { small { "Not all events are listed." } }
    }
}

fn recipients(audience: &Audience) -> Html {
    let body = html! {
        strong { "Who gets them" }
        p { (text_with_code(&sentence(&audience.recipients()))) }
        p { "With their own ids, " (audience.effects_with_same_ids()) "." }
        @if let Some(warning) = &audience.order_warning { p { (text_with_code(&sentence(warning))) } }
    };
    notice(Tone::Warn, body)
}

fn new_id_field(audience: &Audience) -> Html {
    html! {
        label {
            input type="checkbox" name="new_id" value="true";
            "Assign new event ids"
            small { "Bypasses deduplication: " strong { (audience.effects_with_new_ids()) "." } }
            small { "If a handler's tables were restored, use " code { "outbox-relay replay --repair" } " instead." }
        }
    }
}

fn back_button(operation: &Operation, params: &Params) -> Html {
    html! { a.button href=(operation.return_url(params)) { "Back" } }
}

/// A progress page with the form for the next batch.
fn progress_page(operation: &Operation, params: &Params, progress: &Progress, error: Option<&str>) -> Page {
    // `console.js` automatically submits a form that is named `batch`. After a failure, the form has no name, so that
    // the user decides whether to continue.
    let form_name = if error.is_none() { Some("batch") } else { None };

    let body = html! {
        form.card.dialog.stack name=[form_name] method="post" action=(params.url("change")) {
            @if let Some(error) = error {
                h1 { (operation.verb) " interrupted" }
                (notice(Tone::Bad, text(error)))
            } @else {
                h1 { (operation.verb) " in progress" }
            }
            (progress_bar(progress))
            p {
                (format::number(progress.done))
                @if let Some(total) = progress.total { " of " (format::number(total)) }
                " " (operation.past_tense)
                small { "Keep this page open. Stopping does not undo completed batches." }
            }
            .actions {
                button { "Continue" }
                a.button href=(operation.return_url(params)) { "Stop" }
            }
        }
    };
    Page::new(operation.verb, body)
}

fn progress_bar(progress: &Progress) -> Html {
    match progress.total {
        Some(total) => html! { progress aria-label="Progress" max=(total) value=(progress.done) {} },
        None => html! { progress aria-label="Progress" {} },
    }
}

/// Shows the result of a change, which [`apply`] has put into the parameters.
pub(super) async fn result(params: Params) -> Reply {
    let operation = Operation::requested(&params)?;
    let progress = Progress::read_from(&params)?;

    let list_url = match operation.action {
        // The console discards pending events only if they are unrouted, and the routes page lists those.
        Action::DiscardEvents => "routes".to_owned(),
        _ => operation.list_url(&Params::default()),
    };
    let links = html! {
        .actions {
            @if let Some(id) = params.get("event_id") { a.button.primary href=(event_url(id)) { "View event" } }
            a.button href=(list_url) { "Back to the list" }
        }
    };

    let title = format!("{} {}", event_count(progress.done), operation.past_tense);
    let outcome = if progress.done == 0 && progress.skipped == 0 {
        let body = html! {
            p { "Another request may have changed the events first. See the " a href="audit" { "audit log" } "." }
            (links)
        };
        empty_page(Tone::Neutral, Icon::Search, "Nothing left to change", body)
    } else {
        empty_page(Tone::Good, Icon::Check, &title, links)
    };

    let body = html! {
        @if let Some(reason) = &progress.rejection { (skipped_notice(progress.skipped, reason)) }
        @for place in params.get("not_reached").unwrap_or_default().lines() {
            (notice(Tone::Warn, html! { p { "Not reached: " (text_with_code(place)) } }))
        }
        .card { (outcome) }
    };
    Ok(Page::new(operation.verb, body))
}

fn skipped_notice(skipped: u64, last_reason: &str) -> Html {
    let body = html! {
        strong { (event_count(skipped)) " skipped as invalid" }
        p { (text(last_reason)) }
    };
    notice(Tone::Bad, body)
}

/// Capitalizes the text and adds a full stop.
fn sentence(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().unwrap_or_default().to_ascii_uppercase();
    format!("{first}{}.", characters.as_str())
}

fn event_count(rows: u64) -> String {
    format::counted(&Count { rows, exact: true }, "event")
}
