//! Reports a key that does not exist, and guesses what the user meant.
//!
//! `resolve` calls [`report`] for each path that has no definition. The guesses cover a key that is written in the
//! wrong table, a misspelt name, and a table that is written as a value.

use super::key_groups::{DESTINATION_KEYS, QUEUE_KEY};
use super::keys::{Key, Place};
use super::path::{KeyPath, Scope};
use super::registry::Registry;
use super::variables;
use crate::admin::failure::problem::{InvalidInput, Origin, list, nearest};

pub(super) fn report(registry: &Registry, path: &KeyPath, origin: &Origin) -> InvalidInput {
    let (table, name) = path.key.rsplit_once('.').unwrap_or(("", &path.key));
    let unknown = UnknownKey { registry, path, table, name };

    if unknown.is_subtable_of_route() {
        let problem = InvalidInput::new(path.to_string(), "is a table, not a value").at(origin);
        return problem.remedy(unknown.table_syntax(origin));
    }
    if let Origin::Env(variable) = origin {
        return variables::unknown(registry, variable);
    }

    let mut problem = InvalidInput::new(path.to_string(), "unknown key").at(origin);
    problem.remedy = unknown.remedy();
    problem
}

struct UnknownKey<'a> {
    registry: &'a Registry,
    path: &'a KeyPath,
    /// The path up to its last dot, without indexes, such as `route.kafka`.
    table: &'a str,
    /// The rest of the path.
    name: &'a str,
}

impl UnknownKey<'_> {
    /// Whether the "key" is really the name of a route's subtable, as in `kafka = "…"`.
    fn is_subtable_of_route(&self) -> bool {
        self.table == "route" && (self.name == "match" || self.registry.broker(self.name).is_some())
    }

    /// Explains how to write a route's subtable in the place where the key was set.
    fn table_syntax(&self, origin: &Origin) -> String {
        let path = self.path;
        match origin {
            Origin::Env(variable) => format!("set its keys as `{variable}__KEY`, or `{variable}={{}}` for none"),
            Origin::Flag => format!("set its keys as `{path}.KEY`, or `{path}={{}}` for none"),
            _ if self.name == "match" => "write `match = { event_type = [\"order.*\"] }`".to_owned(),
            _ => format!("write `[{}.{}]`", path.scope().map_or("route", Scope::header), self.name),
        }
    }

    /// Returns the first suggestion that applies, from the most specific to the most general.
    fn remedy(&self) -> Option<String> {
        if let Some(remedy) = self.move_above_broker_table() {
            return Some(remedy);
        }

        let mut known = self.registry.known_keys();
        known.push("route.destination".to_owned());
        let siblings = self.siblings(&known);
        if let Some(near) = nearest(self.name, siblings.iter().copied()) {
            return Some(format!("did you mean `{}`?", self.path.with_full_key(self.table).child(near)));
        }

        let listed = list(&siblings);
        if self.table == "consumer" {
            return Some(format!("the keys are {listed}; others go in `[[consumer.source]]` or `[[consumer.route]]`"));
        }
        if self.table == "source" {
            return Some(format!("options such as `format` go in `url`; the keys are {listed}"));
        }

        if let Some(remedy) = self.same_name_in_other_table() {
            return Some(remedy);
        }
        if self.is_broker_table(self.table) && !siblings.is_empty() {
            return Some(format!("the keys of this table are {listed}"));
        }

        let near = nearest(&self.path.key, known.iter().map(String::as_str))?;
        Some(format!("did you mean `{}`?", KeyPath::top_level(near)))
    }

    /// Recognizes a key of the route or destination, such as `format`, that was written below the header of its broker
    /// table. TOML then makes it a key of that table.
    fn move_above_broker_table(&self) -> Option<String> {
        let scope = self.path.scope()?;
        let broker = self.table.strip_prefix("route.")?;
        if broker == "match" || self.is_meant_for_broker() {
            return None;
        }

        let owner = if DESTINATION_KEYS.contains(&self.name) { scope } else { scope.whole_route() };
        let intended = owner.path(self.name);
        if !self.registry.has_key(&intended.key) {
            return None;
        }

        Some(format!("it belongs in `[[{}]]`, above `[{}.{broker}]`: set `{intended}`", owner.header(), scope.header()))
    }

    /// The names of the valid keys of the same table.
    fn siblings<'k>(&self, known: &'k [String]) -> Vec<&'k str> {
        let mut siblings = Vec::new();
        for (table, name) in known.iter().filter_map(|key| key.rsplit_once('.')) {
            if table == self.table {
                siblings.push(name);
            }
        }
        siblings
    }

    /// Suggests a key with the same name in another table, such as `relay.lease` for `database.lease`.
    fn same_name_in_other_table(&self) -> Option<String> {
        if self.is_meant_for_broker() {
            return None;
        }

        // A key of another broker is never what the user meant.
        let key = self.registry.keys().find(|key| key.name == self.name && !self.is_of_other_broker(key))?;
        let intended = self.path.with_full_key(key.full_name());

        if self.table == "route" && key.place == Place::Section("relay") {
            Some(format!("it can't be set per route; set `{intended}`"))
        } else {
            Some(format!("did you mean `{intended}`?"))
        }
    }

    /// Whether the user probably meant an option of the broker, although a route has a key of the same name. Suggesting
    /// the route's key would then mislead.
    ///
    /// This applies to `queue` outside a destination, and to `url` in a broker table that has no such key.
    fn is_meant_for_broker(&self) -> bool {
        match self.name {
            QUEUE_KEY => self.path.destination.is_none(),
            "url" => self.path.route.is_some(),
            _ => false,
        }
    }

    /// Whether the unknown key is in a broker table, and `key` belongs to a broker table too.
    fn is_of_other_broker(&self, key: &Key) -> bool {
        self.is_broker_table(self.table) && matches!(key.place, Place::Section(other) if self.is_broker_table(other))
    }

    fn is_broker_table(&self, table: &str) -> bool {
        table.strip_prefix("route.").is_some_and(|name| self.registry.broker(name).is_some())
    }
}
