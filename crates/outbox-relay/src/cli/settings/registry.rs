//! The keys and brokers that a configuration may use.
//!
//! The registry combines the relay's own key table with the keys of each broker, including custom publishers. Paths
//! here have no list indexes: `route.kafka.topic` stands for that key in every route and destination. Broker tables
//! include `[consumer.source.<broker>]` as well as `[route.<broker>]`.

use std::collections::BTreeMap;

use super::key_groups::{QUEUE_KEY, REPLACEABLE_KEYS};
use super::key_table::KEYS;
use super::keys::{Key, Place};
use super::path::KeyPath;
use super::source_keys;
use super::table::{Broker, Support};
use crate::admin::failure::problem::{InvalidInput, list, nearest};

/// Finds the definitions of keys by their paths without indexes, such as `route.kafka.topic`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Registry {
    /// Every known broker, even one whose Cargo feature is off.
    pub(super) brokers: &'static [Broker],
    /// The names of the brokers that this binary can use.
    pub(super) compiled_in: Vec<&'static str>,
    by_path: BTreeMap<String, &'static Key>,
}

impl Registry {
    pub(super) fn new(brokers: &'static [Broker], compiled_in: &[&'static str]) -> Self {
        let mut by_path = BTreeMap::new();
        for key in keys(brokers) {
            for path in key.paths() {
                by_path.insert(path, key);
            }
        }

        // A source's broker table has the keys of a route's, and those of the broker's subscriber.
        for (name, of_subscriber) in source_keys::BY_BROKER {
            let of_route = brokers.iter().filter(|broker| broker.name == name).flat_map(|broker| broker.keys);
            for key in of_route.chain(of_subscriber).chain(source_keys::SHARED) {
                by_path.insert(format!("source.{name}.{}", key.name), key);
            }
        }

        Self { brokers, compiled_in: compiled_in.to_vec(), by_path }
    }

    /// Returns a registry with only the relay's own keys.
    pub(super) fn without_brokers() -> Self {
        Self::new(&[], &[])
    }

    /// Returns the key at this path. A secret key is also found under `<key>_file`.
    pub(super) fn find(&self, path: &str) -> Option<Definition> {
        if self.is_taken_by_custom_publisher(path) {
            return None;
        }
        if let Some(&key) = self.by_path.get(path) {
            return Some(Definition { key, is_file_form: false });
        }

        let key = *self.by_path.get(path.strip_suffix("_file")?)?;
        key.is_secret().then_some(Definition { key, is_file_form: true })
    }

    pub(super) fn has_key(&self, path: &str) -> bool {
        self.find(path).is_some()
    }

    /// Whether the path is that of a route's key, such as `route.headers`, but a custom publisher has the same name.
    /// The path then means the publisher's table. Only the `REPLACEABLE_KEYS` allow this.
    fn is_taken_by_custom_publisher(&self, path: &str) -> bool {
        let Some(name) = path.strip_prefix("route.") else { return false };
        REPLACEABLE_KEYS.contains(&name) && self.broker(name).is_some()
    }

    /// Whether `route.<name>` is anything but a broker table.
    pub(super) fn is_route_key(&self, name: &str) -> bool {
        let path = format!("route.{name}");
        // `queue` is a key only in a destination, and a custom publisher's table may have that name too.
        let is_key = self.has_key(&path) && name != QUEUE_KEY;
        matches!(name, "match" | "destination") || is_key
    }

    /// The broker that `route.<broker>` or a path below it names, even if there is no such broker.
    pub(super) fn broker_named_by<'a>(&self, path: &'a str) -> Option<&'a str> {
        let name = path.strip_prefix("route.")?.split('.').next()?;
        if self.is_route_key(name) { None } else { Some(name) }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &'static Key> + use<> {
        keys(self.brokers)
    }

    /// The full path of every valid key, including `_file` forms.
    pub(super) fn known_keys(&self) -> Vec<String> {
        let mut known = Vec::new();
        for key in self.keys() {
            known.extend(key.paths());
            if key.is_secret() {
                known.extend(key.paths().iter().map(|path| format!("{path}_file")));
            }
        }

        known.extend(self.source_paths().map(|(path, _)| path.clone()));
        known
    }

    /// The valid top-level table names, with duplicates.
    pub(super) fn table_names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.keys().map(|key| match key.place {
            Place::Section("source") => "consumer",
            Place::Section(path) => path.split_once('.').map_or(path, |(table, _)| table),
            Place::RelayOrRoute => "relay",
        })
    }

    /// The full path of every key of sources' broker tables.
    pub(super) fn source_paths(&self) -> impl Iterator<Item = (&String, &'static Key)> {
        self.by_path.iter().filter(|(path, _)| is_in_source_table(path)).map(|(path, key)| (path, *key))
    }

    /// The keys that a `[consumer.source.<broker>]` table can have.
    pub(super) fn keys_of_source_broker(&self, broker: &str) -> Vec<&'static Key> {
        let prefix = format!("source.{broker}.");
        self.source_paths().filter(|(path, _)| path.starts_with(&prefix)).map(|(_, key)| key).collect()
    }

    pub(super) fn broker(&self, name: &str) -> Option<&'static Broker> {
        self.brokers.iter().find(|broker| broker.name == name)
    }

    /// Reports a `[route.<name>]` table whose broker is unknown or not compiled in.
    pub(super) fn check_broker(&self, path: &KeyPath, name: &str) -> Option<InvalidInput> {
        let Some(broker) = self.broker(name) else { return Some(self.unknown_broker(path, name)) };
        if broker.discards() || self.compiled_in.contains(&name) {
            return None;
        }

        let problem = InvalidInput::new(path.to_string(), format!("broker `{name}` is not compiled in"));
        Some(problem.remedy(format!("enable feature `{name}`")))
    }

    fn unknown_broker(&self, path: &KeyPath, name: &str) -> InvalidInput {
        let subtables = self.brokers.iter().map(|broker| broker.name).chain(["destination", "headers"]);
        let remedy = match nearest(name, subtables) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("this binary has {}", list(&self.compiled_in)),
        };
        InvalidInput::new(path.to_string(), format!("unknown broker `{name}`")).remedy(remedy)
    }
}

/// The key that a path refers to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Definition {
    pub(super) key: &'static Key,
    /// Whether the path is `<key>_file`, which names a file that holds the secret.
    pub(super) is_file_form: bool,
}

/// The names of the brokers whose feature is enabled.
pub(crate) fn compiled_in(brokers: &[Broker]) -> Vec<&'static str> {
    brokers
        .iter()
        .filter(|broker| !matches!(broker.support, Support::Disabled) && !broker.discards())
        .map(|broker| broker.name)
        .collect()
}

/// Every key, with broker keys last.
pub(super) fn keys(brokers: &'static [Broker]) -> impl Iterator<Item = &'static Key> {
    KEYS.iter().chain(brokers.iter().flat_map(|broker| broker.keys))
}

fn is_in_source_table(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(table, _)| source_keys::is_table(table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_or_disabled_broker_is_rejected_with_a_hint() {
        let check = |name: &str, compiled_in: &[&'static str], text: Option<&str>| {
            assert_eq!(
                Registry::new(crate::cli::brokers::ALL, compiled_in)
                    .check_broker(&KeyPath::parse(&format!("route.0.{name}")), name)
                    .map(|problem| problem.to_string())
                    .as_deref(),
                text
            );
        };
        let not_compiled_in = "route[0].rabbitmq: broker `rabbitmq` is not compiled in; enable feature `rabbitmq`";
        check("rabbitmq", &["stdout"], Some(not_compiled_in));
        check("rabbitmq", &["stdout", "rabbitmq"], None);
        check("stdout", &["stdout"], None);
        check("rabitmq", &["stdout"], Some("route[0].rabitmq: unknown broker `rabitmq`; did you mean `rabbitmq`?"));
        check("kafak", &["stdout"], Some("route[0].kafak: unknown broker `kafak`; did you mean `kafka`?"));
        check("zeromq", &["stdout"], Some("route[0].zeromq: unknown broker `zeromq`; this binary has `stdout`"));
    }
}
