//! Reads `[source]`, and refuses the settings with which it cannot work.

use std::time::Duration;

use outbox_core::mapping::MessageMapping;
use outbox_core::{Routes, SecretSource};
use outbox_pg::inbox::DEFAULT_RETENTION;

use super::RouteSettings;
use super::keys::Value;
use super::layers::Layers;
use super::lookup::Lookup;
use super::mapping::parse_mapping;
use super::path::Path;
use super::resolve::Values;
use super::table::DISCARD;
use crate::admin::failure::problem::{InvalidInput, Origin};
use crate::{source, url};

#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    pub(crate) name: String,
    pub(crate) url: SecretSource,
    pub(crate) max_backlog: u64,
    pub(crate) inbox_retention: Option<Duration>,
    pub(crate) mapping: Option<Box<MessageMapping>>,
}

fn path(name: &str) -> Path {
    Path::new(None, format!("source.{name}"))
}

fn is_present(layers: &Layers) -> bool {
    layers.values.keys().any(|path| path.key.starts_with("source."))
}

/// With a source, a webhook is the service's own handler unless it says otherwise.
pub(super) fn choose_responses(values: &mut Values, layers: &Layers) {
    let webhooks = layers.brokers.keys().filter(|(_, name)| name == "webhook" && is_present(layers));
    for (scope, _) in webhooks {
        let path = scope.path("webhook.responses");
        // A custom publisher may have replaced the webhook.
        if layers.registry.find(&path.key).is_some() {
            values.entry(path).or_insert_with(|| (Value::Text("handler".to_owned()), Origin::Default));
        }
    }
}

/// Reads the section, if it is present. `all` is `None` if there are no valid routes.
pub(super) fn read(
    lookup: &Lookup<'_>,
    routes: &[RouteSettings],
    all: Option<&Routes>,
    problems: &mut Vec<InvalidInput>,
) -> Option<Consumer> {
    if !is_present(lookup.layers) {
        let tables = routes.iter().flat_map(|route| &route.destinations).map(|destination| &destination.broker);
        for table in tables.filter(|table| table.discards()) {
            let problem =
                InvalidInput::new(table.path(), "requires `[source]`, because it would delete produced events");
            problems.push(problem.remedy("remove single events with `events discard`"));
        }
        return None;
    }
    problems.extend(conflicts(lookup, all));
    for (name, example) in [("name", "billing"), ("url", "nats://localhost?stream=EVENTS&consumer=billing")] {
        problems.extend((!lookup.is_set(&path(name))).then(|| lookup.missing(&path(name), example)));
    }
    let (name, url) = (lookup.text(&path("name"))?, lookup.text(&path("url"))?);
    let max_backlog = match lookup.value(&path("max_backlog")) {
        Some(Value::Number(events)) => events,
        _ => source::DEFAULT_MAX_BACKLOG,
    };
    let inbox_retention = match lookup.value(&path("inbox_retention")) {
        Some(Value::OptionalDuration(retention)) => retention,
        _ => Some(DEFAULT_RETENTION),
    };
    for error in source::problems(&name, max_backlog, inbox_retention) {
        problems.push(lookup.problem(&path(&error.field), error.problem));
    }
    problems.extend(url_problems(&url).into_iter().map(|problem| lookup.problem(&path("url"), problem)));
    let url = lookup.source(&path("url")).unwrap_or_else(|| SecretSource::new(move || url.clone()));
    let mapping = match lookup.text(&path("mapping")).as_deref().map(parse_mapping).transpose() {
        Ok(mapping) => mapping.map(Box::new),
        Err(problem) => {
            problems.push(lookup.problem(&path("mapping"), problem));
            None
        }
    };
    Some(Consumer { name, url, max_backlog, inbox_retention, mapping })
}

fn url_problems(url: &str) -> Vec<String> {
    if url.trim().starts_with("memory:") {
        return vec!["`memory:` works only within a Rust program; use a broker".to_owned()];
    }
    let errors = url::subscriber(url).err().into_iter().flatten();
    errors.map(|error| if error.field == "url" { error.problem } else { format!("option {error}") }).collect()
}

fn conflicts(lookup: &Lookup<'_>, routes: Option<&Routes>) -> Vec<InvalidInput> {
    let mut problems = Vec::new();
    for (section, reason) in [
        ("outboxes.", "a source fills one outbox; run a separate relay for each source"),
        ("capture.", "captured and received events would share the routes; run a separate relay for capture"),
    ] {
        if let Some(other) = lookup.layers.values.keys().find(|path| path.key.starts_with(section)) {
            problems.push(lookup.problem(other, format!("cannot be combined with `[source]`: {reason}")));
        }
    }
    let schema = Path::new(None, "database.schema");
    // In a service's outbox, the two relays would take each other's events. No relay can tell whether a service writes
    // to a schema, so the name keeps them apart.
    if !lookup.text(&schema).is_some_and(|name| name.starts_with("consumer_")) {
        let problem = "must start with `consumer_` when there is a `[source]`, so that received events do not enter the \
                       outbox that a service writes to";
        problems.push(InvalidInput::new(schema.to_string(), problem).remedy("for example consumer_billing"));
    }
    if routes.is_some_and(|routes| !routes.match_all()) {
        let problem = "with `[source]`, events that match no route would fill the outbox and stop receiving";
        let remedy = format!("add a last `[[route]]` without `match`; with `[route.{DISCARD}]`, it drops them");
        problems.push(InvalidInput::new("route", problem).remedy(remedy));
    }
    problems
}
