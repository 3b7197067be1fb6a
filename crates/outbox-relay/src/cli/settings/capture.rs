//! The `[capture]` and `[wal]` sections.

use std::time::Duration;

use outbox_core::SecretSource;
use outbox_pg::PgConfig;
use outbox_pg::wal::{CaptureConfig, TableMapping};

use super::lookup::Lookup;
use super::section::Section;
use crate::admin::failure::problem::InvalidInput;

/// Reads `[capture]`. Returns `None` if it has no slot, or if its tables are invalid.
pub(super) fn read(
    lookup: &Lookup<'_>,
    wal_url: Option<SecretSource>,
    problems: &mut Vec<InvalidInput>,
) -> Option<CaptureConfig> {
    let section = Section::new(lookup, "capture");
    let has_any_key = lookup.values.keys().any(|path| path.key.starts_with("capture."));
    if has_any_key && !section.is_set("slot") {
        problems.push(section.missing("slot", "app_outbox"));
    }

    let mut config = CaptureConfig::new(section.text("slot")?);
    config.url = wal_url;
    config.message_prefix = section.text("message_prefix");
    config.public_messages = section.is_on("public_messages");
    if let Some(events) = section.number("batch_size") {
        config.batch_size = events.try_into().unwrap_or(usize::MAX);
    }
    if let Some(bytes) = section.size("max_batch_bytes") {
        config.max_batch_bytes = bytes;
    }
    if let Some(interval) = section.duration("idle_checkpoint") {
        config.idle_checkpoint = interval;
    }
    if let Some(json) = section.text("table") {
        config.tables = section.ok_or_report("table", parse_tables(&json), problems)?;
    }

    if let Err(error) = config.validate() {
        problems.push(section.invalid_field(error));
    }

    // Capture uses `relay.lease`, which is validated with the routes. Capture also derives PostgreSQL timeouts from it,
    // so clamp it to a value that those settings accept.
    if let Some(lease) = Section::new(lookup, "relay").duration("lease") {
        config.lease = lease.min(Duration::from_hours(24));
    }
    Some(config)
}

pub(super) fn read_wal_url(lookup: &Lookup<'_>, problems: &mut Vec<InvalidInput>) -> Option<SecretSource> {
    let section = Section::new(lookup, "wal");
    let url = section.text("url")?;
    if let Err(error) = PgConfig::new(&url).connect_options() {
        problems.push(section.problem("url", error.problem));
    }

    match section.source("url") {
        Some(file) => Some(file),
        None => Some(SecretSource::new(move || url.clone())),
    }
}

/// Parses the `[[capture.table]]` entries, which arrive as a JSON array whether a file or a variable set them.
fn parse_tables(json: &str) -> Result<Vec<TableMapping>, String> {
    let entries: Vec<serde_json::Map<_, _>> = serde_json::from_str(json)
        .map_err(|_| "must be a list of tables: write `[[capture.table]]`, or a JSON array of objects")?;

    let mut tables = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let table = serde_path_to_error::deserialize(serde_json::Value::Object(entry))
            .map_err(|error| format!("entry {index}: {error}"))?;
        tables.push(table);
    }
    Ok(tables)
}
