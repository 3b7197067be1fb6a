//! The console's list of many outboxes, and the URL paths of each outbox's pages.
//!
//! With several outboxes, the pages of each are in `outboxes/NAME/` below the console's root. That is the outbox's base
//! path, and also the path of its overview.

use maud::{Html, html};
use outbox_core::wire::{percent_decode, percent_encode};

use super::layout::{Page, Reply};
use super::params::{PAGE_SIZE, Params};
use super::widgets::{Icon, NO_ACTIONS, Tone, badge, empty, heading, pager, table, text};
use super::{format, problems};
use crate::admin::response::Count;
use crate::http::directory::{Directory, Outbox};
use crate::outboxes::{OutboxState, OutboxStatus, PgOutboxesHealth};
use crate::problems::Problem;

/// The start of every base path.
pub(super) const DIRECTORY: &str = "outboxes/";

/// Lists one page of the outboxes whose name contains the parameter `q`.
pub(super) fn page(health: &PgOutboxesHealth, params: &Params) -> Reply {
    let all = health.outboxes();
    let failing = all.iter().filter(|outbox| outbox.problem.is_some()).count();
    let total = format::number(all.len() as u64);
    let subtitle = format!("{total} in total and {failing} failing, worst first. Counts can be several seconds old.");

    let list = search_results(&all, params)?;
    let problem_list = problems::list(&health.problems_with(&all), "No outbox is failing", |problem| {
        Some(details_url_in(problem.scope.outbox.as_deref()?, problem))
    });

    let body = html! {
        (heading("Outboxes", subtitle, NO_ACTIONS))
        (problem_list)
        .card { (list) }
    };
    Ok(Page::new("Outboxes", body).auto_refresh())
}

/// Splits a path below the console's root into the name of the outbox that it selects, if any, and the rest.
///
/// `outboxes/a%20b/events` gives `a b` and `events`. The path `events` alone selects no outbox.
pub(super) fn split(path: &str) -> (Option<String>, &str) {
    let Some((encoded_name, rest)) = path.strip_prefix(DIRECTORY).and_then(|below| below.split_once('/')) else {
        return (None, path);
    };

    let name = String::from_utf8_lossy(&percent_decode(encoded_name.as_bytes())).into_owned();
    (Some(name), rest)
}

/// Returns an outbox's base path, relative to the console's root.
pub(super) fn base_path(name: &str) -> String {
    format!("{DIRECTORY}{}/", percent_encode(name, |c| c.is_ascii_alphanumeric() || "-_.".contains(c)))
}

/// Like [`problems::details_url`], but relative to the console's root, for a problem of the outbox with this name. A
/// problem without a page of its own leads to that outbox's overview.
pub(super) fn details_url_in(outbox: &str, problem: &Problem) -> String {
    base_path(outbox) + &problems::details_url(problem).unwrap_or_default()
}

/// Returns the base path of one of a service's outboxes. Returns `None` if it has none: a single outbox has its pages
/// in the root, and a queue that this process has not configured has no pages.
pub(super) fn base_path_of(served: &Directory, outbox: &Outbox) -> Option<String> {
    (served.is_service() && served.is_configured(outbox)).then(|| base_path(&outbox.name))
}

/// Renders one page of the matching outboxes. The parameter `after` is the number of rows to skip.
fn search_results(all: &[OutboxStatus], params: &Params) -> Result<Html, Page> {
    let search = params.get("q").unwrap_or_default().trim().to_lowercase();
    let after: usize = params.parse("after")?.unwrap_or(0);

    let matching: Vec<_> = all.iter().filter(|outbox| outbox.name.to_lowercase().contains(&search)).collect();
    if matching.is_empty() {
        let hint = if all.is_empty() { "Discovery has not found any yet." } else { "No name contains this text." };
        return Ok(empty(Tone::Neutral, Icon::Search, "No outboxes", html! { p { (hint) } }));
    }

    let start = after.min(matching.len());
    let end = (start + PAGE_SIZE as usize).min(matching.len());
    let first = (start > 0).then(|| params.without("after").url("./"));
    let next = (end < matching.len()).then(|| params.with("after", end).url("./"));

    Ok(html! {
        (list(&matching[start..end]))
        (pager(first, next))
    })
}

fn list(outboxes: &[&OutboxStatus]) -> Html {
    let mut rows = Vec::new();
    let mut previous_problem = None;
    for outbox in outboxes {
        rows.push(row(outbox, previous_problem));
        previous_problem = outbox.problems.first();
    }

    table(["Outbox", "State", "Backlog", "Oldest", "Blocked", "Dead letters"], rows)
}

fn row(outbox: &OutboxStatus, previous_problem: Option<&Problem>) -> [Html; 6] {
    let backlog = &outbox.backlog;
    [
        html! { a href=(base_path(&outbox.name)) { (text(&outbox.name)) } },
        state_cell(outbox, previous_problem),
        count_cell(backlog.pending),
        html! { @if backlog.pending > 0 { (format::duration(backlog.oldest_age.as_secs_f64())) } @else { "–" } },
        count_cell(backlog.blocked),
        count_cell(backlog.dead_letters),
    ]
}

fn state_cell(outbox: &OutboxStatus, previous_problem: Option<&Problem>) -> Html {
    if let Some(problem) = outbox.problems.first() {
        // One failure can affect every outbox. If the previous row has the same cause, show only the problem's title.
        let is_repeated = previous_problem.is_some_and(|previous| previous.cause == problem.cause);
        return if is_repeated { problems::label(problem) } else { problems::cell(problem) };
    }

    match outbox.state {
        OutboxState::Starting => badge(Tone::Neutral, "Starting"),
        OutboxState::Sleeping => badge(Tone::Neutral, "Sleeping"),
        OutboxState::Waiting => badge(Tone::Info, "Waiting for a lease"),
        OutboxState::Running => badge(Tone::Good, "Running"),
        OutboxState::Elsewhere => badge(Tone::Good, "Running elsewhere"),
        OutboxState::Failing => badge(Tone::Bad, "Failing"),
    }
}

/// Counting stops at a limit, so a count that has reached it is shown as a lower bound.
fn count_cell(rows: u64) -> Html {
    let count = Count { rows, exact: rows < outbox_pg::status::COUNT_LIMIT };
    html! { (format::count(&count)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_its_path() {
        for name in ["a", "a/b?c#d", "ż %2F", "//host"] {
            assert_eq!(split(&format!("{}events?x=/", base_path(name))), (Some(name.to_owned()), "events?x=/"));
        }
    }
}
