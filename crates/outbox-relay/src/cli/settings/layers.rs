//! Merges the unparsed values of the file, the environment and `--set`, in increasing precedence.
//!
//! Each layer has the values that were written in one place: one table of the file, the environment or the flags.
//! `toml_file`, `variables` and `flags` each call [`add`], in that order, so a later value replaces an earlier one at
//! the same path. Nothing is parsed here; `resolve` does that afterwards.
//!
//! Variables and flags have no table headers, so a path also implies the tables that enclose it. For example,
//! `route[1].kafka.topic` implies `route[1]` and its broker table `route[1].kafka`.
//!
//! Two keys set the same secret: `url` holds the secret itself, and `url_file` names a file with it.

use super::merged::{BrokerTable, MergedValues};
use super::path::KeyPath;
use super::placement;
use super::raw::{Raw, RawEntry};
use super::registry::Registry;
use crate::admin::failure::problem::{InvalidInput, Origin};

/// Merges one layer into the earlier ones.
pub(super) fn add(merged: &mut MergedValues, layer: Vec<(KeyPath, RawEntry)>) {
    let paths_in_layer: Vec<KeyPath> = layer.iter().map(|(path, _)| path.clone()).collect();

    for (path, entry) in layer {
        if path.is_source_without_consumer() {
            merged.report_fatal(placement::source_without_consumer(&path, &entry.origin));
            continue;
        }

        // A value that is in the wrong table still implies its consumer, source and route. It implies no destination,
        // because the only such values in a destination are those that belong to the route.
        record_consumer_source_and_route(merged, &path, &entry.origin);
        if let Err(misplaced) = placement::check(&merged.registry, &path, &entry.origin) {
            merged.problems.push(misplaced);
            continue;
        }
        record_destination(merged, &path, &entry.origin);
        record_broker_table(merged, &path, &entry);

        remove_earlier_form_of_secret(merged, &path, &paths_in_layer);
        report_secret_in_both_forms(merged, &path, &entry.origin, &paths_in_layer);

        // A table has no value of its own. Its contents arrive as separate entries.
        if entry.raw != Raw::Table {
            merged.values.insert(path, entry);
        }
    }
}

/// Adds a layer with a single value, which is text without a TOML type.
pub(super) fn add_url_option(merged: &mut MergedValues, path: KeyPath, text: String, origin: Origin) {
    add(merged, vec![(path, RawEntry { raw: Raw::UrlOption(text), origin })]);
}

fn record_consumer_source_and_route(merged: &mut MergedValues, path: &KeyPath, origin: &Origin) {
    if let Some(consumer) = path.consumer {
        record_array_table(merged, KeyPath::of_consumer(consumer), origin);

        if let Some(source) = path.source {
            record_array_table(merged, KeyPath::of_source(consumer, source), origin);
        }
    }

    // A path's scope is the route or destination that encloses it.
    if let Some(scope) = path.scope() {
        record_array_table(merged, scope.whole_route().table(), origin);
    }
}

fn record_destination(merged: &mut MergedValues, path: &KeyPath, origin: &Origin) {
    if let Some(scope) = path.scope()
        && scope.is_destination()
    {
        record_array_table(merged, scope.table(), origin);
    }
}

/// Records that a table in double brackets, such as a `[[route]]`, exists. It keeps the origin of its first mention.
fn record_array_table(merged: &mut MergedValues, table: KeyPath, origin: &Origin) {
    merged.array_tables.entry(table).or_insert_with(|| origin.clone());
}

/// If the entry is a broker table or a value in one, records that the table exists.
///
/// A value in place of the table, as in `route.kafka = 1`, is neither. It stays a value, which `resolve` refuses.
fn record_broker_table(merged: &mut MergedValues, path: &KeyPath, entry: &RawEntry) {
    let Some(scope) = path.scope() else { return };
    let Some(name) = merged.registry.broker_named_by(&path.key) else { return };
    let table = BrokerTable { scope, name: name.to_owned() };

    if entry.raw == Raw::Table {
        // The place where the table is declared replaces any earlier origin.
        merged.broker_tables.insert(table, entry.origin.clone());
    } else if table.contains(path) {
        // A value gives the table its origin only if it has none yet.
        merged.broker_tables.entry(table).or_insert_with(|| entry.origin.clone());
    }
}

/// Lets either form of a secret replace the other form from an earlier layer.
fn remove_earlier_form_of_secret(merged: &mut MergedValues, path: &KeyPath, paths_in_layer: &[KeyPath]) {
    let other_form = match form_of_secret(&merged.registry, path) {
        Some(Form::Direct) => path.with_file_suffix(),
        Some(Form::File) => path.without_file_suffix(),
        None => return,
    };

    if !paths_in_layer.contains(&other_form) {
        merged.values.remove(&other_form);
    }
}

/// Reports a secret that one layer sets in both forms. It is reported only once, at the file form.
fn report_secret_in_both_forms(merged: &mut MergedValues, path: &KeyPath, origin: &Origin, paths_in_layer: &[KeyPath]) {
    if form_of_secret(&merged.registry, path) != Some(Form::File) {
        return;
    }

    let direct_form = path.without_file_suffix();
    if paths_in_layer.contains(&direct_form) {
        let problem = format!("contradicts `{direct_form}`, which is set in the same place");
        merged.problems.push(InvalidInput::new(path.to_string(), problem).at(origin).remedy("keep one of them"));
    }
}

/// How a secret is given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Direct,
    File,
}

/// Returns `None` if the path is not that of a secret.
fn form_of_secret(registry: &Registry, path: &KeyPath) -> Option<Form> {
    let definition = registry.find(&path.key)?;
    if !definition.key.is_secret() {
        return None;
    }

    Some(if definition.is_file_form { Form::File } else { Form::Direct })
}
