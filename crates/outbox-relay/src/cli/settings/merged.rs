//! The unparsed configuration, after `layers` has merged the file, the environment and `--set`.
//!
//! - A [`KeyPath`] addresses a value, as in `route[1].kafka.topic`, or a table, as in `route[1]`. `path.key` is the
//!   path without its indexes: `route.kafka.topic`.
//! - A [`Scope`] is a `[[route]]` or one of its `[[route.destination]]` tables.

use std::collections::BTreeMap;

use super::path::{KeyPath, Scope};
use super::raw::RawEntry;
use super::registry::Registry;
use crate::admin::failure::problem::{InvalidInput, Origin};

/// The result of merging all layers so far: the unparsed value of each key, and the tables that they mention.
#[derive(Debug, Default)]
pub(crate) struct MergedValues {
    /// The keys and brokers that exist.
    pub(super) registry: Registry,
    pub(crate) values: BTreeMap<KeyPath, RawEntry>,
    /// Every broker table that is mentioned, with its origin.
    pub(crate) broker_tables: BTreeMap<BrokerTable, Origin>,
    /// Every table that is written with double brackets: each consumer, source, route and destination. It has the
    /// origin that first mentioned it.
    pub(crate) array_tables: BTreeMap<KeyPath, Origin>,
    /// Whether there is a configuration file, even an unreadable one.
    pub(crate) has_file: bool,
    /// Whether any of the `problems` came from [`report_fatal`](Self::report_fatal).
    pub(crate) has_fatal_error: bool,
    /// The errors that were found while values were added.
    pub(crate) problems: Vec<InvalidInput>,
}

impl MergedValues {
    /// The indexes of the `[[consumer]]` tables.
    pub(crate) fn consumers(&self) -> impl Iterator<Item = usize> {
        self.array_tables.keys().filter_map(KeyPath::as_consumer_index)
    }

    /// The `[[consumer.source]]` tables of a consumer, in order.
    pub(crate) fn sources_of(&self, consumer: usize) -> impl Iterator<Item = &KeyPath> {
        self.array_tables.keys().filter(move |table| table.consumer == Some(consumer) && table.source.is_some())
    }

    /// The `[[route]]` tables that belong to no consumer, in order.
    pub(crate) fn top_level_routes(&self) -> impl Iterator<Item = Scope> {
        self.routes_of(None)
    }

    /// The routes of the consumer with this index, or the top-level routes for `None`, in order.
    pub(crate) fn routes_of(&self, consumer: Option<usize>) -> impl Iterator<Item = Scope> {
        self.scopes().filter(move |scope| scope.consumer == consumer && !scope.is_destination())
    }

    /// The `[[route.destination]]` tables of a route, in order.
    pub(crate) fn destinations_of(&self, route: Scope) -> impl Iterator<Item = Scope> {
        self.scopes().filter(move |scope| scope.is_destination() && scope.whole_route() == route)
    }

    /// Every route and destination.
    pub(super) fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.array_tables.keys().filter_map(KeyPath::scope)
    }

    /// The name and origin of each broker table of a route or destination.
    pub(crate) fn brokers_of(&self, scope: Scope) -> impl Iterator<Item = (&str, &Origin)> {
        self.broker_tables
            .iter()
            .filter(move |(table, _)| table.scope == scope)
            .map(|(table, origin)| (table.name.as_str(), origin))
    }

    /// The first key that is set in a top-level section, such as `capture.slot` for `capture`.
    pub(super) fn first_key_of(&self, section: &str) -> Option<&KeyPath> {
        self.values.keys().find(|path| path.consumer.is_none() && path.key.split('.').next() == Some(section))
    }

    /// Finds a secret at its own path, such as `url`, or else at `url_file`. Also returns the path that has it.
    pub(super) fn find_either_form(&self, path: &KeyPath) -> Option<(&KeyPath, &RawEntry)> {
        self.values.get_key_value(path).or_else(|| self.values.get_key_value(&path.with_file_suffix()))
    }

    /// Returns the path from which a scope takes the key `name`. A destination that does not set the key inherits it
    /// from its route.
    pub(super) fn inherited_path(&self, scope: Scope, name: &str) -> KeyPath {
        let own = scope.path(name);
        if self.values.contains_key(&own) { own } else { scope.whole_route().path(name) }
    }

    /// Records that a scope uses `broker`, because its `url` names that broker.
    ///
    /// This removes the scope's other broker tables, with their keys, if they have a lower precedence than the URL. A
    /// URL in a variable thus replaces the broker in the file.
    pub(super) fn choose_broker(&mut self, scope: Scope, broker: &str, url_origin: &Origin) {
        let replaced: Vec<BrokerTable> = self
            .brokers_of(scope)
            .filter(|(name, table_origin)| *name != broker && table_origin.precedence() < url_origin.precedence())
            .map(|(name, _)| BrokerTable { scope, name: name.to_owned() })
            .collect();

        for table in replaced {
            self.broker_tables.remove(&table);
            self.values.retain(|path, _| !table.contains(path));
        }
        self.broker_tables.insert(BrokerTable { scope, name: broker.to_owned() }, url_origin.clone());
    }

    /// Reports an unusable file, table or URL. Loading then stops before the settings are built, which would report all
    /// of its keys as missing.
    pub(super) fn report_fatal(&mut self, problem: InvalidInput) {
        self.problems.push(problem);
        self.has_fatal_error = true;
    }
}

/// Identifies a `[route.<name>]` table by its route or destination and the broker's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BrokerTable {
    pub(crate) scope: Scope,
    pub(crate) name: String,
}

impl BrokerTable {
    pub(super) fn path(&self) -> KeyPath {
        self.scope.path(&self.name)
    }

    /// Whether the path is that of a key in this table.
    pub(super) fn contains(&self, path: &KeyPath) -> bool {
        path.scope() == Some(self.scope) && path.key.starts_with(&format!("route.{}.", self.name))
    }
}
