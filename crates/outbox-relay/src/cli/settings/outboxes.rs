//! The `[outboxes]` section, with which one process serves many outboxes, such as one per tenant.
//!
//! The outboxes are discovered at run time, from name patterns (`schemas`), a list of connection strings (`databases`)
//! or an SQL query (`query`).

use std::time::Duration;

use outbox_core::SecretSource;
use outbox_pg::outboxes::Budget;
use outbox_pg::{PgConfig, SchemaName};

use super::keys::{Value, parse_table};
use super::lookup::Lookup;
use super::path::KeyPath;
use super::section::Section;
use crate::admin::failure::problem::InvalidInput;
use crate::outboxes::{DISCOVERY_INTERVAL, Discovery, MAX_CONNECTIONS, POLL_INTERVAL, SLEEP_AFTER};

#[derive(Debug)]
pub(crate) struct TenantDiscovery {
    pub(crate) discoveries: Vec<Discovery>,
    pub(crate) max_connections: u32,
    pub(crate) discovery_interval: Duration,
    pub(crate) poll_interval: Duration,
    pub(crate) sleep_after: Duration,
    /// Settings that have no effect with this section.
    pub(crate) warnings: Vec<String>,
}

/// Reads the section, if it is present. `database` holds the settings of `[database]`.
pub(super) fn read(
    lookup: &Lookup<'_>,
    database: &PgConfig,
    problems: &mut Vec<InvalidInput>,
) -> Option<TenantDiscovery> {
    let is_present = lookup.merged.values.keys().any(|path| path.key.starts_with("outboxes."));
    if !is_present {
        return None;
    }

    let section = Section::new(lookup, "outboxes");
    if !section.is_set("schemas") && !section.is_set("databases") && !section.is_set("query") {
        let problem = InvalidInput::new("outboxes", "names no outboxes");
        problems.push(problem.remedy("set `schemas`, `databases` or `query`"));
    }
    refuse_conflicting_keys(lookup, problems);
    let discoveries = read_discoveries(&section, database, problems);

    let max_connections = match section.number("max_connections") {
        Some(number) => u32::try_from(number).unwrap_or(u32::MAX),
        None => MAX_CONNECTIONS,
    };
    if let Err(error) = Budget::new(max_connections) {
        problems.push(section.problem("max_connections", error.problem));
    }

    let discovery_interval = section.duration("discovery_interval").unwrap_or(DISCOVERY_INTERVAL);
    if !(Duration::from_millis(100)..=Duration::from_hours(24)).contains(&discovery_interval) {
        problems.push(section.problem("discovery_interval", "must be 100ms to 24h"));
    }

    Some(TenantDiscovery {
        discoveries,
        max_connections,
        discovery_interval,
        poll_interval: Section::new(lookup, "relay").duration("poll_interval").unwrap_or(POLL_INTERVAL),
        sleep_after: section.duration("sleep_after").unwrap_or(SLEEP_AFTER),
        warnings: warnings(lookup),
    })
}

/// Whether the outboxes are only those of `databases`, so that `database.url` is not needed.
pub(super) fn has_own_urls(lookup: &Lookup<'_>) -> bool {
    let section = Section::new(lookup, "outboxes");
    section.is_set("databases") && !section.is_set("schemas") && !section.is_set("query")
}

fn refuse_conflicting_keys(lookup: &Lookup<'_>, problems: &mut Vec<InvalidInput>) {
    let slot = KeyPath::top_level("capture.slot");
    if lookup.is_set(&slot) {
        let problem = "cannot be combined with `[outboxes]`, because capture needs a replication slot per database; \
                       run a separate relay for each captured outbox";
        problems.push(lookup.problem(&slot, problem));
    }

    let limit = KeyPath::top_level("database.max_connections");
    if lookup.is_set(&limit) {
        problems.push(lookup.problem(&limit, "does not apply with `[outboxes]`; set `outboxes.max_connections`"));
    }
}

/// Returns one way to discover outboxes for each of `schemas`, `databases` and `query` that is set.
fn read_discoveries(section: &Section<'_>, database: &PgConfig, problems: &mut Vec<InvalidInput>) -> Vec<Discovery> {
    let mut discoveries = Vec::new();

    if let Some(Value::Patterns(patterns)) = section.value("schemas") {
        for pattern in &patterns {
            if let Err(error) = SchemaName::new(pattern.as_str()) {
                problems.push(section.problem("schemas", error.to_string()));
            }
        }
        discoveries.push(Discovery::schemas(database.clone(), patterns));
    }

    if let Some(json) = read_databases(section, database, problems) {
        let database = database.clone();
        discoveries.push(Discovery::callback(move || std::future::ready(parse_databases(&database, &json.current()))));
    }

    if let Some(sql) = section.text("query") {
        discoveries.push(Discovery::query(database.clone(), sql));
    }
    discoveries
}

/// Returns the source of the JSON object in `databases`, if that key is set.
fn read_databases(
    section: &Section<'_>,
    database: &PgConfig,
    problems: &mut Vec<InvalidInput>,
) -> Option<SecretSource> {
    // The content of `databases_file` can change while the relay runs, so it is not validated here. An invalid entry in
    // it later fails only that one outbox.
    if let Some(file) = section.source("databases") {
        return Some(file);
    }

    let json = section.text("databases")?;
    for (name, config) in parse_databases(database, &json).unwrap_or_default() {
        if let Err(error) = config.connect_options() {
            // The name and the connection string may have been swapped.
            let shown = if name.contains([':', '=']) { "***" } else { &name };
            problems.push(section.problem("databases", format!("`{}`: {}", shown.escape_debug(), error.problem)));
        }
    }
    Some(SecretSource::new(move || json.clone()))
}

/// Combines each named connection string with the other settings of `[database]`.
fn parse_databases(database: &PgConfig, json: &str) -> Result<Vec<(String, PgConfig)>, String> {
    let urls = parse_table(json).map_err(|problem| format!("outboxes.databases_file: {problem}"))?;

    let mut outboxes = Vec::new();
    for (name, url) in urls {
        let mut config = PgConfig::new(url).with_schema(database.schema.clone());
        config.ca_file.clone_from(&database.ca_file);
        config.password_source.clone_from(&database.password_source);
        outboxes.push((name, config));
    }
    Ok(outboxes)
}

/// Warns about keys that are set but have no effect with `[outboxes]`.
fn warnings(lookup: &Lookup<'_>) -> Vec<String> {
    let mut warnings = Vec::new();

    let relay = Section::new(lookup, "relay");
    if relay.is_set("crash_detection") && relay.is_on("crash_detection") {
        warnings.push("relay.crash_detection has no effect with `[outboxes]`; a takeover waits for `lease`".to_owned());
    }

    if has_own_urls(lookup) {
        warnings.extend(unused_url(lookup, "database.url"));
    }
    if Section::new(lookup, "outboxes").is_set("databases") {
        warnings.extend(unused_url(lookup, "admin.database_url"));
    }
    warnings
}

/// Returns a warning if the key is set.
fn unused_url(lookup: &Lookup<'_>, key: &str) -> Option<String> {
    if !lookup.is_set(&KeyPath::top_level(key)) {
        return None;
    }

    Some(format!(
        "{key} is not used for `outboxes.databases`; migrations and admin commands log in with each outbox's own URL"
    ))
}
