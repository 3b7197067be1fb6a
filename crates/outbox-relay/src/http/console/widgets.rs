//! The pieces of HTML that several pages of the console share. Their classes are styled in `assets/console.css`.
//!
//! They use maud's `html!` macro, which escapes every `(value)`. In its syntax, `.name { … }` is a `div` with that
//! class. `attribute=[option]` is omitted if the option is `None`, and `attribute[condition]` if it is false.

use std::time::SystemTime;

use maud::{Html, Output, ToHtml, html};
use outbox_core::parse_rfc3339;
use outbox_pg::status::Count;

use super::format;
use crate::admin::RECOMMENDED_REASON_CHARS;
use crate::admin::escape::one_line;

/// For [`heading`] and [`card`]: the buttons or the note are left out.
pub(super) const NO_ACTIONS: &str = "";
pub(super) const NO_NOTE: &str = "";

/// A status color, in order of severity. Renders as its CSS class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Neutral,
    Good,
    Info,
    Warn,
    Bad,
}

impl ToHtml for Tone {
    fn append_html_to(&self, output: &mut Output) {
        output.push(match self {
            Self::Neutral => "neutral",
            Self::Good => "good",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Bad => "bad",
        });
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Icon {
    Alert,
    Archive,
    Check,
    Clock,
    Fork,
    Grid,
    Info,
    List,
    Lock,
    Moon,
    Pulse,
    Search,
}

impl ToHtml for Icon {
    fn append_html_to(&self, output: &mut Output) {
        // SVG path data, on a grid of 24 by 24.
        let path = match self {
            Self::Alert => "M12 3 2 20h20zM12 10v4M12 17h.01",
            Self::Archive => "M3 4h18v5H3zM5 9v11h14V9M10 13h4",
            Self::Check => "M12 2a10 10 0 1 0 .01 0M8 12l3 3 5-6",
            Self::Clock => "M12 2a10 10 0 1 0 .01 0M12 7v5l3 2",
            Self::Fork => "M3 12h6l5-6h7M9 12l5 6h7M18 3l3 3-3 3M18 15l3 3-3 3",
            Self::Grid => "M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z",
            Self::Info => "M12 2a10 10 0 1 0 .01 0M12 11v5M12 8h.01",
            Self::List => "M9 6h12M9 12h12M9 18h12M3 6h1M3 12h1M3 18h1",
            Self::Lock => "M5 11h14v10H5zM8 11V7a4 4 0 0 1 8 0v4",
            Self::Moon => "M20 14A8.5 8.5 0 1 1 10 4a7 7 0 0 0 10 10z",
            Self::Pulse => "M2 12h4l3-8 6 16 3-8h4",
            Self::Search => "M11 4a7 7 0 1 0 .01 0M16 16l5 5",
        };
        output.push(html! { svg.icon viewBox="0 0 24 24" aria-hidden="true" { path d=(path) {} } });
    }
}

/// Untrusted text, with control and bidirectional formatting characters made visible.
pub(super) fn text(value: &str) -> Html {
    html! { (one_line(value)) }
}

/// Like [`text`], but the parts between backticks become code. If a backtick is unpaired, the text is shown as it is.
pub(super) fn text_with_code(value: &str) -> Html {
    let line = one_line(value);
    let is_balanced = line.matches('`').count().is_multiple_of(2);
    if !is_balanced {
        return html! { (line) };
    }

    html! {
        @for (index, part) in line.split('`').enumerate() {
            @let is_between_backticks = index % 2 == 1;
            @if is_between_backticks { code { (part) } } @else { (part) }
        }
    }
}

/// The number beside a tab or section, unless it is zero.
pub(super) fn tally(count: Option<Count>) -> Html {
    html! {
        @if let Some(count) = count.filter(|count| count.rows > 0) {
            " "
            span.tally {
                (format::number(count.rows))
                @if !count.exact { "+" }
            }
        }
    }
}

/// A page's title, with its buttons beside it.
pub(super) fn heading(title: impl ToHtml, subtitle: impl ToHtml, actions: impl ToHtml) -> Html {
    html! {
        .heading {
            div {
                h1 { (title) }
                small { (subtitle) }
            }
            .actions { (actions) }
        }
    }
}

/// A section of a page, with a title and a short note beside it.
pub(super) fn card(title: &str, note: impl ToHtml, body: impl ToHtml) -> Html {
    html! {
        section.card aria-label=(title) {
            header {
                h2 { (title) }
                small { (note) }
            }
            (body)
        }
    }
}

/// A link in the sidebar or in a row of tabs. `is_current` marks the one that leads to this page.
pub(super) fn nav_link(url: &str, is_current: bool, content: impl ToHtml) -> Html {
    html! { a href=(url) aria-current=[is_current.then_some("page")] { (content) } }
}

/// A link, or only its content if there is no page to link to.
pub(super) fn linked(url: Option<String>, content: impl ToHtml) -> Html {
    match url {
        Some(url) => html! { a href=(url) { (content) } },
        None => html! { (content) },
    }
}

pub(super) fn badge(tone: Tone, label: &str) -> Html {
    html! { span class={ "badge " (tone) } { (label) } }
}

pub(super) fn notice(tone: Tone, body: impl ToHtml) -> Html {
    let icon = match tone {
        Tone::Good => Icon::Check,
        Tone::Neutral | Tone::Info => Icon::Info,
        Tone::Warn | Tone::Bad => Icon::Alert,
    };

    html! {
        div class={ "notice " (tone) } role="status" {
            (icon)
            div { (body) }
        }
    }
}

/// Stands in for a list that has no items.
pub(super) fn empty(tone: Tone, icon: Icon, title: &str, body: impl ToHtml) -> Html {
    placeholder(tone, icon, html! { h2 { (title) } }, body)
}

/// Like [`empty`], for a page with no other content: the title is the page's main heading.
pub(super) fn empty_page(tone: Tone, icon: Icon, title: &str, body: impl ToHtml) -> Html {
    placeholder(tone, icon, html! { h1 { (title) } }, body)
}

fn placeholder(tone: Tone, icon: Icon, heading: Html, body: impl ToHtml) -> Html {
    html! {
        div class={ "empty " (tone) } {
            (icon)
            (heading)
            (body)
        }
    }
}

/// A table. On narrow screens each row becomes a list, labelled through `data-label`.
///
/// A column with an empty name holds buttons. It is named only for screen readers.
pub(super) fn table<const N: usize>(columns: [&str; N], rows: impl IntoIterator<Item = [Html; N]>) -> Html {
    html! {
        table {
            thead {
                tr { @for column in columns { (column_header(column)) } }
            }
            tbody {
                @for row in rows {
                    tr {
                        @for (column, cell) in columns.into_iter().zip(row) {
                            td data-label=(column) { div { (cell) } }
                        }
                    }
                }
            }
        }
    }
}

fn column_header(name: &str) -> Html {
    html! {
        th scope="col" {
            @if name.is_empty() { span.unseen { "Actions" } } @else { (name) }
        }
    }
}

/// Links to the first and the next page, where they exist.
pub(super) fn pager(first: Option<String>, next: Option<String>) -> Html {
    html! {
        @if first.is_some() || next.is_some() {
            footer {
                // This `div` is there even if it is empty, so that the next link stays on the right.
                div {
                    @if let Some(first) = first { a.button href=(first) { "First page" } }
                }
                @if let Some(next) = next { a.button href=(next) rel="next" { "Next page" } }
            }
        }
    }
}

/// Whether a change needs a reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReasonPolicy {
    Required,
    Optional,
}

/// The input for the reason of a change. It allows only the recommended length, above which the API would warn.
pub(super) fn reason_field(policy: ReasonPolicy) -> Html {
    let is_required = policy == ReasonPolicy::Required;
    html! {
        label {
            "Reason"
            @if !is_required { " (optional)" }
            input name="reason" required[is_required] pattern=r".*\S.*" autofocus
                maxlength=(RECOMMENDED_REASON_CHARS) autocomplete="off";
            small { "Recorded in the audit log." }
        }
    }
}

/// An RFC 3339 timestamp, shown relative to now.
pub(super) fn time(timestamp: &str) -> Html {
    let relative = parse_rfc3339(timestamp).map(|time| match SystemTime::now().duration_since(time) {
        Ok(age) => format!("{} ago", format::duration(age.as_secs_f64())),
        Err(ahead) => format!("in {}", format::duration(ahead.duration().as_secs_f64())),
    });

    html! { time datetime=(timestamp) title=(timestamp) { (relative.as_deref().unwrap_or(timestamp)) } }
}

/// Indents a cell below the row that it belongs to.
pub(super) fn indent(content: impl ToHtml) -> Html {
    html! { .branch { (content) } }
}
