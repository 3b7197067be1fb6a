//! Typed access to the keys of one table.

use std::time::Duration;

use outbox_core::{ConfigError, SecretSource};

use super::keys::Value;
use super::lookup::Lookup;
use super::path::KeyPath;
use crate::admin::failure::problem::InvalidInput;

/// One table of the configuration, such as `[database]` or the second `[[consumer]]`.
///
/// Its methods take the name of a key in that table. A key that is unset or invalid has its default, if there is one.
/// Only [`ok_or_report`](Self::ok_or_report) adds to a list of problems. The other methods just return theirs.
pub(super) struct Section<'a> {
    lookup: &'a Lookup<'a>,
    table: KeyPath,
}

impl<'a> Section<'a> {
    /// The top-level table with this name.
    pub(super) fn new(lookup: &'a Lookup<'a>, name: &str) -> Self {
        Self::at(lookup, KeyPath::top_level(name))
    }

    pub(super) const fn at(lookup: &'a Lookup<'a>, table: KeyPath) -> Self {
        Self { lookup, table }
    }

    /// Whether the key or its `_file` form was set, even to something unusable.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.lookup.is_set(&self.table.child(name))
    }

    pub(super) fn value(&self, name: &str) -> Option<Value> {
        self.lookup.value(&self.table.child(name))
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.lookup.text(&self.table.child(name))
    }

    /// The source that reloads a secret, if the secret was given as `<name>_file`.
    pub(super) fn source(&self, name: &str) -> Option<SecretSource> {
        match self.value(name)? {
            Value::SecretFile(source) => Some(source),
            _ => None,
        }
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        match self.value(name)? {
            Value::Number(number) => Some(number),
            _ => None,
        }
    }

    pub(super) fn size(&self, name: &str) -> Option<usize> {
        match self.value(name)? {
            Value::Size(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub(super) fn duration(&self, name: &str) -> Option<Duration> {
        match self.value(name)? {
            Value::Duration(duration) => Some(duration),
            _ => None,
        }
    }

    /// Whether a switch is `true`.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.value(name) == Some(Value::Switch(true))
    }

    /// Whether a key that offers a choice of words has this one.
    pub(super) fn is_choice(&self, name: &str, word: &str) -> bool {
        self.text(name).as_deref() == Some(word)
    }

    /// Describes a problem with the key's value, and where it was set.
    pub(super) fn problem(&self, name: &str, problem: impl Into<String>) -> InvalidInput {
        self.lookup.problem(&self.table.child(name), problem)
    }

    /// Attributes the error of a config struct to the key that has the name of its field.
    pub(super) fn invalid_field(&self, error: ConfigError) -> InvalidInput {
        self.problem(&error.field, error.problem)
    }

    pub(super) fn missing(&self, name: &str, example: &str) -> InvalidInput {
        self.lookup.missing(&self.table.child(name), example)
    }

    /// Returns the value, or else adds the error to `problems` as one of this key.
    pub(super) fn ok_or_report<T>(
        &self,
        name: &str,
        result: Result<T, impl ToString>,
        problems: &mut Vec<InvalidInput>,
    ) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                problems.push(self.problem(name, error.to_string()));
                None
            }
        }
    }
}
