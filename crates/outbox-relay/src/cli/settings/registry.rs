//! The keys and brokers that a configuration may use.

use std::collections::BTreeMap;

use super::key_table::KEYS;
use super::keys::Key;
use super::path::{Path, REPLACEABLE_KEYS};
use super::source_keys;
use super::table::{Broker, State};
use crate::admin::failure::problem::{InvalidInput, list, nearest};

#[derive(Debug, Clone, Default)]
pub(crate) struct Registry {
    pub(super) brokers: &'static [Broker],
    pub(super) compiled_in: Vec<&'static str>,
    by_path: BTreeMap<String, &'static Key>,
}

/// The names of the brokers whose feature is enabled.
pub(crate) fn compiled_in(brokers: &[Broker]) -> Vec<&'static str> {
    let is_listed = |broker: &&Broker| !matches!(broker.state, State::Disabled) && !broker.discards();
    brokers.iter().filter(is_listed).map(|broker| broker.name).collect()
}

/// Every key, with broker keys last.
pub(super) fn keys(brokers: &'static [Broker]) -> impl Iterator<Item = &'static Key> {
    KEYS.iter().chain(brokers.iter().flat_map(|broker| broker.keys))
}

impl Registry {
    pub(super) fn new(brokers: &'static [Broker], compiled_in: &[&'static str]) -> Self {
        let mut by_path: BTreeMap<_, _> =
            keys(brokers).flat_map(|key| key.paths().into_iter().map(move |path| (path, key))).collect();
        for (name, own) in source_keys::BY_BROKER {
            let of_route = brokers.iter().filter(|broker| broker.name == name).flat_map(|broker| broker.keys);
            for key in of_route.chain(own).chain(source_keys::SHARED) {
                by_path.insert(format!("source.{name}.{}", key.name), key);
            }
        }
        Self { brokers, compiled_in: compiled_in.to_vec(), by_path }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &'static Key> + use<> {
        keys(self.brokers)
    }

    /// The full path of every key of sources' broker tables.
    pub(super) fn source_paths(&self) -> impl Iterator<Item = (&String, &'static Key)> {
        let is_in_table = |path: &str| path.rsplit_once('.').is_some_and(|(table, _)| source_keys::is_table(table));
        self.by_path.iter().filter(move |(path, _)| is_in_table(path)).map(|(path, key)| (path, *key))
    }

    /// The key at a path, and whether the path is its `_file` form.
    pub(super) fn find(&self, path: &str) -> Option<(&'static Key, bool)> {
        if path
            .strip_prefix("route.")
            .is_some_and(|name| REPLACEABLE_KEYS.contains(&name) && self.broker(name).is_some())
        {
            return None;
        }
        let secret = || self.by_path.get(path.strip_suffix("_file")?).filter(|key| key.is_secret());
        self.by_path.get(path).map(|key| (*key, false)).or_else(|| Some((*secret()?, true)))
    }

    pub(super) fn broker(&self, name: &str) -> Option<&'static Broker> {
        self.brokers.iter().find(|broker| broker.name == name)
    }

    /// Reports a `[route.<name>]` table whose broker is unknown or not compiled in.
    pub(super) fn check_broker(&self, path: &Path, name: &str) -> Option<InvalidInput> {
        let key = path.to_string();
        let have = list(&self.compiled_in);
        match self.broker(name) {
            Some(broker) if broker.discards() => None,
            Some(_) => {
                let absent = InvalidInput::new(key, format!("broker `{name}` is not compiled in"));
                (!self.compiled_in.contains(&name)).then(|| absent.remedy(format!("enable feature `{name}`")))
            }
            None => {
                let near =
                    nearest(name, self.brokers.iter().map(|broker| broker.name).chain(["destination", "headers"]));
                let remedy =
                    near.map_or_else(|| format!("this binary has {have}"), |near| format!("did you mean `{near}`?"));
                Some(InvalidInput::new(key, format!("unknown broker `{name}`")).remedy(remedy))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_or_disabled_broker_is_rejected_with_a_hint() {
        let check = |name: &str, compiled_in: &[&'static str], text: Option<&str>| {
            assert_eq!(
                Registry::new(crate::cli::brokers::ALL, compiled_in)
                    .check_broker(&Path::parse(&format!("route.0.{name}")), name)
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
