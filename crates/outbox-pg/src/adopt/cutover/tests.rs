//! Keeps the rendered example current, so that a change to a template shows as a change to a real script.

use super::*;
use crate::adopt::table::Column;
use crate::wal::{Field, FieldSource};

#[test]
fn example_script_is_up_to_date() {
    let columns = [
        ("id", "uuid", 'U'),
        ("aggregatetype", "text", 'S'),
        ("aggregateid", "text", 'S'),
        ("type", "text", 'S'),
        ("payload", "jsonb", 'U'),
        ("created_at", "timestamptz", 'D'),
        ("published_at", "timestamptz", 'D'),
    ];
    let columns = columns.map(|(name, base_type, category)| Column {
        name: name.to_owned(),
        base_type: base_type.to_owned(),
        category,
        not_null: name != "published_at",
        ..Column::default()
    });
    let table = Table {
        schema: "public".to_owned(),
        name: "outbox_events".to_owned(),
        columns: columns.into(),
        primary_key: vec!["id".to_owned()],
        ..Table::default()
    };
    let mapping =
        TableMapping::new("public.outbox_events").with_source(Field::CreatedAt, FieldSource::column("created_at"));
    let old = OldRelay::Marks {
        published: vec![("published_at".to_owned(), "now".to_owned())],
        pending: vec![("published_at".to_owned(), None)],
    };
    let script = Cutover::new(&SchemaName::default(), &table, &mapping, &old, ForwardAt::Commit).unwrap().document();

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cutover-example.sql");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &script).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        written == script,
        "docs/reference/cutover-example.sql is out of date: run this test once with UPDATE_DOCS=1"
    );
}
