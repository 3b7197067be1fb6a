//! Renders a list of problems.

use maud::{Markup, html};
use outbox_core::rfc3339_micros;

use super::widgets::{Tone, badge, notice, text, time};
use crate::problems::{Code, Problem, Scope, Severity};

/// How many problems with one code are shown. Hundreds of outboxes can have the same one.
const MAX_PER_CODE: usize = 3;

/// One notice per code, or `healthy` if there is no problem. `link` returns the page with a problem's details.
pub(super) fn list(problems: &[Problem], healthy: &str, link: impl Fn(&Problem) -> Option<String>) -> Markup {
    let group = |code: Code, alike: &[Problem]| {
        let body = html! {
            div { strong { (code.summary()) } " " code.problem { (code.as_str()) } }
            @for problem in alike.iter().take(MAX_PER_CODE) {
                p {
                    @if problem.scope != Scope::default() { (text(&problem.scope.to_string())) ": " }
                    (text(&problem.cause))
                    @if let Some(since) = problem.since { " · began " (time(&rfc3339_micros(since))) }
                    @if let Some(link) = link(problem) { " · " a href=(link) { "Details" } }
                }
            }
            @if alike.len() > MAX_PER_CODE { p { "and " (alike.len() - MAX_PER_CODE) " more" } }
            small { @for (at, part) in code.remedy().split('`').enumerate() { @if at % 2 == 1 { code { (part) } } @else { (part) } } }
        };
        notice(tone(code), body)
    };
    html! {
        @if problems.is_empty() { (notice(Tone::Good, html! { strong { (healthy) } })) }
        @for alike in problems.chunk_by(|one, other| one.code == other.code) { (group(alike[0].code, alike)) }
    }
}

/// A table cell for the state of something that has this problem.
pub(super) fn cell(problem: &Problem) -> Markup {
    html! { (badge(tone(problem.code), problem.code.summary())) small.clamp { (text(&problem.cause)) } }
}

const fn tone(code: Code) -> Tone {
    match code.severity() {
        Severity::Info => Tone::Info,
        Severity::Warning => Tone::Warn,
        Severity::Error => Tone::Bad,
    }
}
