//! Merges the unparsed values of the file, the environment and `--set`, in increasing precedence.
//!
//! `toml_file`, `variables` and `flags` each call [`MergedValues::add_layer`], in that order, so a later value replaces
//! an earlier one at the same path. Nothing is parsed here; `resolve` does that afterwards.
//!
//! - A *layer* is the values that were written in one place: one table of the file, the environment or the flags.
//! - A *path* addresses a value, as in `route[1].kafka.topic`. Its `key` is that name without the indexes,
//!   `route.kafka.topic`. A table has a path too: `route[1]` has the key `route`.
//! - A *scope* is a `[[route]]` or one of its `[[route.destination]]` tables.
//! - A *broker table*, such as `[route.kafka]`, says where a scope publishes.
//! - The *file form* of a secret key is `<key>_file`, which names a file that holds the secret.

use std::collections::BTreeMap;

use super::aliases::Aliases;
use super::path::{KeyPath, Scope};
use super::placement;
use super::registry::Registry;
use crate::admin::failure::problem::{InvalidInput, Origin};

/// The limit on the indexes of a list in the input. It exceeds the route limit, so that excess routes are reported as
/// too many routes instead of as unknown keys.
pub(super) const MAX_LIST_ITEMS: usize = 1000;

/// The result of merging all layers so far: the unparsed value of each key, and the tables that they mention.
#[derive(Debug, Clone, Default)]
pub(crate) struct MergedValues {
    /// The other names by which variables and flags can address the file's only consumer.
    pub(super) aliases: Aliases,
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
        self.array_tables.keys().filter(move |table| table.is_in_source_of(consumer))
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

    /// Whether any key of a top-level section is set.
    pub(super) fn has_section(&self, section: &str) -> bool {
        self.first_key_of(section).is_some()
    }

    /// The first key that is set in a top-level section, such as `capture.slot` for `capture`.
    pub(super) fn first_key_of(&self, section: &str) -> Option<&KeyPath> {
        self.values.keys().find(|path| path.consumer.is_none() && path.key.split('.').next() == Some(section))
    }

    /// The value at the path, or else at its file form, together with the path at which it was found.
    pub(super) fn find_either_form(&self, path: &KeyPath) -> Option<(&KeyPath, &RawEntry)> {
        self.values.get_key_value(path).or_else(|| self.values.get_key_value(&path.with_file_suffix()))
    }

    /// Returns the path from which a scope takes the key `name`. A destination that does not set the key inherits it
    /// from its route.
    pub(super) fn inherited_path(&self, scope: Scope, name: &str) -> KeyPath {
        let own = scope.path(name);
        if self.values.contains_key(&own) { own } else { scope.whole_route().path(name) }
    }

    /// Merges values that were set in one place: a table of the file, the environment or `--set`.
    pub(super) fn add_layer(&mut self, layer: Vec<(KeyPath, RawEntry)>) {
        let paths_in_layer: Vec<KeyPath> = layer.iter().map(|(path, _)| path.clone()).collect();

        for (path, entry) in layer {
            // A variable can create a consumer, source or route just by naming one of its keys, even a misplaced one.
            self.record_consumer_source_and_route(&path, &entry.origin);

            match placement::check(&self.registry, &path, &entry.origin) {
                Ok(()) => self.add_entry(path, entry, &paths_in_layer),
                Err(misplaced) => self.problems.push(misplaced),
            }
        }
    }

    /// Sets one key to text that has no TOML type, and replaces any earlier value.
    pub(super) fn set_untyped(&mut self, path: KeyPath, text: String, origin: Origin) {
        self.add_layer(vec![(path, RawEntry { raw: Raw::Untyped(text), origin })]);
    }

    /// Adds a value, or a table, that is in the right place.
    fn add_entry(&mut self, path: KeyPath, entry: RawEntry, paths_in_layer: &[KeyPath]) {
        let entry = self.restore_empty_headers(&path, entry);

        if let Some(scope) = path.scope() {
            // Unlike a route, a destination is not created by a misplaced key, so it is recorded only here.
            if scope.is_destination() {
                self.record_array_table(scope.table(), &entry.origin);
            }
            self.record_broker_table(scope, &path, &entry);
        }

        self.keep_one_form_of_secret(&path, &entry.origin, paths_in_layer);

        // A table has no value of its own. Its keys arrive as separate entries.
        if entry.raw != Raw::Table {
            self.values.insert(path, entry);
        }
    }

    /// [`Raw::untyped`] takes every `{}` for an empty broker table, as in `--set route.stdout={}`. This turns it back
    /// into text for `--set route.headers={}`, where it is an empty JSON object.
    fn restore_empty_headers(&self, path: &KeyPath, entry: RawEntry) -> RawEntry {
        if path.key != "route.headers" || entry.raw != Raw::Table {
            return entry;
        }

        // A custom publisher named `headers` replaces the key, and `{}` then is its table.
        let is_custom_publisher = !self.registry.has_key(&path.key);
        if is_custom_publisher { entry } else { RawEntry { raw: Raw::Untyped("{}".to_owned()), ..entry } }
    }

    /// Records that a scope uses `broker`, because its `url` names that broker.
    ///
    /// This removes the scope's other broker tables, with their keys, if they have a lower precedence than the URL. A
    /// URL in a variable thus replaces the broker in the file.
    pub(super) fn choose_broker(&mut self, scope: Scope, broker: &str, origin: &Origin) {
        let replaced: Vec<BrokerTable> = self
            .brokers_of(scope)
            .filter(|(name, named_at)| *name != broker && named_at.precedence() < origin.precedence())
            .map(|(name, _)| BrokerTable { scope, name: name.to_owned() })
            .collect();

        for table in replaced {
            self.broker_tables.remove(&table);
            self.values.retain(|path, _| !table.contains(path));
        }
        self.broker_tables.insert(BrokerTable { scope, name: broker.to_owned() }, origin.clone());
    }

    /// Reports an unusable file or URL. Loading then stops before the settings are built, which would report all the
    /// keys in that file or URL as missing.
    pub(super) fn report_fatal(&mut self, problem: InvalidInput) {
        self.problems.push(problem);
        self.has_fatal_error = true;
    }

    /// Records that the consumer, source and route which enclose the path exist.
    fn record_consumer_source_and_route(&mut self, path: &KeyPath, origin: &Origin) {
        if let Some(consumer) = path.consumer {
            self.record_array_table(KeyPath::of_consumer(consumer), origin);

            if let Some(source) = path.source {
                self.record_array_table(KeyPath::of_source(consumer, source), origin);
            }
        }
        if let Some(scope) = path.scope() {
            self.record_array_table(scope.whole_route().table(), origin);
        }
    }

    fn record_array_table(&mut self, table: KeyPath, origin: &Origin) {
        self.array_tables.entry(table).or_insert_with(|| origin.clone());
    }

    /// If the path is a broker table or one of its keys, records that the table exists.
    ///
    /// A value in place of the table, as in `route.kafka = 1`, is neither. It stays a value, which `resolve` refuses.
    fn record_broker_table(&mut self, scope: Scope, path: &KeyPath, entry: &RawEntry) {
        let Some(name) = self.registry.broker_named_by(&path.key) else { return };
        let table = BrokerTable { scope, name: name.to_owned() };

        if entry.raw == Raw::Table {
            // The place where the table is declared replaces any earlier origin.
            self.broker_tables.insert(table, entry.origin.clone());
        } else if table.contains(path) {
            // A key gives the table its origin only if it has none yet.
            self.broker_tables.entry(table).or_insert_with(|| entry.origin.clone());
        }
    }

    /// A secret such as `url` and its file form `url_file` are one setting. Setting either removes the other from the
    /// earlier layers, and setting both in one layer is an error.
    fn keep_one_form_of_secret(&mut self, path: &KeyPath, origin: &Origin, same_layer: &[KeyPath]) {
        let Some(definition) = self.registry.find(&path.key) else { return };
        if !definition.key.is_secret() {
            return;
        }

        let other = if definition.is_file_form { path.without_file_suffix() } else { path.with_file_suffix() };
        if !same_layer.contains(&other) {
            self.values.remove(&other);
            return;
        }

        // This method is called for each of the two forms. Report the conflict only once, at the file form.
        if definition.is_file_form {
            let problem = format!("contradicts `{other}`, which is set in the same place");
            self.problems.push(InvalidInput::new(path.to_string(), problem).at(origin).remedy("keep one of them"));
        }
    }
}

/// An unparsed value, and the line of the file, the variable or the flag that set it.
#[derive(Debug, Clone)]
pub(crate) struct RawEntry {
    pub(crate) raw: Raw,
    pub(crate) origin: Origin,
}

/// A value before it is checked against its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Raw {
    /// A TOML string.
    String(String),
    /// A TOML integer.
    Integer(String),
    /// Text without a TOML type to check: a variable, a flag, an option of a URL, or JSON.
    Untyped(String),
    /// A TOML boolean.
    Boolean(bool),
    /// A route's subtable, possibly empty. Written as `{}` in an environment variable or `--set`.
    Table,
    /// A TOML array of strings.
    List(Vec<String>),
    /// Any other TOML value, identified by its type name.
    OtherType(&'static str),
}

impl Raw {
    /// The value of an environment variable or `--set`.
    pub(super) fn untyped(text: &str) -> Self {
        if text.trim() == "{}" { Self::Table } else { Self::Untyped(text.to_owned()) }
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
