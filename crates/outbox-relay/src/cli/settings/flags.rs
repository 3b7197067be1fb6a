//! Adds the `--set KEY=VALUE` arguments to the configuration.

use super::layers;
use super::merged::MergedValues;
use super::path::{KeyPath, Scope};
use super::raw::{Raw, RawEntry};
use crate::admin::failure::problem::{InvalidInput, Origin};

pub(super) fn add(merged: &mut MergedValues, flags: &[String]) {
    let mut layer = Vec::new();
    for flag in flags {
        match parse(merged, flag) {
            Ok((path, raw)) => layer.push((path, RawEntry { raw, origin: Origin::Flag })),
            Err(problem) => merged.problems.push(problem),
        }
    }

    layers::add(merged, layer);
}

fn parse(merged: &MergedValues, flag: &str) -> Result<(KeyPath, Raw), InvalidInput> {
    let Some((key, value)) = flag.split_once('=') else {
        return Err(InvalidInput::new("--set", "needs KEY=VALUE").remedy("for example relay.window=500"));
    };
    let path = with_route_index(merged, KeyPath::parse(key))?;

    if let Some(definition) = merged.registry.find(&path.key)
        && definition.key.is_secret()
        && !definition.is_file_form
        && !path.is_source_without_consumer()
    {
        let problem =
            InvalidInput::new(path.to_string(), "may contain a secret, and other users can see command lines");
        return Err(problem.at(&Origin::Flag).remedy(format!("set `{path}_file` or a variable")));
    }

    let raw = Raw::from_text(value, &path, &merged.registry);
    Ok((path, raw))
}

/// Turns `route.KEY` into `route[0].KEY`, which is accepted only if there is at most one route.
fn with_route_index(merged: &MergedValues, path: KeyPath) -> Result<KeyPath, InvalidInput> {
    let below = match path.key.strip_prefix("route.") {
        Some(below) if path.route.is_none() => below,
        _ => return Ok(path),
    };

    if merged.top_level_routes().count() > 1 {
        let problem = InvalidInput::new(path.to_string(), "needs a route index").at(&Origin::Flag);
        return Err(problem.remedy(format!("write `route[0].{below}`, counted from 0")));
    }
    Ok(KeyPath::parse_in_route(Scope::of_route(None, 0), below))
}
