//! Capture and Debezium produce the same Kafka records from the same rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krafka::consumer::ConsumerRecord;

use super::fixture::Fixture;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::header;

const STRING_CONVERTER: &str = "org.apache.kafka.connect.storage.StringConverter";
const JSON_CONVERTER: &str = "org.apache.kafka.connect.json.JsonConverter";
const BYTES_CONVERTER: &str = "io.debezium.converters.BinaryDataConverter";

const KEYS: [&str; 6] = ["42", "order-7", r#"a"b\c/d"#, "ключ😀", "tab\tnewline\n\u{1f}", " padded "];

/// A source table, which gets one row for each combination of key and payload.
struct Table {
    name: &'static str,
    id_type: &'static str,
    payload_type: &'static str,
    /// The payloads, as SQL expressions.
    payloads: &'static [&'static str],
}

const TABLES: [Table; 4] = [
    Table {
        name: "uuid_jsonb",
        id_type: "uuid DEFAULT gen_random_uuid()",
        payload_type: "jsonb",
        payloads: &[
            r#"'{"total":1.10,"note":"ü😀\n\"","x":[null]}'"#,
            "'null'",
            "to_jsonb(repeat('x', 20000))",
            "NULL",
        ],
    },
    Table { name: "serial_json", id_type: "bigserial", payload_type: "json", payloads: &["' [1,\n\t2e3 ] '", "NULL"] },
    Table {
        name: "text_text",
        id_type: "text DEFAULT 'évt ' || gen_random_uuid()",
        payload_type: "text",
        payloads: &[r#"'plain "text"'"#, "''", "' \n'", "NULL"],
    },
    Table {
        name: "uppercase_bytea",
        id_type: "char(36) DEFAULT upper(gen_random_uuid()::text)",
        payload_type: "bytea",
        payloads: &[r"'\xff00fbfe'", "''", "NULL"],
    },
];

impl Table {
    fn create(&self) -> String {
        let Self { name, id_type, payload_type, .. } = self;
        format!(
            "CREATE TABLE {name} (
               id {id_type} PRIMARY KEY, aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
               type varchar(255) NOT NULL DEFAULT 'Placed', payload {payload_type},
               tenant_id text, version integer, urgent boolean, note text);"
        )
    }

    fn mapping(&self) -> String {
        format!(
            "[[capture.table]]
             name = 'public.{}'
             header_columns = {{ tenant = 'tenant_id', version = 'version', urgent = 'urgent', note = 'note' }}
             tombstone_on_empty = true\n",
            self.name
        )
    }

    fn insert_and_delete(&self, aggregate_type: &str) -> String {
        let (name, mut rows) = (self.name, Vec::new());
        for (index, key) in KEYS.iter().enumerate() {
            let row = |payload| format!("('{aggregate_type}', '{key}', {payload}, '{key}', {index}, {index} > 2)");
            rows.extend(self.payloads.iter().map(row));
        }
        format!(
            "INSERT INTO {name} (aggregatetype, aggregateid, payload, tenant_id, version, urgent) VALUES {};
             DELETE FROM {name}",
            rows.join(", ")
        )
    }
}

#[derive(Debug, PartialEq)]
struct Content {
    partition: i32,
    key: Option<Bytes>,
    value: Option<Bytes>,
    headers: BTreeSet<(String, Bytes)>,
}

/// Indexes records by their `id` header, leaving out the differences that the migration guide lists.
fn by_id(records: &[ConsumerRecord]) -> BTreeMap<String, Content> {
    let is_compared = |name: &str| {
        !name.starts_with("__debezium.context.")
            && !["content-type", "outbox-id", "outbox-null-payload"].contains(&name)
    };
    let entry = |record: &ConsumerRecord| {
        let headers = record.headers.iter().filter(|(name, _)| is_compared(name));
        let headers = headers.filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect();
        let (key, value) = (record.key.clone(), record.value.clone());
        (header(record, "id").unwrap(), Content { partition: record.partition, key, value, headers })
    };
    records.iter().map(entry).collect()
}

async fn compare(converter: &str, connect_class: &str, schemas: &str) {
    let (schema, mappings) = (TABLES.map(|table| table.create()), TABLES.map(|table| table.mapping()));
    let mut fixture = Fixture::new(&schema.concat(), &mappings.concat()).await;
    let connectors = TABLES.map(|table| {
        // Binary payloads need `BinaryDataConverter`, because `StringConverter` would print the Java object instead of
        // its bytes.
        let is_binary = connect_class == STRING_CONVERTER && table.payload_type == "bytea";
        let placement = "type:header:eventType,tenant_id:header:tenant,version:header,urgent:header,note:header";
        fixture
            .connector(table.name)
            .with("key.converter", connect_class)
            .with("key.converter.schemas.enable", schemas)
            .with("value.converter", if is_binary { BYTES_CONVERTER } else { connect_class })
            .with("value.converter.schemas.enable", schemas)
            .with("transforms.outbox.route.tombstone.on.empty.payload", "true")
            .with("transforms.outbox.table.fields.additional.placement", placement)
    });
    fixture.wal("init");
    for table in TABLES {
        fixture.db.psql(&table.insert_and_delete(&fixture.aggregate_type));
    }
    let rows: usize = TABLES.iter().map(|table| table.payloads.len() * KEYS.len()).sum();

    let _debezium = fixture.start_debezium(&connectors);
    let config = (fixture.relay.clone())
        .with("route.0.kafka.key_converter", converter)
        .with("route.0.kafka.value_converter", converter)
        .with("route.0.kafka.id_header", "outbox-id")
        .with("route.0.kafka.tombstone_header", "outbox-null-payload");
    let _relay = config.start().await;
    fixture.drain().await;
    until("Debezium has published", || async { fixture.published().await.debezium.len() >= rows }).await;

    let published = fixture.published().await;
    assert_eq!((published.relay.len(), published.debezium.len()), (rows, rows));
    let (actual, expected) = (by_id(&published.relay), by_id(&published.debezium));
    assert_eq!(expected.len(), rows);
    for (id, content) in &expected {
        assert_eq!(actual.get(id), Some(content), "event {id}");
    }
    assert!(expected.values().any(|content| content.value.is_none()), "no tombstone was compared");
    let partitions: BTreeSet<_> = expected.values().map(|content| content.partition).collect();
    assert!(partitions.len() > 1, "the keys must span partitions");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium and runs Kafka Connect"]
async fn capture_matches_debezium_with_string_converter() {
    compare("string", STRING_CONVERTER, "false").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium and runs Kafka Connect"]
async fn capture_matches_debezium_with_json_converter() {
    compare("json", JSON_CONVERTER, "false").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium and runs Kafka Connect"]
async fn capture_matches_debezium_with_json_converter_and_schemas() {
    compare("json-with-schema", JSON_CONVERTER, "true").await;
}
