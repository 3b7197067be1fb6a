//! Looks up parsed values with their defaults, and describes problems with their origins.

use outbox_core::SecretSource;

use super::DEFAULT_FILE;
use super::keys::Value;
use super::layers::Layers;
use super::path::Path;
use super::resolve::Values;
use crate::admin::failure::problem::{InvalidInput, Origin};

pub(super) struct Lookup<'a> {
    pub(super) values: &'a Values,
    pub(super) layers: &'a Layers,
    pub(super) has_file: bool,
}

impl Lookup<'_> {
    pub(super) fn missing(&self, path: &Path, example: &str) -> InvalidInput {
        let problem = InvalidInput::new(path.to_string(), "is missing");
        let variable = if path.key == "route" { path.child("stdout").variable() + "={}" } else { path.variable() };
        match self.has_file {
            true => problem.remedy(format!("for example {example}")),
            false => problem.remedy(format!(
                "there is no `{DEFAULT_FILE}` here; name a file with --config, or set {variable} (for example {example})"
            )),
        }
    }

    /// Whether the path or its `_file` form was set, even to something unusable.
    pub(super) fn is_set(&self, path: &Path) -> bool {
        let file = path.sibling(format!("{}_file", path.key));
        self.layers.values.contains_key(path) || self.layers.values.contains_key(&file)
    }

    /// Adds the origin of the problem's key: a file line, a variable or `--set`.
    pub(super) fn with_origin(&self, problem: InvalidInput) -> InvalidInput {
        let path = Path::parse(&problem.key);
        let table = path.key.rsplit_once('.').map(|(table, _)| path.sibling(table));
        let file = path.sibling(format!("{}_file", path.key));
        let set = [&path, &file].into_iter().find_map(|path| self.layers.values.get(path)).map(|found| &found.origin);
        // A missing key has no origin, so report where its broker's table was declared.
        let broker = table.and_then(|table| Some((table.scope()?, table.key.strip_prefix("route.")?.to_owned())));
        let set = set.or_else(|| self.layers.brokers.get(&broker?));
        set.map_or(problem.clone(), |origin| problem.at(origin))
    }

    pub(super) fn problem(&self, path: &Path, problem: impl Into<String>) -> InvalidInput {
        let origin = self.values.get(path).map_or(&Origin::Default, |(_, origin)| origin);
        InvalidInput::new(path.to_string(), problem).at(origin)
    }

    /// Returns the value, or else adds the error to `problems`.
    pub(super) fn valid<T>(
        &self,
        path: &Path,
        result: Result<T, impl ToString>,
        problems: &mut Vec<InvalidInput>,
    ) -> Option<T> {
        if let Err(error) = &result {
            problems.push(self.problem(path, error.to_string()));
        }
        result.ok()
    }

    pub(super) fn value(&self, path: &Path) -> Option<Value> {
        if let Some((value, _)) = self.values.get(path) {
            return Some(value.clone());
        }
        let (key, _) = self.layers.registry.find(&path.key)?;
        key.parse(&key.default_text()?).ok()
    }

    pub(super) fn text(&self, path: &Path) -> Option<String> {
        match self.value(path)? {
            Value::Text(text) => Some(text),
            Value::SecretFile(source) => Some(source.current()),
            _ => None,
        }
    }

    pub(super) fn source(&self, path: &Path) -> Option<SecretSource> {
        if let Value::SecretFile(source) = self.value(path)? { Some(source) } else { None }
    }
}
