//! Reads and validates the broker table of a route or destination.
//!
//! A broker's table, such as `[route.kafka]`, says where events are published. A `Scope` identifies the route or
//! destination that has it. Each function adds its errors to `problems`.

use std::collections::BTreeMap;

use outbox_core::wire::Format;

use super::keys::KeyDefault;
use super::lookup::Lookup;
use super::merged::MergedValues;
use super::path::Scope;
use super::section::Section;
use super::table::{Support, Table};
use super::{DestinationSettings, Outbox};
use crate::admin::failure::CommandError;
use crate::admin::failure::problem::{InvalidInput, joined, list};

/// Returns the table with its defaults applied, or `None` if there is not exactly one that has all required keys.
pub(super) fn read(lookup: &Lookup<'_>, scope: Scope, problems: &mut Vec<InvalidInput>) -> Option<Table> {
    let name = match only_broker(lookup.merged, scope) {
        Ok(name) => name,
        Err(problem) => {
            problems.push(problem);
            return None;
        }
    };
    let broker = lookup.merged.registry.broker(name)?; // an unknown broker has already been reported

    let section = Section::at(lookup, scope.path(name));
    let mut values = BTreeMap::new();
    let mut is_complete = true;
    for key in broker.keys {
        if let KeyDefault::Required { example } = key.default
            && !section.is_set(key.name)
        {
            problems.push(section.missing(key.name, example));
        }

        // A required key has no value if it is missing, which was reported above, or if it is invalid, which was
        // reported when the values were parsed.
        if let Some(value) = section.value(key.name) {
            values.insert(key.name, value);
        } else if matches!(key.default, KeyDefault::Required { .. }) {
            is_complete = false;
        }
    }

    is_complete.then(|| Table::new(broker, scope.path(name), values))
}

/// Checks that the broker supports the destination's format, and that its publisher accepts the table. Records the
/// window that the engine chooses for that publisher.
pub(super) fn validate(
    lookup: &Lookup<'_>,
    scope: Scope,
    destination: &mut DestinationSettings,
    problems: &mut Vec<InvalidInput>,
) {
    let table = &destination.broker;
    if destination.format != Format::Plain && supports_only_plain(table) {
        let problem = lookup.problem(&scope.path("format"), format!("{} supports only `plain`", table.name()));
        let remedy = if scope.destination.is_some() { "set it to `plain`" } else { "leave it out" };
        problems.push(problem.remedy(remedy));
    }

    let validated = match table.support() {
        // Building the publisher validates its configuration without connecting.
        Support::Enabled { build } => build(table, destination).map(|publisher| {
            if let Err(error) = destination.route.check_publisher(&*publisher) {
                problems.push(Section::at(lookup, scope.path(table.name())).invalid_field(error));
            }

            let mut route = destination.route.clone();
            route.adapt_to(publisher.capabilities());
            destination.window = route.window;
        }),
        Support::Custom(factory) => factory.validate(table),
        Support::Disabled => Ok(()),
    };

    // Ignore failures other than configuration errors, because startup builds the publisher again and reports them.
    if let Err(CommandError::Config(invalid)) = validated {
        problems.extend(invalid.into_iter().map(|problem| lookup.with_origin(problem)));
    }
}

/// Reports destinations that share a stream of lines, such as stdout, with an earlier one.
pub(super) fn refuse_shared_line_streams(outboxes: &[Outbox], problems: &mut Vec<InvalidInput>) {
    let streams: Vec<&Table> = outboxes
        .iter()
        .flat_map(Outbox::destinations)
        .map(|destination| &destination.broker)
        .filter(|table| table.definition().is_line_stream)
        .collect();

    for (index, table) in streams.iter().enumerate() {
        if let Some(first) = streams[..index].iter().find(|other| other.name() == table.name()) {
            let problem =
                format!("{} also writes to {}, and their lines would interleave", first.scope_path(), table.name());
            problems.push(InvalidInput::new(table.path(), problem).remedy("keep one of them"));
        }
    }
}

/// The name of the one broker that the route or destination must have.
fn only_broker(merged: &MergedValues, scope: Scope) -> Result<&str, InvalidInput> {
    let named: Vec<&str> = merged.brokers_of(scope).map(|(name, _)| name).collect();

    match named[..] {
        [name] => Ok(name),
        [] => {
            let tables: Vec<String> =
                merged.registry.compiled_in.iter().map(|name| format!("`[{}.{name}]`", scope.header())).collect();
            let problem = InvalidInput::new(scope.to_string(), "names no broker");
            Err(problem.remedy(format!("add one of the tables {}", joined(&tables))))
        }
        _ => {
            let problem = InvalidInput::new(scope.to_string(), format!("names several brokers: {}", list(&named)));
            Err(problem.remedy("keep exactly one of these tables"))
        }
    }
}

fn supports_only_plain(table: &Table) -> bool {
    table.definition().is_line_stream
        || matches!(table.support(), Support::Custom(factory) if !factory.supports_formats())
}
