//! Reads and validates the settings of consumers.
//!
//! A *consumer* receives events from one or more broker subscriptions, its *sources*. It stores them in an outbox
//! schema of its own, from which its routes deliver them. A configuration describes consumers in one of two ways:
//!
//! - Each `[[consumer]]` has its own schema, `[[consumer.source]]` tables and `[[consumer.route]]` tables.
//! - `[source]` makes the whole file one consumer with one source. It uses `database.schema` and the `[[route]]`
//!   tables.
//!
//! The readers add each error to `problems` and continue where they can, so that one run reports all errors.

use std::time::Duration;

use outbox_core::Routes as RouteFilters;
use outbox_core::mapping::MessageMapping;
use outbox_pg::SchemaName;
use outbox_pg::inbox::DEFAULT_RETENTION;

use super::RouteSettings;
use super::aliases::Aliases;
use super::keys::Value;
use super::layers::MergedValues;
use super::lookup::Lookup;
use super::mapping::parse_mapping;
use super::path::{KeyPath, Scope};
use super::resolve::{ParsedEntry, ParsedValues};
use super::section::Section;
use super::source_address::SourceAddress;
use super::table::DISCARD;
use crate::admin::failure::problem::InvalidInput;
use crate::{source, url};

/// The most consumers in one configuration. Each keeps a database connection open, so most servers reach their
/// connection limit before this one.
pub(super) const MAX_CONSUMERS: usize = 256;

/// The required start of every consumer's schema name.
///
/// If a consumer stored its events in the outbox that a service writes to, their two relays would take each other's
/// events. A relay cannot detect that a service writes to a schema, so this naming rule keeps the two apart.
pub(super) const SCHEMA_PREFIX: &str = "consumer_";

/// The name that the error for a missing one suggests.
const EXAMPLE_NAME: &str = "billing";

#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    /// The path of its `[[consumer]]`, or of `[source]`.
    pub(super) table: KeyPath,
    pub(crate) name: String,
    /// At least one.
    pub(crate) sources: Vec<SourceSettings>,
    pub(crate) max_backlog: u64,
    /// How long the IDs of received events are kept. `None` keeps them all.
    pub(crate) inbox_retention: Option<Duration>,
}

#[derive(Debug, Clone)]
pub(crate) struct SourceSettings {
    /// The path of its `[[consumer.source]]`, or of `[source]`.
    pub(super) table: KeyPath,
    /// Describes the subscription, without credentials.
    pub(crate) subscription: String,
    pub(crate) address: SourceAddress,
    pub(crate) mapping: Option<Box<MessageMapping>>,
}

impl SourceSettings {
    /// Names the source of `consumer` in a report.
    pub(crate) fn label(&self, consumer: &Consumer) -> String {
        match self.table.source {
            Some(index) => format!("consumer `{}`, source {index}", consumer.name),
            None => "source".to_owned(),
        }
    }
}

/// Reads the `[[consumer]]` with this index, and the name of its schema.
///
/// `filters` are the `match` filters of the consumer's routes, or `None` if it has no valid routes.
pub(super) fn read_consumer_table(
    lookup: &Lookup<'_>,
    index: usize,
    filters: Option<&RouteFilters>,
    problems: &mut Vec<InvalidInput>,
) -> Option<(Consumer, SchemaName)> {
    let table = KeyPath::of_consumer(index);
    let mut sources: Vec<KeyPath> = lookup.merged.sources_of(index).cloned().collect();
    if sources.len() > source::MAX_SUBSCRIPTIONS {
        let problem = format!("too many sources: {}, at most {}", sources.len(), source::MAX_SUBSCRIPTIONS);
        problems.push(InvalidInput::new(table.to_string(), problem));
        return None;
    }
    if sources.is_empty() {
        // A consumer needs a source. Read the first as if it were there but empty, which reports its URL as missing.
        sources.push(KeyPath::of_source(index, 0));
    }

    let consumer = read_name_sources_and_limits(lookup, &table, &sources, filters, problems)?;

    let section = Section::at(lookup, table);
    let schema = section.text("schema").unwrap_or_else(|| format!("{SCHEMA_PREFIX}{}", consumer.name));
    check_schema_prefix(&section, &schema, problems);
    let schema = section.valid("schema", SchemaName::new(schema), problems)?;
    Some((consumer, schema))
}

/// Reads the consumer that `[source]` describes. Returns `None` if the section is invalid.
///
/// `filters` are the `match` filters of the `[[route]]` tables, or `None` if there are no valid routes.
pub(super) fn read_top_level_consumer(
    lookup: &Lookup<'_>,
    filters: Option<&RouteFilters>,
    problems: &mut Vec<InvalidInput>,
) -> Option<Consumer> {
    for (section, reason) in [
        ("outboxes", "a source fills one outbox; run a separate relay for each source"),
        ("capture", "captured and received events would share the routes; write `[[consumer]]` instead"),
    ] {
        if let Some(key) = lookup.merged.first_key_of(section) {
            problems.push(lookup.problem(key, format!("cannot be combined with `[source]`: {reason}")));
        }
    }

    let database = Section::new(lookup, "database");
    check_schema_prefix(&database, &database.text("schema").unwrap_or_default(), problems);

    // The one table has the keys of both the consumer and its source.
    let table = KeyPath::top_level("source");
    read_name_sources_and_limits(lookup, &table, std::slice::from_ref(&table), filters, problems)
}

/// If the file has exactly one `[[consumer]]`, returns a copy in which variables and flags can address that consumer as
/// they would in a file with `[source]`. For example, `OUTBOX__SOURCE__URL` then sets the URL of its only source.
pub(super) fn with_aliases(file: &MergedValues) -> Option<MergedValues> {
    if file.consumers().count() != 1 {
        return None;
    }

    // An alias must be unambiguous: `source.*` needs a single source, and `route.*` must not also mean a `[[route]]`.
    let aliases = Aliases {
        has_source_aliases: file.sources_of(0).count() <= 1,
        has_route_aliases: file.top_level_routes().next().is_none(),
    };
    Some(MergedValues { aliases, ..file.clone() })
}

/// Makes `responses = "handler"` the default for the webhooks of consumers, because they call the service's own HTTP
/// handlers. That key decides what an HTTP error status means.
pub(super) fn default_webhook_responses(values: &mut ParsedValues, merged: &MergedValues) {
    let has_source = merged.has_section("source");
    for table in merged.broker_tables.keys().filter(|table| table.name == "webhook") {
        let is_of_consumer = has_source || table.scope.consumer.is_some();
        let path = table.path().child("responses");

        // A custom publisher may have replaced the built-in webhook, and then need not have this key.
        if is_of_consumer && merged.registry.has_key(&path.key) {
            values.entry(path).or_insert_with(|| ParsedEntry::from_default_text("handler"));
        }
    }
}

/// Reads what `[[consumer]]` and `[source]` have in common.
fn read_name_sources_and_limits(
    lookup: &Lookup<'_>,
    table: &KeyPath,
    source_tables: &[KeyPath],
    filters: Option<&RouteFilters>,
    problems: &mut Vec<InvalidInput>,
) -> Option<Consumer> {
    if filters.is_some_and(|filters| !filters.match_all()) {
        problems.push(missing_catch_all(table));
    }

    let section = Section::at(lookup, table.clone());
    if !section.is_set("name") {
        problems.push(section.missing("name", EXAMPLE_NAME));
    }

    // Read every source before giving up, so that all their problems are reported.
    let mut sources = Vec::new();
    for source_table in source_tables {
        sources.push(read_source_settings(lookup, source_table, problems));
    }

    let name = section.text("name")?;
    let max_backlog = section.number("max_backlog").unwrap_or(source::DEFAULT_MAX_BACKLOG);
    let inbox_retention = read_inbox_retention(&section);
    for error in source::problems(&name, max_backlog, inbox_retention) {
        problems.push(section.invalid_field(error));
    }

    let sources = sources.into_iter().collect::<Option<Vec<_>>>()?;
    Some(Consumer { table: table.clone(), name, sources, max_backlog, inbox_retention })
}

/// Returns `None` if the key is `off`, which keeps all IDs.
fn read_inbox_retention(section: &Section<'_>) -> Option<Duration> {
    // The key has no value if it is unset, or if it is invalid, which has already been reported.
    let Some(Value::OptionalDuration(retention)) = section.value("inbox_retention") else {
        return Some(DEFAULT_RETENTION);
    };
    retention
}

/// Reads one source. Returns `None` if its address is invalid. An invalid mapping is reported and left out, so that the
/// rest can still be validated.
fn read_source_settings(
    lookup: &Lookup<'_>,
    table: &KeyPath,
    problems: &mut Vec<InvalidInput>,
) -> Option<SourceSettings> {
    let section = Section::at(lookup, table.clone());
    let mapping = match section.text("mapping") {
        Some(json) => section.valid("mapping", parse_mapping(&json), problems),
        None => None,
    };

    let address = SourceAddress::read(lookup, table, problems)?;

    // Building the subscriber validates its options without connecting.
    match address.read_options().and_then(url::subscriber::from_options) {
        Ok(subscriber) => {
            let subscription = subscriber.subscription().unwrap_or_default();
            Some(SourceSettings { table: table.clone(), subscription, address, mapping: mapping.map(Box::new) })
        }
        Err(errors) => {
            problems.extend(errors.into_iter().map(|error| lookup.with_origin(address.attribute_to_key(error))));
            None
        }
    }
}

/// The error for a consumer that has no route for all remaining events.
fn missing_catch_all(consumer_table: &KeyPath) -> InvalidInput {
    let route = Scope::of_route(consumer_table.consumer, 0).header();
    let problem = "received events that match no route would fill the outbox and stop receiving";
    let remedy = format!("add a last `[[{route}]]` without `match`; with `[{route}.{DISCARD}]`, it drops them");
    InvalidInput::new(consumer_table.with_key("route").to_string(), problem).remedy(remedy)
}

/// Reports each `[route.discard]` among routes that belong to no consumer.
pub(super) fn refuse_discard(routes: &[RouteSettings], problems: &mut Vec<InvalidInput>) {
    for destination in routes.iter().flat_map(|route| &route.destinations) {
        if destination.broker.discards() {
            let problem = "requires `[source]` or `[[consumer]]`, because it would delete produced events";
            let remedy = "remove single events with `events discard`";
            problems.push(InvalidInput::new(destination.broker.path(), problem).remedy(remedy));
        }
    }
}

fn check_schema_prefix(section: &Section<'_>, schema: &str, problems: &mut Vec<InvalidInput>) {
    if !schema.starts_with(SCHEMA_PREFIX) {
        let problem =
            "must start with `consumer_`, so that received events do not enter the outbox that a service writes to";
        problems.push(section.problem("schema", problem).remedy("for example consumer_billing"));
    }
}
