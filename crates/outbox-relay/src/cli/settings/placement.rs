//! Finds keys that are set in the wrong table of a route or consumer, or without the index of a list.

use super::key_groups::{CONSUMER_KEYS, DESTINATION_KEYS};
use super::path::{KeyPath, Scope};
use super::registry::Registry;
use crate::admin::failure::problem::{InvalidInput, Origin};

/// Fails if the key cannot be set at this path.
pub(super) fn check(registry: &Registry, path: &KeyPath, origin: &Origin) -> Result<(), InvalidInput> {
    let Some((table, below)) = path.key.split_once('.') else { return Ok(()) };

    let problem = match table {
        "route" => check_in_route(registry, path, below, origin),
        "source" => check_in_source(path, below),
        "consumer" => check_in_consumer(path, below, origin),
        _ => None,
    };
    match problem {
        Some(problem) => Err(problem.at(origin)),
        None => Ok(()),
    }
}

/// Reports a key of the route that is set in a destination, or a destination without an index.
fn check_in_route(registry: &Registry, path: &KeyPath, below: &str, origin: &Origin) -> Option<InvalidInput> {
    let scope = path.scope()?;
    let name = below.split(['.', '[']).next()?;

    if scope.destination.is_some() && registry.is_route_key(name) && !DESTINATION_KEYS.contains(&name) {
        let route = scope.whole_route().header();
        let remedy = format!("set it in `[[{route}]]`, above the first `[[{route}.destination]]`");
        return Some(InvalidInput::new(path.to_string(), "can't be set per destination").remedy(remedy));
    }
    if scope.destination.is_none() && name == "destination" {
        return Some(destination_without_index(path, scope, origin));
    }
    None
}

fn destination_without_index(path: &KeyPath, route: Scope, origin: &Origin) -> InvalidInput {
    if matches!(origin, Origin::File(..) | Origin::Default) {
        let remedy = format!("write `[[{}.destination]]`", route.header());
        return InvalidInput::new(path.to_string(), "is a list of tables").remedy(remedy);
    }

    let example = Scope { destination: Some(0), ..route }.path("KEY");
    let remedy = format!("write `{}`, counted from 0", flag_or_variable(&example, origin));
    InvalidInput::new(path.to_string(), "needs a destination index and a key").remedy(remedy)
}

/// Reports a top-level `[source]`, or a variable or flag for one of its keys.
pub(super) fn source_without_consumer(path: &KeyPath, origin: &Origin) -> InvalidInput {
    let consumer = KeyPath::of_consumer(0);
    let replacement = match path.key.strip_prefix("source.").map(|name| name.trim_start_matches("0.")) {
        Some(name) if CONSUMER_KEYS.contains(&name) => flag_or_variable(&consumer.child(name), origin),
        Some(name) => flag_or_variable(&KeyPath::of_source(0, 0).child(name), origin),
        None => "[[consumer.source]]".to_owned(),
    };

    let remedy = format!(
        "write `{replacement}`, and move the consumer's schema and routes too; \
         see \"Moving from [source]\" in the changelog"
    );
    InvalidInput::new(&path.key, "`[source]` is replaced by `[[consumer]]`").at(origin).remedy(remedy)
}

/// Explains an invalid top-level route that a variable or flag adds beside a consumer. It was probably meant to change
/// the consumer's route.
pub(super) fn route_beside_consumer(route: Scope, origin: &Origin) -> InvalidInput {
    let example = flag_or_variable(&Scope { consumer: Some(0), ..route }.path("KEY"), origin);
    let problem = InvalidInput::new(route.to_string(), "publishes the service's own outbox").at(origin);
    problem.remedy(format!("to change a consumer's route, write `{example}`"))
}

/// Reports a key of the consumer that is set in one of its sources.
fn check_in_source(path: &KeyPath, below: &str) -> Option<InvalidInput> {
    let name = below.split('.').next()?;
    if !CONSUMER_KEYS.contains(&name) {
        return None;
    }

    let remedy = "set it in `[[consumer]]`, above the first `[[consumer.source]]`";
    Some(InvalidInput::new(path.to_string(), "can't be set per source").remedy(remedy))
}

/// Reports a consumer, or one of its lists, without an index.
fn check_in_consumer(path: &KeyPath, below: &str, origin: &Origin) -> Option<InvalidInput> {
    let name = below.split('.').next()?;
    let is_list = matches!(name, "source" | "route");

    if is_list && matches!(origin, Origin::File(..)) {
        let remedy = format!("write `[[consumer.{name}]]`");
        return Some(InvalidInput::new(path.to_string(), "is a list of tables").remedy(remedy));
    }
    if is_list || path.consumer.is_none() {
        let example = KeyPath::parse("consumer.0.source.0.url_file");
        let remedy = format!("write it like `{}`, counted from 0", flag_or_variable(&example, origin));
        return Some(InvalidInput::new(path.to_string(), "needs an index for each list").remedy(remedy));
    }
    None
}

/// Writes an example as a flag if the key came from `--set`, and otherwise as a variable.
fn flag_or_variable(example: &KeyPath, origin: &Origin) -> String {
    if *origin == Origin::Flag { example.to_string() } else { example.variable() }
}
