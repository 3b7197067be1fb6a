//! Reads and validates a route's destinations: its own broker table, or its `[[route.destination]]` tables.
//!
//! A route either has a broker table itself, or fans out to several named destinations that each have one. A
//! destination inherits keys such as `format` from its route unless it sets them.
//!
//! The readers add each error to `problems` and continue where they can, so that one run reports all errors.

use outbox_core::wire::{DEBEZIUM_TOPIC, Format};

use super::key_groups::QUEUE_KEY;
use super::keys::Value;
use super::lookup::{Lookup, report_once};
use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use super::resolve::{ParsedEntry, ParsedValues};
use super::section::Section;
use super::{DestinationSettings, broker_table, template};
use crate::admin::failure::problem::InvalidInput;
use crate::publishers::fan_out::check_name;
use crate::{FanOut, RouteConfig};

/// Returns the route's destinations, or `None` if one of them has no usable broker table.
pub(super) fn read(
    lookup: &Lookup<'_>,
    route: Scope,
    config: &RouteConfig,
    problems: &mut Vec<InvalidInput>,
) -> Option<Vec<DestinationSettings>> {
    if lookup.is_set(&route.path(QUEUE_KEY)) {
        let problem = lookup.problem(&route.path(QUEUE_KEY), "applies only to a destination");
        problems.push(problem.remedy("set it in a `[[route.destination]]`, above its broker table"));
    }

    let scopes: Vec<Scope> = lookup.merged.destinations_of(route).collect();
    if scopes.is_empty() {
        let format = read_format(lookup, route, problems);
        let only = read_destination(lookup, route, config, None, format, problems)?;
        return Some(vec![only]);
    }
    if let Some(problem) = check_list(lookup.merged, route, &scopes) {
        problems.push(problem);
        return None;
    }

    let mut destinations = Vec::new();
    let mut names = Vec::new();
    let mut uses_cloudevents = false;
    for &scope in &scopes {
        let name = read_name(lookup, scope, &names, problems);
        names.push(name.clone());

        let format = read_format(lookup, scope, problems);
        uses_cloudevents |= matches!(format, Format::CloudEvents(_));

        destinations.extend(read_destination(lookup, scope, config, Some(name), format, problems));
    }

    // The route's own `cloudevents_source` is valid as long as one of its destinations could inherit it.
    if !uses_cloudevents {
        refuse_cloudevents_source(lookup, route, problems);
    }

    let are_all_usable = destinations.len() == scopes.len();
    are_all_usable.then_some(destinations)
}

/// Sets the default `topic` of destinations with the Debezium format to that of Debezium's outbox event router, where
/// existing consumers subscribe.
pub(super) fn add_debezium_topic_defaults(values: &mut ParsedValues, merged: &MergedValues) {
    for table in merged.broker_tables.keys() {
        let Some(broker) = merged.registry.broker(&table.name) else { continue };
        let has_topic = broker.keys.iter().any(|key| key.name == "topic");

        let format = values.get(&merged.inherited_path(table.scope, "format")).map(|format| &format.value);
        let is_debezium = matches!(format, Some(Value::Text(text)) if text == Format::Debezium.as_str());

        if is_debezium && has_topic {
            values.entry(table.path().child("topic")).or_insert_with(|| ParsedEntry::from_default_text(DEBEZIUM_TOPIC));
        }
    }
}

/// Returns `None` if the destination has no usable broker table. `name` is `None` for a route's own broker table.
fn read_destination(
    lookup: &Lookup<'_>,
    scope: Scope,
    route: &RouteConfig,
    name: Option<String>,
    format: Format,
    problems: &mut Vec<InvalidInput>,
) -> Option<DestinationSettings> {
    let broker = broker_table::read(lookup, scope, problems)?;
    let template = match template::read(lookup, scope, &format, &broker) {
        Ok(template) => template,
        Err(problem) => {
            report_once(problems, problem);
            None
        }
    };

    let consumer = scope.consumer.and_then(|index| lookup.text(&KeyPath::of_consumer(index).child("name")));
    let is_queued = name.is_some() && Section::at(lookup, scope.table()).is_on(QUEUE_KEY);
    let mut destination = DestinationSettings {
        name,
        consumer,
        route: route.clone(),
        format,
        template,
        broker,
        is_queued,
        window: route.window,
    };

    broker_table::validate(lookup, scope, &mut destination, problems);
    Some(destination)
}

/// Validates a route's `[[route.destination]]` tables as a list.
fn check_list(merged: &MergedValues, route: Scope, destinations: &[Scope]) -> Option<InvalidInput> {
    if let Some((name, origin)) = merged.brokers_of(route).next() {
        let problem = InvalidInput::new(route.path(name).to_string(), "can't be combined with `[[route.destination]]`");
        let remedy = format!("move it into a destination of its own, as `[route.destination.{name}]`");
        return Some(problem.at(origin).remedy(remedy));
    }

    if destinations.len() > FanOut::MAX_DESTINATIONS {
        let problem = format!("too many destinations: {}, at most {}", destinations.len(), FanOut::MAX_DESTINATIONS);
        return Some(InvalidInput::new(route.path("destination").to_string(), problem));
    }

    for (expected, scope) in destinations.iter().enumerate() {
        if scope.destination != Some(expected) {
            let problem =
                InvalidInput::new(scope.to_string(), format!("is set, but there is no destination[{expected}]"));
            let remedy = "destinations are numbered from 0, without gaps, starting with those in the file";
            return Some(problem.at(merged.array_tables.get(&scope.table())?).remedy(remedy));
        }
    }
    None
}

/// Reads a destination's name, which must differ from the `earlier` ones. Returns an empty name if it is missing or
/// unreadable.
fn read_name(lookup: &Lookup<'_>, scope: Scope, earlier: &[String], problems: &mut Vec<InvalidInput>) -> String {
    let path = scope.path("name");
    // Read `values` directly. `lookup.text` would fall back to the key's default, which is meant only for routes.
    let Some(ParsedEntry { value: Value::Text(name), .. }) = lookup.values.get(&path) else {
        if !lookup.is_set(&path) {
            problems.push(lookup.missing(&path, "primary"));
        }
        return String::new();
    };

    if let Err(error) = check_name(name, earlier.iter().map(String::as_str)) {
        problems.push(lookup.problem(&path, error.problem));
    }
    name.clone()
}

/// Reads the message format, together with the `source` attribute that a CloudEvents format needs.
fn read_format(lookup: &Lookup<'_>, scope: Scope, problems: &mut Vec<InvalidInput>) -> Format {
    // An unknown format has already been reported.
    let format_name = lookup.text(&lookup.merged.inherited_path(scope, "format"));
    let format: Format = format_name.and_then(|text| text.parse().ok()).unwrap_or_default();
    if !matches!(format, Format::CloudEvents(_)) {
        refuse_cloudevents_source(lookup, scope, problems);
    }

    let source_path = lookup.merged.inherited_path(scope, "cloudevents_source");
    let source = lookup.text(&source_path).unwrap_or_default();
    match format.clone().with_source(&source) {
        Ok(with_source) => with_source,
        Err(error) => {
            report_once(problems, lookup.problem(&source_path, error.to_string()));
            format
        }
    }
}

/// Reports `cloudevents_source` in a table where no CloudEvents format uses it.
fn refuse_cloudevents_source(lookup: &Lookup<'_>, scope: Scope, problems: &mut Vec<InvalidInput>) {
    let path = scope.path("cloudevents_source");
    if lookup.is_set(&path) {
        let problem = lookup.problem(&path, "requires a CloudEvents format");
        problems.push(problem.remedy("set `format = \"cloudevents\"`, or leave it out"));
    }
}
