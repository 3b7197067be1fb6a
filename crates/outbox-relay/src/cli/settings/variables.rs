//! Adds the `OUTBOX__*` environment variables to the configuration.

use std::ffi::{OsStr, OsString};

use super::merged::MergedValues;
use super::path::{KeyPath, MAX_LIST_ITEMS};
use super::raw::{Raw, RawEntry};
use super::registry::Registry;
use super::{layers, secret_file};
use crate::admin::failure::problem::{InvalidInput, Origin};

/// The prefix of the relay's environment variables.
pub(super) const ENV_PREFIX: &str = "OUTBOX__";

/// Reads the environment variables that start with [`ENV_PREFIX`].
pub(super) fn add(merged: &mut MergedValues, env: &[(OsString, OsString)]) {
    let mut layer = Vec::new();
    for (name, value) in env {
        let name = name.to_string_lossy().into_owned();
        let Some(unprefixed) = name.strip_prefix(ENV_PREFIX) else { continue };
        let Some(path) = parse_name(unprefixed) else {
            merged.problems.push(unknown(&merged.registry, &name));
            continue;
        };

        match trimmed_text(&name, value) {
            Ok(text) => {
                let raw = Raw::from_text(text, &path, &merged.registry);
                layer.push((path, RawEntry { raw, origin: Origin::Env(name) }));
            }
            Err(problem) => merged.problems.push(problem),
        }
    }

    layers::add(merged, layer);
}

/// Reports a variable that has the relay's prefix but matches no key.
pub(super) fn unknown(registry: &Registry, name: &str) -> InvalidInput {
    let unprefixed = name.strip_prefix(ENV_PREFIX).unwrap_or(name);
    let path = KeyPath::parse(&unprefixed.to_lowercase().replace("__", "."));

    let mut keys = registry.known_keys();
    if path.key.starts_with("route.") {
        keys.retain(|key| key.starts_with("route."));
    }

    // Suggest a variable with the same indexes.
    let known: Vec<String> = keys.iter().map(|key| path.with_full_key(key).variable()).collect();
    InvalidInput::new(name, "unknown variable").nearest(name, known.iter().map(String::as_str))
}

/// The path of a variable without its prefix: `RELAY__WINDOW` is `relay.window`, `ROUTE__0__NAME` is `route[0].name`.
fn parse_name(unprefixed: &str) -> Option<KeyPath> {
    let parts: Vec<&str> = unprefixed.split("__").collect();
    if parts.len() < 2 || parts.contains(&"") || unprefixed.contains(char::is_lowercase) {
        return None;
    }

    let path = KeyPath::parse(&parts.join(".").to_lowercase());
    let lacks_route_index = parts[0] == "ROUTE" && path.route.is_none();
    let indexes = [path.consumer, path.source, path.route];
    let is_out_of_range = indexes.into_iter().flatten().any(|index| index >= MAX_LIST_ITEMS);
    if lacks_route_index || is_out_of_range { None } else { Some(path) }
}

/// Values are trimmed like secret files, because variables are often filled from such files.
fn trimmed_text<'a>(name: &str, value: &'a OsStr) -> Result<&'a str, InvalidInput> {
    let Some(text) = value.to_str() else { return Err(InvalidInput::new(name, "is not valid UTF-8")) };

    let text = secret_file::trim(text);
    if text.trim().is_empty() {
        return Err(InvalidInput::new(name, "is set but empty").remedy("give it a value or unset it"));
    }
    Ok(text)
}
