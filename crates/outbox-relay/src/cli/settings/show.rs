//! Effective values and their origins, for `check --show`.
//!
//! The top-level keys are listed first, then each route, and then each consumer.
//!
//! - A `Key` is the definition of a setting, such as `route.window`.
//! - A `KeyPath` is that key at one position, such as `route[1].window`. `child(name)` goes down one level.
//! - A `Scope` is the position of a route or of one of its destinations. `path(name)` is the path of a key in it.
//! - An `Origin` is the line of the file, the variable or the flag that set a value.

use std::time::Duration;

use serde::Serialize;

use outbox_core::units::{format_duration, format_size};

use super::key_groups::DESTINATION_KEYS;
use super::key_table::KEYS;
use super::keys::{Key, Kind, Place, Value};
use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use super::resolve::ParsedValues;
use super::secret::SecretUrl;
use super::{Outbox, route_config};
use crate::admin::failure::problem::Origin;

const HIDDEN: &str = "***";

/// One line of `check --show`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Shown {
    pub(crate) key: String,
    /// The value in configuration syntax, with secrets redacted.
    pub(crate) value: String,
    pub(crate) origin: Origin,
}

/// Lists all keys that have a value. A `[relay]` key is also listed under each route that overrides it. Broker keys are
/// listed only for the routes and destinations that use the broker.
pub(crate) fn all(values: &ParsedValues, merged: &MergedValues, outboxes: &[Outbox]) -> Vec<Shown> {
    let mut listing = Listing { values, merged, outboxes, lines: Vec::new() };

    for key in KEYS.iter().filter(|key| !is_only_in_routes(key)) {
        listing.add_top_level(key);
    }

    for route in merged.top_level_routes() {
        listing.add_route(route);
    }
    for consumer in merged.consumers() {
        listing.add_consumer(consumer);
    }
    listing.lines
}

/// Collects the lines in the order in which they are printed.
struct Listing<'a> {
    /// The values that were set.
    values: &'a ParsedValues,
    /// Says which routes, consumers and broker tables exist.
    merged: &'a MergedValues,
    outboxes: &'a [Outbox],
    lines: Vec<Shown>,
}

impl Listing<'_> {
    fn add_top_level(&mut self, key: &Key) {
        let path = KeyPath::top_level(key.full_name());
        if self.values.contains_key(&path) {
            self.add_if_set(key, &path);
        } else if let Some(default) = self.top_level_default(key) {
            self.add(&path, default, Origin::Default);
        }
    }

    /// The default that is in effect for a top-level key.
    fn top_level_default(&self, key: &Key) -> Option<String> {
        // A webhook with long timeouts raises the default grace of its own route. At shutdown the process waits for its
        // slowest route, so the longest default is the effective one.
        if key.full_name() == "relay.shutdown_grace"
            && let Some(longest) = self.longest_default_shutdown_grace()
        {
            return Some(format_duration(longest));
        }
        if key.name == "on_dead" {
            return Some(self.default_on_dead(None));
        }
        key.default_text()
    }

    /// The default of `on_dead` for a route, or for `[relay]`. It follows from the `ordering` that applies there.
    fn default_on_dead(&self, route: Option<Scope>) -> String {
        let in_route = route.and_then(|route| self.values.get(&route.path("ordering")));
        let ordering = in_route.or_else(|| self.values.get(&KeyPath::top_level("relay.ordering")));

        let is_unordered = ordering.is_some_and(|parsed| matches!(&parsed.value, Value::Text(word) if word == "none"));
        if is_unordered { "continue" } else { "block" }.to_owned()
    }

    /// Returns `None` without routes.
    fn longest_default_shutdown_grace(&self) -> Option<Duration> {
        let routes = self.merged.scopes().map(Scope::whole_route);
        routes.map(|route| route_config::defaults_of(self.merged, route).shutdown_grace).max()
    }

    fn add_consumer(&mut self, index: usize) {
        for key in keys_of("consumer") {
            self.add_value_or_default(key, &KeyPath::of_consumer(index).child(key.name));
        }

        for source in self.merged.sources_of(index) {
            for key in keys_of("source") {
                self.add_if_set(key, &source.child(key.name));
            }
            self.add_source_brokers(source);
        }

        for route in self.merged.routes_of(Some(index)) {
            self.add_route(route);
        }
    }

    /// Lists the keys that are set in a source's broker table, such as `[consumer.source.nats]`.
    fn add_source_brokers(&mut self, source: &KeyPath) {
        // The registry has full names, such as `source.nats.stream`, which need only the source's indexes.
        for (full_name, key) in self.merged.registry.source_paths() {
            self.add_if_set(key, &source.with_full_key(full_name));
        }
    }

    fn add_route(&mut self, route: Scope) {
        for key in KEYS {
            match key.place {
                Place::RelayOrRoute => self.add_override(key, route),
                Place::Section("route") => self.add_value_or_default(key, &route.path(key.name)),
                Place::Section("route.match") => self.add_value_or_default(key, &route.path("match").child(key.name)),
                Place::Section(_) => {}
            }
        }
        self.add_brokers(route);

        // A destination shows no defaults, because it inherits from its route, which is listed above.
        for destination in self.merged.destinations_of(route) {
            for key in keys_of("route").filter(|key| DESTINATION_KEYS.contains(&key.name)) {
                self.add_if_set(key, &destination.path(key.name));
            }
            self.add_brokers(destination);
        }
    }

    /// Lists a key of `[relay]` again under a route, if the route's value can differ from the one listed for `[relay]`.
    fn add_override(&mut self, key: &Key, route: Scope) {
        let path = route.path(key.name);
        if self.values.contains_key(&path) {
            self.add_if_set(key, &path);
            return;
        }

        // The route inherits a value that is set in `[relay]`, and that has been listed already.
        if self.values.contains_key(&KeyPath::top_level(key.full_name())) {
            return;
        }

        // Neither table sets the key, but the route's `ordering` may change its default.
        if key.name == "on_dead" {
            let route_default = self.default_on_dead(Some(route));
            if route_default != self.default_on_dead(None) {
                self.add(&path, route_default, Origin::Default);
            }
            return;
        }

        // So may the route's broker, as Kafka and Redis do for `window`.
        let mut route_config = route_config::defaults_of(self.merged, route);
        route_config.window = self.window_of(route).unwrap_or(route_config.window);
        let Some(route_default) = key.default_text_in(route_config) else { return };
        let Some(relay_default) = key.default_text() else { return };
        if route_default != relay_default {
            self.add(&path, route_default, Origin::Default);
        }
    }

    /// Returns the window with which a route runs. The engine raises it only if that suits every destination.
    fn window_of(&self, route: Scope) -> Option<usize> {
        let mut routes = self.outboxes.iter().flat_map(|outbox| &outbox.routes);
        let settings = routes.find(|settings| settings.scope == route)?;
        settings.destinations.iter().map(|destination| destination.window).min()
    }

    /// Lists the keys of the broker table of a route or destination. A broker without keys is shown as `{}`.
    fn add_brokers(&mut self, scope: Scope) {
        for (name, origin) in self.merged.brokers_of(scope) {
            let Some(broker) = self.merged.registry.broker(name) else { continue };

            let table = scope.path(name);
            for key in broker.keys {
                self.add_value_or_default(key, &table.child(key.name));
            }
            if broker.keys.is_empty() {
                self.add(&table, "{}".to_owned(), origin.clone());
            }
        }
    }

    fn add_value_or_default(&mut self, key: &Key, path: &KeyPath) {
        if self.values.contains_key(path) {
            self.add_if_set(key, path);
        } else if let Some(default) = key.default_text() {
            self.add(path, default, Origin::Default);
        }
    }

    fn add_if_set(&mut self, key: &Key, path: &KeyPath) {
        if let Some(parsed) = self.values.get(path) {
            self.add(path, redacted_text(key, &parsed.value), parsed.origin.clone());
        }
    }

    fn add(&mut self, path: &KeyPath, value: String, origin: Origin) {
        self.lines.push(Shown { key: path.to_string(), value, origin });
    }
}

fn keys_of(table: &'static str) -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(move |key| key.place == Place::Section(table))
}

/// Whether the key belongs to `[[route]]` or `[route.match]`, and cannot be set in `[relay]`.
fn is_only_in_routes(key: &Key) -> bool {
    matches!(key.place, Place::Section("route" | "route.match"))
}

fn redacted_text(key: &Key, value: &Value) -> String {
    let text = plain_text(value);
    match key.kind {
        // The arguments of a password command may be secrets too.
        Kind::Secret | Kind::SecretTable | Kind::Command => HIDDEN.to_owned(),
        // `SecretUrl` displays a URL without its password.
        Kind::SecretUrl => SecretUrl::new(text).to_string(),
        // The query of a URL such as `oauth_token_url` may hold a key.
        Kind::Text if key.name.ends_with("_url") && text.contains(['?', '#']) => SecretUrl::new(text).to_string(),
        // A template may hold an API key.
        Kind::Any if is_template(key) => HIDDEN.to_owned(),
        _ => text,
    }
}

fn is_template(key: &Key) -> bool {
    key.place == Place::Section("route") && matches!(key.name, "headers" | "body")
}

/// Formats a value in configuration syntax, including any secret.
fn plain_text(value: &Value) -> String {
    match value {
        Value::Text(text) => text.clone(),
        Value::SecretFile(source) => source.current(),
        Value::Number(number) => number.to_string(),
        Value::Switch(switch) => switch.to_string(),
        Value::Duration(duration) | Value::OptionalDuration(Some(duration)) => format_duration(*duration),
        Value::Size(bytes) => format_size(*bytes),
        Value::Address(Some(address)) => address.to_string(),
        Value::Address(None) | Value::OptionalDuration(None) => "off".to_owned(),
        Value::List(items) => format!("{items:?}"),
        Value::Patterns(patterns) => format!("{patterns:?}"),
    }
}
