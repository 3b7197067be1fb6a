//! Effective values and their origins, for `check --show`.

use serde::Serialize;

use outbox_core::units::{format_duration, format_size};

use super::key_table::KEYS;
use super::keys::{Key, Kind, Place, Value};
use super::layers::Layers;
use super::path::Path;
use super::resolve::Values;
use super::secret::SecretUrl;
use crate::failure::problem::Origin;

/// One line of `check --show`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Shown {
    pub(crate) key: String,
    /// The value in configuration syntax, with secrets redacted.
    pub(crate) value: String,
    pub(crate) origin: Origin,
}

/// Lists all keys that have a value. A `[relay]` key is also listed under each route that overrides it. Broker keys are
/// listed only for routes that use the broker.
pub(crate) fn all(values: &Values, layers: &Layers) -> Vec<Shown> {
    let mut shown = Vec::new();
    let of_routes = |key: &&Key| matches!(key.place, Place::Table(table) if table.starts_with("route"));
    for key in KEYS.iter().filter(|key| !of_routes(key)) {
        shown.extend(line(key, Path::new(None, key.paths().swap_remove(0)), values, true));
    }
    for route in &layers.routes {
        let path = |key: String| Path::new(Some(*route), key);
        for key in layers.registry.keys() {
            match key.place {
                Place::RelayOrRoute => shown.extend(line(key, path(format!("route.{}", key.name)), values, false)),
                Place::Table(table) if !is_outside_route(table, *route, layers) => {
                    shown.extend(line(key, path(format!("{table}.{}", key.name)), values, true));
                }
                Place::Table(_) => {}
            }
        }
        for ((_, name), origin) in layers.brokers.iter().filter(|((index, _), _)| index == route) {
            if layers.registry.broker(name).is_some_and(|broker| broker.keys.is_empty()) {
                let key = Path::of_route(*route, name).to_string();
                shown.push(Shown { key, value: "{}".to_owned(), origin: origin.clone() });
            }
        }
    }
    shown
}

/// Whether a table is global or belongs to a broker that the route does not use.
fn is_outside_route(table: &str, route: usize, layers: &Layers) -> bool {
    match table.strip_prefix("route.") {
        None => table != "route",
        Some("match") => false,
        Some(broker) => !layers.brokers.contains_key(&(route, broker.to_owned())),
    }
}

fn line(key: &Key, path: Path, values: &Values, with_default: bool) -> Option<Shown> {
    let (value, origin) = match values.get(&path) {
        Some((value, origin)) => (text(key, value), origin.clone()),
        None => (key.default_text().filter(|_| with_default)?, Origin::Default),
    };
    Some(Shown { key: path.to_string(), value, origin })
}

fn text(key: &Key, value: &Value) -> String {
    match value {
        Value::Text(_) if matches!(key.kind, Kind::Secret | Kind::SecretTable) => "***".to_owned(),
        Value::Text(text) if key.is_secret() => SecretUrl::new(text.clone()).to_string(),
        Value::Text(text) => text.clone(),
        Value::SecretFile(source) => text(key, &Value::Text(source.current())),
        Value::Number(number) => number.to_string(),
        Value::Switch(switch) => switch.to_string(),
        Value::Duration(duration) | Value::OptionalDuration(Some(duration)) => format_duration(*duration),
        Value::Size(bytes) => format_size(*bytes),
        Value::Address(Some(address)) => address.to_string(),
        Value::Address(None) | Value::OptionalDuration(None) => "off".to_owned(),
        Value::List(_) if matches!(key.kind, Kind::Command) => "***".to_owned(),
        Value::List(items) => format!("{items:?}"),
        Value::Patterns(patterns) => format!("{patterns:?}"),
    }
}
