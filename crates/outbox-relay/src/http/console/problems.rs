//! Renders a list of problems.

use maud::{Markup, html};
use outbox_core::rfc3339_micros;

use super::widgets::{Tone, badge, message, notice, text, time};
use crate::problems::groups::{self, Group};
use crate::problems::{Code, Problem, Scope, Severity};

/// How many causes with one code are shown.
const MAX_PER_CODE: usize = 3;

/// One notice per code, or `healthy` if there is no problem. `link` returns the page with a problem's details.
pub(super) fn list(problems: &[Problem], healthy: &str, link: impl Fn(&Problem) -> Option<String>) -> Markup {
    let of_code = |code: Code, alike: &[Group]| {
        let body = html! {
            div { strong { (code.summary()) } " " code.problem { (code.as_str()) } }
            @for Group { problem, outboxes } in alike.iter().take(MAX_PER_CODE) {
                p {
                    @if outboxes.len() > 1 { strong { (outboxes.len()) " outboxes" } @if problem.scope.outbox.is_some() { ", such as " } @else { ", " } }
                    @if problem.scope != Scope::default() { (text(&problem.scope.to_string())) ": " }
                    (message(&problem.cause))
                    @if let Some(since) = problem.since { " · began " (time(&rfc3339_micros(since))) }
                    @if let Some(link) = link(problem) { " · " a href=(link) { "Details" } }
                }
            }
            @if alike.len() > MAX_PER_CODE { p { "and " (alike.len() - MAX_PER_CODE) " more" } }
            small { (message(code.remedy())) }
        };
        notice(tone(code), body)
    };
    let groups = groups::by_cause(problems);
    html! {
        @if groups.is_empty() { (notice(Tone::Good, html! { strong { (healthy) } })) }
        @for alike in groups.chunk_by(|one, other| one.problem.code == other.problem.code) { (of_code(alike[0].problem.code, alike)) }
    }
}

/// A table cell for the state of something that has this problem.
pub(super) fn cell(problem: &Problem) -> Markup {
    html! { (label(problem)) small { (message(&problem.cause)) } }
}

pub(super) fn label(problem: &Problem) -> Markup {
    badge(tone(problem.code), problem.code.summary())
}

const fn tone(code: Code) -> Tone {
    match code.severity() {
        Severity::Info => Tone::Info,
        Severity::Warning => Tone::Warn,
        Severity::Error => Tone::Bad,
    }
}
