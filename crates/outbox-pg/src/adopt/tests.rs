//! Tests of inference from table definitions.

use super::cutover::OldRelay;
use super::marker;
use super::proposal::{Proposal, check};
use super::table::{Column, Table};
use crate::wal::{Field, FieldSource, RowFilter};

const MODULITH: &str = "id:uuid listener_id event_type serialized_event publication_date:timestamptz \
    completion_date:timestamptz?";

/// Builds a table from `name:type` pairs. The default type is text, `?` allows NULL, and the first column is the key.
fn table(columns: &str) -> Table {
    let column = |text: &str| {
        let definition = text.trim_end_matches('?');
        let (name, base_type) = definition.split_once(':').unwrap_or((definition, "text"));
        let category = match base_type {
            "text" => 'S',
            "int8" => 'N',
            _ => 'U',
        };
        Column {
            name: name.to_owned(),
            base_type_oid: 0,
            base_type: base_type.to_owned(),
            category,
            not_null: !text.ends_with('?'),
            default: None,
            is_generated: false,
        }
    };
    let columns: Vec<Column> = columns.split(' ').map(column).collect();
    let primary_key = vec![columns[0].name.clone()];
    Table { schema: "public".to_owned(), name: "t".to_owned(), columns, primary_key, is_partitioned: false }
}

fn infer(columns: &str) -> Proposal {
    Proposal::infer(&table(columns), &[])
}

fn has_note(proposal: &Proposal, text: &str) -> bool {
    proposal.notes.iter().any(|note| note.contains(text))
}

#[test]
fn known_shapes_get_complete_mappings() {
    let check_shape = |shape: &str, columns: &str, line: &str| {
        let table = table(columns);
        let proposal = Proposal::infer(&table, &["listener".to_owned()]);
        assert!(proposal.shape.unwrap().contains(shape), "{shape}: {proposal:?}");
        assert!(proposal.unresolved.is_empty() && !proposal.mapping.unordered, "{proposal:?}");
        assert_eq!(check(&table, &proposal.mapping), Ok(()));
        assert!(proposal.to_toml().lines().any(|found| found == line), "{}", proposal.to_toml());
    };
    let debezium = "id:uuid aggregatetype aggregateid type payload:jsonb?";
    let polling = "id:int8 aggregate_type aggregate_id event_type payload:jsonb";
    check_shape("Debezium", debezium, r#"event_type = "type""#);
    check_shape(
        "Quarkus",
        &format!("{debezium} timestamp:timestamp tracingspancontext?"),
        r#"trace_context = "tracingspancontext""#,
    );
    check_shape(
        "Prisma",
        "id aggregateType aggregateId eventType payload:jsonb createdAt:timestamp",
        r#"created_at = "createdAt""#,
    );
    check_shape("processed_at", &format!("{polling} processed_at:timestamptz?"), r#"event_id = "id""#);
    check_shape("status", &format!("{polling} status available_at:timestamptz"), r#"due_at = "available_at""#);
    check_shape(
        "Eventuate",
        "id destination headers payload published:int8? creation_time:int8?",
        r#"created_at = { column = "creation_time", epoch = "milliseconds" }"#,
    );
    check_shape(
        "MassTransit",
        "SequenceNumber:int8 SentTime:timestamptz MessageId:uuid ContentType Body CorrelationId:uuid?",
        r#"event_type = { column = "Body", path = ["messageType", 0] }"#,
    );
    check_shape(
        "CAP",
        "Id:int8 Name Content? Added:timestamp StatusName",
        r#"payload = { column = "Content", path = ["Value"] }"#,
    );
    check_shape("Modulith", MODULITH, r#"filter = { column = "listener_id", equals = "listener" }"#);
    check_shape(
        "Watermill",
        "offset:int8 uuid created_at:timestamp payload:json? metadata:json?",
        r#"event_id = "uuid""#,
    );
    check_shape(
        "Symfony",
        "id:int8 body headers queue_name created_at:timestamp available_at:timestamp",
        r#"due_at = "available_at""#,
    );
    check_shape(
        "Wolverine",
        "id:uuid owner_id:int8 destination body:bytea message_type",
        r#"aggregate_id = { value = "all" }"#,
    );
}

#[test]
fn synonyms_match_in_snake_case_and_camel_case() {
    for columns in [
        "message_id entity_type entity_id event_name event_data:jsonb occurred_at:timestamptz",
        "messageId entityType entityId eventName eventData:jsonb occurredAt:timestamptz",
    ] {
        let proposal = infer(columns);
        assert_eq!((proposal.shape, proposal.notes.len()), (None, 0), "{proposal:?}");
        for (field, column) in Field::ALL.into_iter().zip(table(columns).columns) {
            assert_eq!(proposal.mapping.source(field), Some(FieldSource::column(column.name)));
        }
    }
}

#[test]
fn event_id_prefers_a_column_that_cannot_be_null() {
    assert_eq!(infer("id:int8 event_id:uuid").mapping.event_id, "event_id");
    assert_eq!(infer("seq:int8 event_id:uuid?").mapping.event_id, "seq");
}

#[test]
fn unresolved_fields_are_commented_out_and_refused_by_name() {
    let columns = "id:uuid type payload:oid created_at:int8";
    let proposal = infer(columns);
    assert_eq!(proposal.unresolved, ["aggregate_type", "aggregate_id", "payload"]);
    assert!(proposal.to_toml().contains("\n# aggregate_id = ") && !proposal.to_toml().contains("\naggregate_id"));
    assert!(has_note(&proposal, "has type oid") && has_note(&proposal, "epoch"), "{proposal:?}");
    assert!(check(&table(columns), &proposal.mapping).unwrap_err().contains("aggregate_id: public.t has no column"));
}

#[test]
fn modulith_gets_a_filter_only_for_a_single_listener() {
    let listeners = ["a".to_owned(), "b".to_owned()];
    let with = |count: usize| Proposal::infer(&table(MODULITH), &listeners[..count]);
    assert_eq!(with(1).mapping.filter, Some(RowFilter::new("listener_id", ["a"])));
    assert_eq!([with(0).unresolved, with(2).unresolved], [["filter"], ["filter"]]);
    for text in [r#"["a", "b"]"#, "unordered = true", "right after commit"] {
        assert!(has_note(&with(2), text), "{text}");
    }
}

#[test]
fn old_relay_is_inferred_only_when_certain() {
    let Some(OldRelay::Marks { published, pending }) = marker::infer(&table("id sentAt:timestamp?")) else {
        panic!("sentAt is a marker");
    };
    assert_eq!(published, [("sentAt".to_owned(), "now".to_owned())]);
    assert_eq!(pending, [("sentAt".to_owned(), None)]);
    for columns in [
        "id payload",
        "id sent_at:timestamptz",
        "id sent_at:timestamptz? status",
        "id sent_at:timestamptz? processed_at:timestamptz?",
        MODULITH,
    ] {
        assert!(marker::infer(&table(columns)).is_none(), "{columns}");
    }
}

#[test]
fn pending_value_is_never_null_for_a_not_null_column() {
    let table = table("id status sent_at:timestamptz?");
    assert_eq!(marker::initial_value(&table, "sent_at"), Ok(None));
    assert!(marker::initial_value(&table, "status").unwrap_err().contains("--pending"));
}
