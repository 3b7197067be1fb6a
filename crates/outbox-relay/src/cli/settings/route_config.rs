//! Builds a route's name, filter and delivery settings.
//!
//! A delivery setting such as `window` comes from the `[[route]]` if it is set there, or else from `[relay]`, or else
//! from the defaults. The defaults depend on the route's brokers.
//!
//! In each function, `route` is the route's table, or `None` to read `[relay]` alone.

use std::time::Duration;

use outbox_core::units::parse_duration;
use outbox_core::{Filter, Pattern};

use super::key_table::KEYS;
use super::keys::{Field, Key, Place, Value};
use super::lookup::{Lookup, report_once};
use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use super::raw::Raw;
use super::resolve::ParsedEntry;
use crate::admin::failure::problem::InvalidInput;
use crate::{OnDead, Ordering, RouteConfig};

/// Merges `[[route]]` over `[relay]` over the defaults, then validates the result.
pub(super) fn read(lookup: &Lookup<'_>, route: Option<Scope>, problems: &mut Vec<InvalidInput>) -> RouteConfig {
    let name = lookup.text(&path_for(route, "route.name")).unwrap_or_default();
    let mut config = defaults(lookup.merged, route, name);

    config.filter = filter(lookup, route);
    config.destination_id = lookup.text(&path_for(route, "route.destination_id"));
    config.warn_if_unsafe = lookup.value(&path_for(route, "route.warn_if_unsafe")) != Some(Value::Switch(false));
    if choice(lookup, route, "ordering").as_deref() == Some("none") {
        config.ordering = Ordering::None;
    }
    config.on_dead = match choice(lookup, route, "on_dead").as_deref() {
        Some("block") => OnDead::Block,
        Some("continue") => OnDead::Continue,
        _ => OnDead::Auto,
    };

    for key in KEYS {
        let Some(field) = key.field else { continue };
        let Some((path, parsed)) = effective_value(lookup, route, key) else { continue };
        config.is_window_set |= key.name == "window";
        if let Err(problem) = set_field(&mut config, field, &parsed.value) {
            report_once(problems, lookup.problem(path, problem));
        }
    }

    if let Err(errors) = config.validate() {
        for error in errors {
            let path = path_of_field(lookup, route, &error.field);
            report_once(problems, lookup.problem(&path, error.problem));
        }
    }
    config
}

/// The settings of a route if no key changes them, with an empty name.
pub(super) fn defaults_of(merged: &MergedValues, route: Scope) -> RouteConfig {
    defaults(merged, Some(route), String::new())
}

/// The settings of a route before any key is applied. They depend on its brokers.
fn defaults(merged: &MergedValues, route: Option<Scope>, name: String) -> RouteConfig {
    let mut config = RouteConfig::new(name);

    // The relay must wait longer for a publish call than the webhook waits for its request. So if the webhook's
    // timeouts are raised, the relay's rise by as much.
    let excess = webhook_excess(merged, route, "request_timeout") + webhook_excess(merged, route, "connect_timeout");
    config.publish_timeout += excess;
    config.shutdown_grace += excess;

    // Kafka routes get larger batches by default. All of a route's destinations and their queues share its settings, so
    // this applies only if the route has no other broker.
    if has_only_broker(merged, route, "kafka") { config.with_large_batches() } else { config }
}

fn has_only_broker(merged: &MergedValues, route: Option<Scope>, broker: &str) -> bool {
    let tables: Vec<_> = merged.broker_tables.keys().filter(|table| Some(table.scope.whole_route()) == route).collect();
    !tables.is_empty() && tables.iter().all(|table| table.name == broker)
}

/// Returns how far the webhook key `timeout` is set above its default. If the route has several webhooks, the largest
/// excess counts.
fn webhook_excess(merged: &MergedValues, route: Option<Scope>, timeout: &str) -> Duration {
    let key = format!("route.webhook.{timeout}");
    let Some(default) = default_duration(merged, &key) else { return Duration::ZERO };

    let mut excess = Duration::ZERO;
    for (path, entry) in &merged.values {
        let is_in_route = path.scope().map(Scope::whole_route) == route;
        if is_in_route
            && path.key == key
            && let Raw::String(text) | Raw::Untyped(text) | Raw::UrlOption(text) = &entry.raw
            && let Ok(duration) = parse_duration(text)
        {
            excess = excess.max(duration.saturating_sub(default));
        }
    }

    // A timeout of more than an hour is invalid, and the webhook's own validation reports it.
    excess.min(Duration::from_hours(1))
}

fn default_duration(merged: &MergedValues, key: &str) -> Option<Duration> {
    let text = merged.registry.find(key)?.key.default_text()?;
    parse_duration(&text).ok()
}

fn filter(lookup: &Lookup<'_>, route: Option<Scope>) -> Filter {
    let mut filter = Filter::default();
    filter.aggregate_type = patterns(lookup, &path_for(route, "route.match.aggregate_type"));
    filter.event_type = patterns(lookup, &path_for(route, "route.match.event_type"));
    filter
}

fn patterns(lookup: &Lookup<'_>, path: &KeyPath) -> Vec<Pattern> {
    match lookup.value(path) {
        Some(Value::Patterns(patterns)) => patterns,
        _ => Vec::new(),
    }
}

/// The word that a key has in the `[[route]]`, or else in `[relay]`.
fn choice(lookup: &Lookup<'_>, route: Option<Scope>, name: &str) -> Option<String> {
    let in_route = path_for(route, &format!("route.{name}"));
    let path = if lookup.values.contains_key(&in_route) { in_route } else { KeyPath::top_level("relay").child(name) };
    lookup.text(&path)
}

/// The key's value in the `[[route]]`, or else in `[relay]`, and the path at which it is set.
fn effective_value<'a>(lookup: &Lookup<'a>, route: Option<Scope>, key: &Key) -> Option<(&'a KeyPath, &'a ParsedEntry)> {
    // `paths` lists `relay.<key>` before `route.<key>`, so search it backwards to let the route win.
    key.paths().into_iter().rev().find_map(|path| lookup.values.get_key_value(&path_for(route, &path)))
}

/// Returns the path at which to report an invalid field of [`RouteConfig`]: where the key of the same name was set, or
/// else where it would normally be set.
fn path_of_field(lookup: &Lookup<'_>, route: Option<Scope>, field: &str) -> KeyPath {
    if field == "name" {
        return path_for(route, "route.name");
    }
    let Some(key) = KEYS.iter().find(|key| key.name == field && key.place != Place::Section("database")) else {
        return KeyPath::top_level("relay").child(field);
    };

    match effective_value(lookup, route, key) {
        Some((path, _)) => path.clone(),
        None => path_for(route, &key.full_name()),
    }
}

/// Adds the route's indexes to the path of a key, unless the key is outside routes.
fn path_for(route: Option<Scope>, full_key: &str) -> KeyPath {
    match route {
        Some(route) if full_key.starts_with("route.") => route.table().with_full_key(full_key),
        _ => KeyPath::top_level(full_key),
    }
}

fn set_field(config: &mut RouteConfig, field: Field, value: &Value) -> Result<(), String> {
    match (field, value) {
        (Field::Attempts(field), Value::Number(number)) => {
            *field(config) =
                u32::try_from(*number).map_err(|_| format!("must be at most {}, got {number}", u32::MAX))?;
        }
        (Field::Count(field), Value::Number(number)) => {
            *field(config) = usize::try_from(*number).map_err(|_| format!("must be smaller, got {number}"))?;
        }
        (Field::Size(field), Value::Size(bytes)) => *field(config) = *bytes,
        (Field::Duration(field), Value::Duration(duration)) => *field(config) = *duration,
        // Unreachable while the key table pairs each field with the matching kind, which a test checks.
        _ => return Err("has a value of the wrong kind".to_owned()),
    }
    Ok(())
}
