//! Checks that the `[[consumer]]` tables fit the rest of the configuration and each other.
//!
//! [`check_consumers`] runs after every outbox has been read. `outboxes` lists those that are valid. A configuration
//! with consumers but no `[[route]]` does not serve the main outbox.

use std::collections::{HashMap, HashSet};

use outbox_pg::SchemaName;

use super::Outbox;
use super::consumer::MAX_CONSUMERS;
use super::consumer_settings::SCHEMA_PREFIX;
use super::layout::Layout;
use super::lookup::Lookup;
use super::path::KeyPath;
use super::section::Section;
use crate::admin::failure::problem::{InvalidInput, Origin};

pub(super) fn check_consumers(
    lookup: &Lookup<'_>,
    outboxes: &[Outbox],
    layout: Layout,
    problems: &mut Vec<InvalidInput>,
) {
    if layout == Layout::MainOnly {
        return;
    }

    let count = lookup.merged.consumers().count();
    if count > MAX_CONSUMERS {
        problems.push(InvalidInput::new("consumer", format!("too many consumers: {count}, at most {MAX_CONSUMERS}")));
    }

    if let Some(key) = lookup.merged.first_key_of("outboxes") {
        let problem = "cannot be combined with `[[consumer]]`: tenants have a connection budget of their own";
        problems.push(lookup.problem(key, problem).remedy("run the consumers in a separate relay"));
    }

    if layout == Layout::ConsumersOnly {
        refuse_keys_of_main_outbox(lookup, outboxes, problems);
    }
    check_names(lookup, outboxes, problems);
    check_subscriptions(lookup, outboxes, problems);
}

/// Reports settings that have no effect because the main outbox is not served.
fn refuse_keys_of_main_outbox(lookup: &Lookup<'_>, outboxes: &[Outbox], problems: &mut Vec<InvalidInput>) {
    if let Some(key) = lookup.merged.first_key_of("capture") {
        let problem = "needs a `[[route]]`, because captured events go to the service's outbox and not to a consumer";
        problems.push(lookup.problem(key, problem));
    }

    // A `[[consumer]]` ignores `database.schema`. If that names a consumer's schema which no consumer uses, the events
    // that wait there are never delivered.
    let database = Section::new(lookup, "database");
    let schema = database.text("schema").unwrap_or_default();
    let is_left_over = schema.starts_with(SCHEMA_PREFIX) && outboxes.iter().all(|outbox| outbox.name != schema);
    // An invalid consumer is missing from `outboxes`, so its schema could look unused. Report this only on its own.
    if is_left_over && problems.is_empty() {
        let problem = database.problem("schema", "does not apply to a `[[consumer]]`");
        problems.push(problem.remedy("set `schema` in the `[[consumer]]` instead"));
    }
}

/// Reports outboxes that have the name or schema of another one.
fn check_names(lookup: &Lookup<'_>, outboxes: &[Outbox], problems: &mut Vec<InvalidInput>) {
    let mut taken = TakenNames::default();
    for outbox in outboxes {
        let table = table_of(outbox);
        let checked = taken.claim(outbox).and_then(|()| check_against_consumers(outbox, &table, outboxes));

        if let Err(problem) = checked {
            let origin = lookup.merged.array_tables.get(&table).unwrap_or(&Origin::Default);
            problems.push(InvalidInput::new(table.to_string(), problem).at(origin));
        }
    }
}

/// The names and schemas of the outboxes that have been checked.
#[derive(Default)]
struct TakenNames<'a> {
    consumers: HashSet<&'a str>,
    schemas: HashSet<&'a SchemaName>,
    outboxes: HashSet<&'a str>,
}

impl<'a> TakenNames<'a> {
    /// Records the outbox's names, and fails at the first that is already taken.
    fn claim(&mut self, outbox: &'a Outbox) -> Result<(), String> {
        if let Some(consumer) = outbox.consumer() {
            let is_new_consumer = self.consumers.insert(&consumer.name);
            if !is_new_consumer {
                return Err("has the name of an earlier consumer".to_owned());
            }
        }

        let schema = outbox.schema();
        let is_new_schema = self.schemas.insert(schema);
        if !is_new_schema {
            return Err(format!("another outbox has the schema {schema}, so they would take each other's events"));
        }

        let name = &outbox.name;
        let is_new_name = self.outboxes.insert(name);
        if !is_new_name {
            return Err(format!("another queue or schema is named `{name}`, so --outbox could not tell them apart"));
        }
        Ok(())
    }
}

/// Fails if another consumer's name equals the name of this outbox. `--outbox` accepts both kinds of names, so it could
/// not tell them apart. `table` is the outbox's own table in the configuration.
fn check_against_consumers(outbox: &Outbox, table: &KeyPath, outboxes: &[Outbox]) -> Result<(), String> {
    let mut consumers = outboxes.iter().filter_map(Outbox::consumer);
    if consumers.any(|consumer| consumer.name == outbox.name && consumer.path != *table) {
        return Err(format!("a consumer is also named `{}`, so --outbox could not tell them apart", outbox.name));
    }
    Ok(())
}

/// The table at which to report an outbox's problem: its consumer, or else its first route.
fn table_of(outbox: &Outbox) -> KeyPath {
    match outbox.consumer() {
        Some(consumer) => consumer.path.clone(),
        None => outbox.routes.first().map(|route| route.scope.table()).unwrap_or_default(),
    }
}

/// Reports sources that share a subscription.
fn check_subscriptions(lookup: &Lookup<'_>, outboxes: &[Outbox], problems: &mut Vec<InvalidInput>) {
    let mut subscriptions = HashMap::new();
    for source in outboxes.iter().filter_map(Outbox::consumer).flat_map(|consumer| &consumer.sources) {
        if let Some(earlier) = subscriptions.insert(&source.description, &source.path) {
            let problem =
                format!("{earlier} receives from the same {}, so each would get only some events", source.description);
            problems.push(lookup.problem(&source.path.child("url"), problem).remedy("give each its own subscription"));
        }
    }
}
