//! Renders a list of problems in the console.
//!
//! Each [`Incident`] is one notice: a sentence, and a link to the page that repairs it. The whole errors and the
//! remedies, which have shell commands, are folded away.

use maud::{Html, html};
use outbox_core::rfc3339_micros;

use super::incidents::{self, Incident};
use super::params::Params;
use super::widgets::{Tone, badge, notice, text, text_with_code, time};
use crate::problems::groups::Group;
use crate::problems::{Code, Problem, Severity};

/// How many incidents with one code are shown.
const MAX_PER_CODE: usize = 3;

/// One notice per incident, or the text `healthy` if there is no problem. `problems` must be sorted, so that those with
/// one code are adjacent. `link` returns the page that shows or repairs a problem.
pub(super) fn list(problems: &[Problem], healthy: &str, link: impl Fn(&Problem) -> Option<String>) -> Html {
    let all = Incident::all(problems);
    if all.is_empty() {
        return notice(Tone::Good, html! { strong { (healthy) } });
    }

    html! {
        @for same_code in all.chunk_by(|one, other| one.problem().code == other.problem().code) {
            @for incident in same_code.iter().take(MAX_PER_CODE) {
                (incident_notice(incident, problems, link(incident.problem())))
            }
            @if same_code.len() > MAX_PER_CODE {
                small { (same_code[0].problem().code.summary()) ": " (same_code.len() - MAX_PER_CODE) " more" }
            }
        }
    }
}

fn incident_notice(incident: &Incident, problems: &[Problem], link: Option<String>) -> Html {
    let first = incident.problem();

    let body = html! {
        .heading {
            strong { (incident.title()) }
            @if let Some(link) = link { a href=(link) { (link_label(first.code)) } }
        }
        p.clamp { (text_with_code(&incident.sentence(problems))) }
        details {
            summary {
                "What to do"
                @if let Some(since) = first.since { " · began " (time(&rfc3339_micros(since))) }
            }
            @for group in &incident.groups { (cause_and_remedy(group)) }
        }
    };
    notice(tone(first.code), body)
}

/// Returns the page that repairs a problem or lists what it affects, relative to the overview of its outbox.
pub(super) fn details_url(problem: &Problem) -> Option<String> {
    let page = match problem.code {
        Code::Retrying => "events?state=retrying",
        Code::Blocked => "events?state=blocked",
        // The only stall that belongs to no route is that of an overdue scheduled event.
        Code::Stalled if problem.scope.route.is_none() => "events?state=scheduled",
        Code::ScheduledRefused => "events?state=scheduled",
        Code::Stalled | Code::Lagging | Code::LocalQueueFull => "events?state=pending",
        Code::DeadLetters => "dead-letters",
        Code::MessagesUndecodable => "dead-letters?kind=undecodable",
        Code::CaptureHalted | Code::CaptureStopped => "#capture",
        Code::IntakeFailing | Code::MessagesLost | Code::PossibleGap | Code::PositionsUntracked => "#source",
        Code::NoRoute => "routes",
        _ => return problem.scope.route.as_deref().map(|route| Params::of("route", route).url("route")),
    };
    Some(page.to_owned())
}

/// Names the buttons of the page that a notice links to, if it has any that repair the problem.
const fn link_label(code: Code) -> &'static str {
    match code {
        Code::DeadLetters | Code::MessagesUndecodable => "Redrive or discard",
        Code::Blocked => "Retry or skip",
        Code::Retrying => "Review and retry",
        Code::RoutePaused => "Review and resume",
        Code::NoRoute => "Review or discard",
        _ => "Details",
    }
}

fn cause_and_remedy(group: &Group) -> Html {
    let problem = &group.problem;
    html! {
        p {
            @if let Some(part) = incidents::part(group) { (text(&part)) ": " }
            (text_with_code(&problem.description()))
            " " code.problem { (problem.code.as_str()) }
        }
        small { (text_with_code(&problem.remedy())) }
    }
}

/// A table cell for the state of something that has this problem.
pub(super) fn cell(problem: &Problem) -> Html {
    html! { (label(problem)) small { (text_with_code(&problem.cause)) } }
}

/// A badge with the problem's title. Unlike [`cell`], it omits the cause.
pub(super) fn label(problem: &Problem) -> Html {
    badge(tone(problem.code), problem.title())
}

const fn tone(code: Code) -> Tone {
    match code.severity() {
        Severity::Info => Tone::Info,
        Severity::Warning => Tone::Warn,
        Severity::Error => Tone::Bad,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_links_to_the_repair_and_folds_its_commands() {
        let problems = [Problem::new(Code::DeadLetters, "<mark>1 event</mark>")];
        let page = list(&problems, "Healthy", |_| Some("dead-letters".to_owned())).into_string();

        let (visible, folded) = page.split_once("<details>").unwrap();
        assert!(visible.contains(r#"<a href="dead-letters">Redrive or discard</a>"#), "{visible}");
        assert!(visible.contains("&lt;mark&gt;1 event") && !page.contains("<mark>"), "{page}");
        assert!(!visible.contains("dead-letters redrive") && folded.contains("dead-letters redrive"), "{page}");
    }
}
