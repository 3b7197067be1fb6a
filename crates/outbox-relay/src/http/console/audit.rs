//! The audit log.

use maud::{Html, html};
use serde_json::{Map, Value};

use super::format;
use super::layout::{Page, Reply};
use super::params::{PAGE_SIZE, Params};
use super::widgets::{Icon, NO_ACTIONS, Tone, empty, heading, pager, table, text, time};
use crate::admin::response::AuditEntry;
use crate::http::api::OutboxCall;

pub(super) async fn page(call: OutboxCall, params: Params) -> Reply {
    let after: Option<i64> = params.parse("after")?;

    let mut admin = call.admin();
    let load = async {
        let entries = admin.list_audit_entries(after, PAGE_SIZE).await?.items;
        let counts = admin.read_counts().await.ok();
        Ok((entries, counts))
    };
    let (entries, counts) = call.run(load).await.map_err(Page::refresh_if_transient)?;

    let first = after.is_some().then(|| "audit".to_owned());
    // Only a full page can have another after it.
    let next = entries.get(PAGE_SIZE as usize - 1).map(|last| Params::of("after", last.id).url("audit"));

    let body = html! {
        (heading("Audit log", "One entry per transaction, newest first. Actors supply their own names.", NO_ACTIONS))
        .card {
            (list(&entries))
            (pager(first, next))
        }
    };
    Ok(Page::new("Audit log", body).with_sidebar_counts_of(counts.as_ref()).auto_refresh())
}

fn list(entries: &[AuditEntry]) -> Html {
    if entries.is_empty() {
        let hint = html! { p { "Changes made through the console, API or CLI appear here." } };
        return empty(Tone::Neutral, Icon::Clock, "No changes", hint);
    }

    table(["Action", "Affected", "Actor", "Reason", "Time"], entries.iter().map(row))
}

fn row(entry: &AuditEntry) -> [Html; 5] {
    [
        html! {
            strong { (text(&entry.action)) }
            @if let Some(filter) = &entry.filter { (conditions(filter)) }
        },
        html! { (format::number(entry.affected)) },
        html! {
            (text(entry.actor.as_deref().unwrap_or("–")))
            small { "login " (text(&entry.login)) }
        },
        text(entry.reason.as_deref().unwrap_or("–")),
        time(&entry.done_at),
    ]
}

/// Lists the fields of a change's filter, which is recorded as a JSON object.
fn conditions(filter: &str) -> Html {
    let fields: Map<String, Value> = serde_json::from_str(filter).unwrap_or_default();
    html! {
        @for (name, value) in fields {
            small.clamp { (text(&name)) ": " (text(&unquoted(value))) }
        }
    }
}

fn unquoted(value: Value) -> String {
    match value {
        Value::String(text) => text,
        Value::Array(items) => items.into_iter().map(unquoted).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}
