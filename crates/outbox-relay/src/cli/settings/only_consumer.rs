//! Lets variables and flags address a file's only `[[consumer]]` as they would in a file with `[source]`.
//!
//! Such a short name is an *alias*. For example, `source.url` then stands for `consumer[0].source[0].url`, and
//! `route[0].name` for `consumer[0].route[0].name`.

use super::aliases::Aliases;
use super::merged::MergedValues;
use super::path::KeyPath;
use super::raw::{Raw, RawEntry};

/// Returns the aliases that the file allows, or `None` unless it has exactly one `[[consumer]]`.
pub(super) fn aliases(file: &MergedValues) -> Option<Aliases> {
    if file.consumers().count() != 1 {
        return None;
    }

    // An alias must be unambiguous: `source.*` needs a single source, and `route.*` must not also mean a `[[route]]`.
    Some(Aliases {
        has_source_aliases: file.sources_of(0).count() <= 1,
        has_route_aliases: file.top_level_routes().next().is_none(),
    })
}

/// Makes `--set source.name=x` leave the consumer `billing` in its schema `consumer_billing`.
///
/// In a file with `[source]`, that flag never changes the schema. As an alias, it sets the name of a `[[consumer]]`,
/// whose schema defaults to `consumer_<name>`. So this sets the schema explicitly, unless it is set already.
///
/// `written` is the path in a variable or flag. Call this before that value is added, because it reads the old name.
pub(super) fn pin_schema_if_renamed(merged: &mut MergedValues, written: &KeyPath) {
    let is_renamed = merged.aliases.has_source_aliases && *written == KeyPath::top_level("source.name");
    if !is_renamed {
        return;
    }

    let consumer = KeyPath::of_consumer(0);
    if let Some(RawEntry { raw: Raw::String(old_name), origin }) = merged.values.get(&consumer.child("name")) {
        let schema = RawEntry { raw: Raw::String(format!("consumer_{old_name}")), origin: origin.clone() };
        merged.values.entry(consumer.child("schema")).or_insert(schema);
    }
}
