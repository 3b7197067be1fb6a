//! Dead letters, grouped by reason and listed newest first.

use axum::Extension;
use maud::{Html, html};
use outbox_pg::events::State;

use super::layout::{Page, Reply};
use super::params::Params;
use super::session::User;
use super::widgets::{Icon, Tone, card, empty, heading, notice, table, text, text_with_code, time};
use super::{event_list, format, operations};
use crate::admin::Grouping;
use crate::admin::response::{Count, Reasons};
use crate::http::api::OutboxCall;

const MAX_REASONS: usize = 10;

pub(super) async fn page(call: OutboxCall, Extension(user): Extension<User>, params: Params) -> Reply {
    let form = event_list::filter_form(&params, "dead-letters");
    Box::pin(list(call, user, params, &form)).await.map_err(|error| error.with_form_if_invalid(&form))
}

async fn list(call: OutboxCall, user: User, params: Params, filter_form: &Html) -> Reply {
    let filter = params.to_filter()?;
    let query = params.with("state", "dead").to_query()?;

    let mut admin = call.admin();
    let load = async {
        let reasons = admin.group_dead_letters(filter, Grouping::Normalized).await?;
        let found = admin.search_events(query).await?;
        let counts = admin.read_counts().await.ok();
        Ok((reasons, found, counts))
    };
    let (reasons, found, counts) = call.run(load).await.map_err(Page::refresh_if_transient)?;

    let filters = params.only_filters();
    let noun = if params.is_filtered() { "matching event" } else { "event" };
    let subtitle = format!("{} could not be delivered.", format::counted(&reasons.total, noun));
    let has_matches = reasons.total.rows > 0;
    let actions = if has_matches { operations::buttons(State::Dead, &filters, &user) } else { Html::default() };
    let selection_form = operations::selection_form(State::Dead, &filters, &user);

    let body = html! {
        (heading("Dead letters", subtitle, actions))
        @if reasons.warning.is_some() { (blocked_notice(&filters)) }
        @if has_matches || params.is_filtered() {
            (filter_form)
            @if !reasons.items.is_empty() { (reasons_card(&reasons, &filters)) }
            (event_list::results(&found, &params, "dead-letters", selection_form))
        } @else {
            (no_dead_letters())
        }
    };
    Ok(Page::new("Dead letters", body).with_sidebar_counts_of(counts.as_ref()).auto_refresh())
}

fn blocked_notice(filters: &Params) -> Html {
    let body = html! {
        strong { "Some failed events are blocked" }
        p {
            "They hold up their aggregates and are not dead letters. "
            a href=(filters.with("state", State::Blocked.as_str()).url("events")) { "Open blocked events" }
        }
    };
    notice(Tone::Bad, body)
}

fn reasons_card(reasons: &Reasons, filters: &Params) -> Html {
    let rows = reasons.items.iter().take(MAX_REASONS).map(|reason| {
        let url = filters.with("kind", &reason.kind).with("error_pattern", &reason.error).url("dead-letters");
        let count = Count { rows: reason.events, exact: reasons.total.exact };
        [
            html! {
                a href=(url) {
                    @if reason.error.is_empty() { "No message" } @else { (text_with_code(&reason.error)) }
                }
            },
            text(&reason.kind),
            html! { strong { (format::count(&count)) } },
            time(&reason.last_at),
        ]
    });

    let note = "Select one to filter by it. * stands for a number or an ID.";
    card("Most frequent reasons", note, table(["Error", "Kind", "Events", "Latest"], rows))
}

fn no_dead_letters() -> Html {
    let hint = html! { p { "A failed event appears here if it is skipped, or does not block its aggregate." } };
    html! { .card { (empty(Tone::Good, Icon::Check, "No dead letters", hint)) } }
}
