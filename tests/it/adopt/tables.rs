//! `adopt` proposes the right mapping for the outbox tables of ordinary applications.
//!
//! Each file in `tables` has the shape of a table in a public repository, with invented rows. Its header gives the
//! model-labelled answers: for each field the acceptable sources, where `none` stands for a constant or no mapping.

use std::collections::BTreeMap;
use std::fs;

use outbox_fixtures::tier::workload;
use serde_json::Value;

use super::fixture::Fixture;

const FIELDS: [&str; 7] =
    ["event_id", "aggregate_type", "aggregate_id", "event_type", "payload", "created_at", "due_at"];

/// Returns a field's first source in the notation of the headers.
fn source(mapping: &str, field: &str) -> String {
    let Some(value) = mapping.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(" = ")) else {
        return "none".to_owned();
    };
    if value.starts_with("{ value") {
        return "none".to_owned();
    }
    value
        .split("fallback")
        .next()
        .unwrap()
        .split(", epoch")
        .next()
        .unwrap()
        .split('"')
        .skip(1)
        .step_by(2)
        .collect::<Vec<_>>()
        .join(".")
}

/// Returns what is wrong with the proposal for a table and, if `runs_scripts` is set, with its cut-over and rollback.
fn mistakes(fixture: &Fixture, sql: &str, runs_scripts: bool) -> Vec<String> {
    let header: BTreeMap<&str, &str> =
        sql.lines().filter_map(|line| line.strip_prefix("-- ")?.split_once(": ")).collect();
    let table = header["table"];
    fixture
        .apply(&format!("SET client_min_messages = warning; DROP SCHEMA public CASCADE; CREATE SCHEMA public; {sql}"));
    let proposal: Value = fixture.adopt(table, "", &["--output", "json"]).parse().unwrap();
    let mapping = proposal["mapping"].as_str().unwrap();
    let mut mistakes = Vec::new();
    for field in FIELDS {
        let found = source(mapping, field);
        if !header[field].split(" | ").any(|expected| expected == found) {
            mistakes.push(format!("{field} is {found} ({}), not {}", proposal["evidence"][field], header[field]));
        }
    }
    let samples = proposal["samples"].as_array().unwrap();
    if samples.is_empty()
        || samples.iter().any(|sample| !sample["defect"].is_null())
        || proposal["unresolved"][0].is_string()
    {
        mistakes.push(format!("incomplete: {proposal}"));
    }
    if !runs_scripts {
        return mistakes;
    }

    let options: Vec<&str> = header["old_relay"].split(' ').collect();
    let explicit = fixture.try_adopt(table, "", &[&["--sql=cutover"], &options[..]].concat());
    if let Ok(inferred) = fixture.try_adopt(table, "", &["--sql=cutover"])
        && Ok(inferred) != explicit
    {
        mistakes.push(format!("inferred {} instead of {options:?}", proposal["old_relays"]));
    }
    match explicit.and_then(|script| fixture.try_apply(&script)) {
        Ok(()) => fixture.apply(&fixture.adopt(table, "", &[&["--sql=rollback"], &options[..]].concat())),
        Err(error) => mistakes.push(error),
    }
    mistakes
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_of_ordinary_applications_get_the_right_mapping() {
    let fixture = Fixture::shared("adopt_tables");
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/it/adopt/tables")).unwrap();
    let mut files: Vec<fs::DirEntry> = files.map(Result::unwrap).collect();
    files.sort_by_key(fs::DirEntry::file_name);
    let tables_per_cut_over: usize = workload(7, 7, 1);
    let mut results = BTreeMap::new();
    for (index, file) in files.iter().enumerate() {
        let sql = fs::read_to_string(file.path()).unwrap();
        results.insert(file.file_name(), mistakes(&fixture, &sql, index.is_multiple_of(tables_per_cut_over)));
    }
    assert_eq!(results.len(), 20);
    results.retain(|_, mistakes| !mistakes.is_empty());
    // Neither names nor rows show the aggregate of these two. A constant keeps their order, and is marked as a guess.
    assert!(results.keys().eq(["flyway_owner_key_delete.sql", "prisma_payload_only.sql"]), "{results:#?}");
    let is_marked = |mistake: &String| mistake.starts_with("aggregate_id is none (\"CHECK: a constant");
    assert!(results.values().flatten().all(is_marked), "{results:#?}");
}
