//! Looks up parsed values with their defaults, and describes problems with their origins.

use super::DEFAULT_FILE;
use super::keys::Value;
use super::merged::{BrokerTable, MergedValues};
use super::path::KeyPath;
use super::resolve::ParsedValues;
use crate::admin::failure::problem::{InvalidInput, Origin};

/// The configuration after parsing, from which each section's module reads its keys.
pub(super) struct Lookup<'a> {
    /// The values that are valid for their keys.
    pub(super) values: &'a ParsedValues,
    /// Everything that was set, whether valid or not.
    pub(super) merged: &'a MergedValues,
}

impl Lookup<'_> {
    /// The value at the path, or else the default of its key.
    pub(super) fn value(&self, path: &KeyPath) -> Option<Value> {
        if let Some(parsed) = self.values.get(path) {
            return Some(parsed.value.clone());
        }

        let key = self.merged.registry.find(&path.key)?.key;
        key.parse(&key.default_text()?).ok()
    }

    /// Like [`value`](Self::value), for text. A secret that was given as a file has the file's current content.
    pub(super) fn text(&self, path: &KeyPath) -> Option<String> {
        self.value(path)?.read_text()
    }

    /// Whether the path or its `_file` form was set, even to something unusable.
    pub(super) fn is_set(&self, path: &KeyPath) -> bool {
        self.merged.find_either_form(path).is_some()
    }

    /// Whether the path or its `_file` form was set to something unusable.
    pub(super) fn is_invalid(&self, path: &KeyPath) -> bool {
        self.is_set(path) && !self.values.contains_key(path)
    }

    /// Where the value at the path comes from.
    pub(super) fn origin(&self, path: &KeyPath) -> &Origin {
        self.values.get(path).map_or(&Origin::Default, |parsed| &parsed.origin)
    }

    /// Describes a problem with the value at the path, and where it was set.
    pub(super) fn problem(&self, path: &KeyPath, problem: impl Into<String>) -> InvalidInput {
        InvalidInput::new(path.to_string(), problem).at(self.origin(path))
    }

    /// Describes a required key that is not set. Without a configuration file, the remedy also names the key's
    /// variable.
    pub(super) fn missing(&self, path: &KeyPath, example: &str) -> InvalidInput {
        let problem = InvalidInput::new(path.to_string(), "is missing");
        if self.merged.has_file {
            return problem.remedy(format!("for example {example}"));
        }

        let variable = if path.key == "route" { path.child("stdout").variable() + "={}" } else { path.variable() };
        problem.remedy(format!(
            "there is no `{DEFAULT_FILE}` here; name a file with --config, or set {variable} (for example {example})"
        ))
    }

    /// Adds the origin of the problem's key: a file line, a variable or `--set`.
    pub(super) fn with_origin(&self, problem: InvalidInput) -> InvalidInput {
        let path = KeyPath::parse(&problem.key);
        if let Some((_, entry)) = self.merged.find_either_form(&path) {
            return problem.at(&entry.origin);
        }

        // A missing key has no origin, so report where its broker's table was declared.
        match self.origin_of_broker_table(&path) {
            Some(origin) => problem.at(origin),
            None => problem,
        }
    }

    fn origin_of_broker_table(&self, path: &KeyPath) -> Option<&Origin> {
        let (table, _key) = path.key.rsplit_once('.')?;
        let name = table.strip_prefix("route.")?;
        self.merged.broker_tables.get(&BrokerTable { scope: path.scope()?, name: name.to_owned() })
    }
}

/// Adds a problem unless it has been reported, as happens when several routes or destinations inherit one key.
pub(super) fn report_once(problems: &mut Vec<InvalidInput>, problem: InvalidInput) {
    if !problems.contains(&problem) {
        problems.push(problem);
    }
}
