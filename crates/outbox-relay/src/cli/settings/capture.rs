//! Parses the `[[capture.table]]` entries, which arrive as a JSON array whether a file or a variable set them.

use outbox_pg::wal::TableMapping;

pub(super) fn parse_tables(json: &str) -> Result<Vec<TableMapping>, String> {
    let entries: Vec<serde_json::Map<_, _>> = serde_json::from_str(json)
        .map_err(|_| "must be a list of tables: write `[[capture.table]]`, or a JSON array of objects")?;
    let parse = |(index, entry)| {
        serde_path_to_error::deserialize(serde_json::Value::Object(entry))
            .map_err(|error| format!("entry {index}: {error}"))
    };
    entries.into_iter().enumerate().map(parse).collect()
}
