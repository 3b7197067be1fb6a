//! The top-level names, such as `source.url`, that can stand for the keys of a file's only `[[consumer]]`.

use super::key_groups::CONSUMER_KEYS;
use super::path::KeyPath;

/// Which top-level names stand for those of the consumer. The default is none.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Aliases {
    /// `source.*`, if the consumer has at most one source.
    pub(super) has_source_aliases: bool,
    /// `route.*` and `database.schema`, if the file has no `[[route]]`.
    pub(super) has_route_aliases: bool,
}

impl Aliases {
    /// Returns the consumer's path that `path` stands for, or else `path` itself.
    pub(super) fn resolve(self, path: KeyPath) -> KeyPath {
        if path.consumer.is_some() {
            return path;
        }

        let consumer = KeyPath::of_consumer(0);
        match path.key.split_once('.') {
            Some(("source", name)) if self.has_source_aliases && CONSUMER_KEYS.contains(&name) => consumer.child(name),
            Some(("source", _)) if self.has_source_aliases => KeyPath { consumer: Some(0), source: Some(0), ..path },
            Some(("route", _)) if self.has_route_aliases => KeyPath { consumer: Some(0), ..path },
            Some(("database", "schema")) if self.has_route_aliases => consumer.child("schema"),
            _ => path,
        }
    }
}
