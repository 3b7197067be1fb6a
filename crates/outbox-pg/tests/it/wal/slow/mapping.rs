//! Tests of how captured rows and logical messages are mapped to events, and of their order.

use outbox_fixtures::wait::until;
use outbox_pg::operator::Operator;
use outbox_pg::wal::{Epoch, Field, FieldSource, RowFilter, Start, TableMapping};
use sqlx::Executor as _;

use crate::wal::fixture::{Fixture, TABLE, insert, logical};

#[tokio::test]
async fn committed_inserts_are_copied_in_commit_order() {
    let ddl = format!(
        "{TABLE} PARTITION BY LIST (type); CREATE TABLE rest PARTITION OF outboxevent DEFAULT; {}",
        insert("old")
    );
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.config.batch_size = 2;
    pg.init().await;
    let _capture = pg.capture();

    pg.sql(&format!(
        "CREATE TABLE added PARTITION OF outboxevent FOR VALUES IN ('partition'); {}",
        insert("partition")
    ))
    .await;
    let mut slow = pg.session(&format!("BEGIN; {}", insert("slow"))).await;
    pg.sql(&format!("BEGIN; {} PREPARE TRANSACTION 'p'", insert("prepared"))).await;
    pg.sql(&format!("{} UPDATE outboxevent SET payload = '1'; DELETE FROM outboxevent", insert("deleted"))).await;
    pg.sql(&format!("BEGIN; {} ROLLBACK", insert("aborted"))).await;
    pg.sql(&format!("BEGIN; SAVEPOINT s; {} ROLLBACK TO s; {} COMMIT", insert("undone"), insert("kept"))).await;
    slow.execute("COMMIT").await.unwrap();
    let mut copy = slow.copy_in_raw("COPY outboxevent (type) FROM STDIN").await.unwrap();
    copy.send(&b"c1\nc2\nc3\n"[..]).await.unwrap();
    copy.finish().await.unwrap();
    pg.sql("COMMIT PREPARED 'p'").await;
    pg.sql("INSERT INTO outboxevent (type, payload) VALUES ('large', to_jsonb(repeat('ż', 5000000)))").await;

    pg.expect("partition deleted kept slow c1 c2 c3 prepared large").await;
    let identical = "SELECT count(*) FROM outbox.events e JOIN outboxevent s ON s.id = e.event_id
        WHERE s.payload::text = e.payload::text AND e.headers IS NULL AND e.created_at BETWEEN pg_postmaster_start_time() AND now()";
    assert_eq!(pg.sql(identical).await, "7");
}

#[tokio::test]
async fn captured_values_do_not_depend_on_the_timezone_datestyle_or_bytea_output_of_the_role() {
    let ddl = r#"CREATE DOMAIN blob AS bytea;
        CREATE TABLE "Odd ""T" (n serial, a text, k int, t text, body text, at timestamp, h jsonb, tenant int);
        CREATE TABLE blobs (id text, aggregatetype text, aggregateid text, type text, payload blob, mime text);
        ALTER ROLE postgres SET bytea_output = 'escape'; ALTER ROLE postgres SET timezone = 'Asia/Tokyo';
        ALTER ROLE postgres SET datestyle = 'SQL, DMY'"#;
    let mut pg = Fixture::with(logical(), ddl).await;
    let odd = TableMapping::new("public.Odd \"T").with_event_id("n").with_aggregate_type("a").with_aggregate_id("k");
    let odd =
        odd.with_event_type("t").with_payload("body").with_created_at("at").with_time_zone("UTC").with_headers("h");
    let odd = odd.with_header_column("tenant", "tenant").with_tombstone_on_null(true);
    pg.config.tables = vec![odd, TableMapping::new("public.blobs").with_content_type("mime")];
    pg.init().await;
    let _capture = pg.capture();
    pg.sql(
        r#"INSERT INTO "Odd ""T" (a, k, t, body, at, h, tenant) VALUES
             ('o', 7, 'json', '{"a":  1.0}', '1970-01-02', '{"x": "y"}', 5), ('o', 7, 'text', 'hi', NULL, NULL, NULL),
             ('o', 7, 'null', NULL, NULL, NULL, NULL);
           INSERT INTO blobs VALUES ('1', 'o', '8', 'bytes', '\x00ff', 'image/png')"#,
    )
    .await;

    pg.expect("json text null bytes").await;
    let rows = "SELECT aggregate_id, payload, encode(payload_bytes, 'hex'), content_type, headers FROM outbox.events ORDER BY id";
    let expected = [
        r#"7|{"a":  1.0}|||{"outbox-id":"1","tenant":"5","x":"y"}"#,
        r#"7||6869|text/plain; charset=utf-8|{"outbox-id":"2"}"#,
        r#"7|null|||{"outbox-id":"3","outbox-null-payload":"true"}"#,
        r#"8||00ff|image/png|{"outbox-id":"1"}"#,
    ];
    assert_eq!(pg.sql(rows).await, expected.join("\n"));
    assert_eq!(pg.sql("SELECT extract(epoch FROM min(created_at))::int FROM outbox.events").await, "86400");
    assert_eq!(
        pg.sql("SELECT event_id FROM outbox.events WHERE event_type = 'bytes'").await,
        "9eb2054c-c6e4-84d0-b16c-ef54ca0b74e4"
    );
}

#[tokio::test]
async fn blank_payloads_and_boolean_headers_are_converted_as_by_the_event_router() {
    let ddl = "CREATE TABLE t (id serial, aggregatetype text DEFAULT 'o', aggregateid text DEFAULT '1', type text,
                               payload text, urgent boolean)";
    let mut pg = Fixture::with(logical(), ddl).await;
    let table = TableMapping::new("public.t").with_tombstone_on_empty(true).with_header_column("urgent", "urgent");
    pg.config.tables = vec![table];
    pg.init().await;
    let _capture = pg.capture();
    pg.sql("INSERT INTO t (type, payload, urgent) VALUES ('null', NULL, true), ('blank', ' ', NULL), ('text', ' x', false)").await;

    pg.expect("null blank text").await;
    let headers = "SELECT headers ->> 'outbox-null-payload', headers ->> 'urgent' FROM outbox.events ORDER BY id";
    assert_eq!(pg.sql(headers).await, "true|true\ntrue|\n|false");
}

#[tokio::test]
async fn logical_messages_are_captured_only_if_they_are_transactional_and_have_the_configured_prefix() {
    let mut pg = Fixture::with(logical(), "").await;
    pg.config.tables.clear();
    pg.config.message_prefix = Some("outbox".to_owned());
    pg.init().await;
    let _capture = pg.capture();
    pg.sql("SELECT pg_logical_emit_message(true, 'other', repeat('x', 2000000))").await;
    for (transactional, prefix, event_type, rest) in [
        (true, "outbox", "json", r#"'payload', '[1.0,  2]'::json, 'headers', '{"a":"b"}'::json"#),
        (false, "outbox", "untransactional", "'payload', 1"),
        (true, "outbox2", "foreign", "'payload', 1"),
        (true, "outbox", "bytes", "'payload', NULL, 'payload_bytes', encode(repeat('x', 100)::bytea, 'base64')"),
        (true, "outbox", "typo", "'paylod', 1"),
        (true, "outbox", "id", "'payload', NULL, 'event_id', md5('')::uuid"),
    ] {
        let json = format!(
            "json_build_object('aggregate_type', 'o', 'aggregate_id', 7, 'event_type', '{event_type}', {rest})"
        );
        pg.sql(&format!("SELECT pg_logical_emit_message({transactional}, '{prefix}', {json}::text)")).await;
    }
    pg.sql(r"SELECT pg_logical_emit_message(true, 'outbox', '\xff00'::bytea)").await;

    pg.expect("json bytes typo id invalid").await;
    let rows = "SELECT aggregate_id, payload, length(payload_bytes), event_id = md5('')::uuid,
                       coalesce(headers #>> '{outbox-defect,reason}', headers::text) FROM outbox.events ORDER BY id";
    let expected = [
        r#"7|[1.0,  2]||f|{"a":"b"}"#,
        "7||100|f|",
        r#"7||81|f|message: unknown key "paylod""#,
        "7|null||t|",
        "invalid||2|f|message: not a JSON object (line 1, column 1)",
    ];
    assert_eq!(pg.sql(rows).await, expected.join("\n"));
    assert_eq!(pg.sql("SELECT count(DISTINCT event_id) FROM outbox.events").await, "5");
}

#[tokio::test]
async fn invalid_rows_are_copied_in_order_as_defective_events() {
    let ddl = format!("{TABLE}; ALTER TABLE outboxevent ADD at timestamptz, ALTER payload TYPE text");
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.config.tables[0].created_at = Some("at".to_owned());
    pg.init().await;
    pg.sql(
        "INSERT INTO outboxevent (type, aggregateid, at, payload) VALUES
           ('a', '1', NULL, '1'), ('null', NULL, NULL, '2'), ('infinite', '1', 'infinity', '3'), ('b', '1', NULL, '4'),
           ('long', repeat('x', 256), NULL, '5'), ('deep', '1', NULL, repeat('[', 200000) || repeat(']', 200000)),
           ('c', '1', NULL, '6')",
    )
    .await;
    let capture = pg.capture();

    pg.expect("a null infinite b long deep c").await;
    let defects = "SELECT aggregate_id, left(convert_from(payload_bytes, 'UTF8')::json ->> 'payload', 1),
                          substring(headers #>> '{outbox-defect,reason}' FROM 'aggregate_id|created_at|stack depth')
                     FROM outbox.events WHERE headers IS NOT NULL ORDER BY id";
    assert_eq!(
        pg.sql(defects).await,
        "invalid|2|aggregate_id\n1|3|created_at\ninvalid|5|aggregate_id\n1|[|stack depth"
    );
    until("the counters", async || (capture.health.events(), capture.health.defects()) == (7, 4)).await;
}

#[tokio::test]
async fn column_renamed_mid_transaction_halts_capture_which_resumes_without_loss() {
    let mut pg = Fixture::initialized().await;
    pg.sql(&format!("{} ALTER TABLE outboxevent RENAME payload TO body; {}", insert("before"), insert("after"))).await;
    pg.capture().halts_with("has no column \"payload\"").await;
    assert_eq!(pg.event_types().await, "before");

    pg.config.tables[0].payload = "body".to_owned();
    let _capture = pg.capture();
    pg.expect("before after").await;
}

#[tokio::test]
async fn table_added_to_the_publication_halts_capture_until_it_is_mapped() {
    let mut pg = Fixture::initialized().await;
    pg.sql("CREATE TABLE second (LIKE outboxevent INCLUDING ALL); ALTER PUBLICATION app ADD TABLE second").await;
    pg.sql(&format!("{} INSERT INTO second (type) VALUES ('b'); {}", insert("a"), insert("c"))).await;
    let error = pg.admin().accept(&Operator::default()).await.unwrap_err().to_string();
    assert!(error.contains("public.second is published but not mapped"), "{error}");
    pg.admin().force_accept(&Operator::default()).await.unwrap();
    pg.capture().halts_with("public.second is published but not mapped").await;
    assert_eq!(pg.event_types().await, "a");

    pg.config.tables.push(TableMapping::new("public.second"));
    let _capture = pg.capture();
    pg.expect("a b c").await;
}

#[tokio::test]
async fn missing_header_column_is_tolerated_only_in_rows_written_before_it_was_added() {
    let mut pg = Fixture::initialized().await;
    pg.sql(&insert("older")).await;
    pg.sql(&format!("ALTER TABLE outboxevent ADD tenant text DEFAULT 'a'; {}", insert("newer"))).await;
    pg.config.tables = vec![TableMapping::new("public.outboxevent").with_header_column("tenant", "tenant")];
    let capture = pg.capture();
    pg.expect("older newer").await;
    assert_eq!(pg.sql("SELECT headers ->> 'tenant' FROM outbox.events ORDER BY id").await, "\na");

    pg.sql(&format!("ALTER TABLE outboxevent RENAME tenant TO customer; {}", insert("renamed"))).await;
    capture.halts_with("has no column \"tenant\"").await;
    drop(capture);
    pg.capture().halts_with("has no column \"tenant\"").await;
    assert_eq!(pg.event_types().await, "older newer");
}

#[tokio::test]
async fn backfill_and_streaming_convert_domain_types_blank_headers_and_content_types_alike() {
    let ddl = "CREATE DOMAIN flag AS boolean; CREATE DOMAIN document AS json;
        CREATE TABLE t (id uuid DEFAULT gen_random_uuid(), n serial, aggregatetype text DEFAULT 'o',
                        aggregateid text DEFAULT '1', type text, payload document, mime text, h text, urgent flag)";
    let rows = "INSERT INTO t (type, payload, mime, h, urgent) VALUES
        ('vendor', '{}', 'application/vnd.masstransit+json', '', true), ('csv', '7', 'text/csv', ' ', false),
        ('json', '7', 'application/json', NULL, NULL), ('empty', '7', '', NULL, NULL)";
    let mut pg = Fixture::with(logical(), &format!("{ddl}; {rows}")).await;
    let table = TableMapping::new("public.t").with_content_type("mime").with_headers("h");
    pg.config.tables = vec![table.with_header_column("urgent", "urgent")];
    pg.publish().await;
    let start = Start::Backfill { order_by: "n".to_owned(), since: None };
    assert_eq!(pg.admin().init(&start, &Operator::default(), drop).await, Ok(Some(4)));
    let _capture = pg.capture();
    pg.sql(rows).await;
    pg.caught_up().await;

    let copied = "SELECT payload, convert_from(payload_bytes, 'UTF8'), content_type, headers ->> 'urgent'
                    FROM outbox.events ORDER BY id";
    let expected = "|{}|application/vnd.masstransit+json|true\n|7|text/csv|false\n7||application/json|\n7|||";
    assert_eq!(pg.sql(copied).await, [expected, expected].join("\n"));
}

/// Large batches are written with `COPY` and small ones with `INSERT`.
#[tokio::test]
async fn capture_stores_the_same_values_whether_it_writes_with_copy_or_insert() {
    let ddl = "CREATE TABLE source (n int, aggregatetype text, aggregateid text, type text, payload text,
                                    id uuid DEFAULT gen_random_uuid(), at text, h json)";
    let rows = r#"INSERT INTO source (n, aggregatetype, aggregateid, type, payload, at, h)
        SELECT n, 'order', (ARRAY[E'a\tb\nc\rd', '\N', '\.', 'ż\'])[1 + n % 4], 'e' || n,
               CASE WHEN n % 50 = 0 THEN E'not\tJSON' ELSE E'{"a":\n\t"\\\\N\\n"}' END,
               CASE WHEN n = 777 THEN 'never' WHEN n % 2 = 0 THEN '2001-02-03 04:05:06.7+02' END, '{"k": "\\"}'
          FROM generate_series(1, 1000) AS n ORDER BY n"#;
    let stored = "SELECT aggregate_id, event_type, events.payload, payload_bytes, content_type, headers,
                         CASE WHEN created_at BETWEEN pg_postmaster_start_time() AND now() THEN NULL ELSE created_at END
                    FROM outbox.events JOIN source ON source.id = event_id ORDER BY events.id";
    let mut results = Vec::new();
    for batch_size in [1_000, 100] {
        let mut pg = Fixture::with(logical(), ddl).await;
        pg.config.tables =
            vec![TableMapping::new("public.source").with_created_at("at").with_time_zone("UTC").with_headers("h")];
        pg.config.batch_size = batch_size;
        pg.init().await;
        pg.sql(
            "CREATE TABLE statements (query text);
             CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql
               AS 'BEGIN INSERT INTO public.statements VALUES (current_query()); RETURN NULL; END';
             CREATE TRIGGER log AFTER INSERT ON outbox.events FOR EACH STATEMENT EXECUTE FUNCTION log()",
        )
        .await;
        pg.sql(rows).await;
        let _capture = pg.capture();
        pg.until("outbox.events HAVING count(*) = 1000").await;
        let used_copy = pg.sql("SELECT bool_or(query LIKE '%FROM STDIN%') FROM statements").await;
        assert_eq!(used_copy == "t", batch_size == 1_000);
        assert_eq!(pg.sql("SELECT event_type FROM outbox.events WHERE headers::text LIKE '%defect%'").await, "e777");
        results.push(pg.sql(stored).await);
    }
    assert_eq!(results[0], results[1]);
}

#[tokio::test]
async fn rows_that_do_not_fit_their_sources_become_defects_that_name_the_field() {
    let ddl = "CREATE TABLE t (id serial, type text, body text, at numeric DEFAULT 86400000.5, due text)";
    let mut pg = Fixture::with(logical(), ddl).await;
    let table = TableMapping::new("public.t")
        .with_source(Field::AggregateType, FieldSource::value("order"))
        .with_source(Field::AggregateId, FieldSource::member("body", ["key"]).or(FieldSource::column("id")))
        .with_source(Field::Payload, FieldSource::member("body", ["data"]))
        .with_source(Field::CreatedAt, FieldSource::column("at").with_epoch(Epoch::Milliseconds))
        .with_source(Field::DueAt, FieldSource::column("due"))
        .with_time_zone("UTC");
    pg.config.tables = vec![table];
    pg.init().await;
    let _capture = pg.capture();
    pg.sql(
        r#"INSERT INTO t (type, body, at, due) VALUES
             ('good', '{"key": "k", "data": [1.0,  2]}', DEFAULT, NULL), ('text', 'hi', DEFAULT, NULL),
             ('missing', '{}', DEFAULT, NULL), ('negative', '{"data": 1}', -1, NULL),
             ('never', '{"data": 1}', DEFAULT, 'never'), ('infinite', '{"data": 1}', DEFAULT, 'infinity')"#,
    )
    .await;

    pg.expect("good text missing negative never infinite").await;
    let rows = "SELECT aggregate_id, payload,
                       substring(headers #>> '{outbox-defect,reason}' FROM 'payload|created_at|due_at')
                  FROM outbox.events ORDER BY id";
    assert_eq!(pg.sql(rows).await, "k|[1.0,  2]|\n2||payload\n3||payload\n4||created_at\n5||due_at\n6||due_at");
    assert_eq!(pg.sql("SELECT extract(epoch FROM min(created_at)) FROM outbox.events").await, "86400.000500");
}

#[tokio::test]
async fn only_rows_due_after_their_creation_and_commit_are_scheduled() {
    let ddl = format!("{TABLE}; ALTER TABLE outboxevent ADD at timestamptz, ADD due timestamp");
    let mut pg = Fixture::with(logical(), &ddl).await;
    let table = TableMapping::new("public.outboxevent").with_created_at("at").with_time_zone("UTC");
    pg.config.tables = vec![table.with_source(Field::DueAt, FieldSource::column("due"))];
    pg.init().await;
    // The first statement makes a batch that is large enough for `COPY`, which cannot schedule.
    pg.sql(
        "INSERT INTO outboxevent (type, due) SELECT 'later', '2999-01-01' FROM generate_series(1, 300);
         INSERT INTO outboxevent (id, type, due) SELECT id, type, due FROM outboxevent LIMIT 1;
         INSERT INTO outboxevent (type, at, due) VALUES
           ('past', '2001-01-01', '2002-01-01'), ('skewed', '2999-01-02', '2999-01-01'), ('null', NULL, NULL)",
    )
    .await;
    let _capture = pg.capture();

    pg.expect("past skewed null").await;
    let scheduled = "SELECT count(*), bool_and(due_at = '2999-01-01 00:00+00') FROM outbox.scheduled";
    assert_eq!(pg.sql(scheduled).await, "300|t");
}

#[tokio::test]
async fn filter_skips_rows_in_the_backfill_and_the_stream() {
    let ddl = format!("{TABLE}; ALTER TABLE outboxevent ADD n serial, ADD queue text");
    let rows = "INSERT INTO outboxevent (type, queue) VALUES ('a', 'x'), ('other', 'X'), ('b', 'y'), ('null', NULL)";
    let mut pg = Fixture::with(logical(), &format!("{ddl}; {rows}")).await;
    pg.config.tables[0].filter = Some(RowFilter::new("queue", ["x", "y"]));
    pg.publish().await;
    let start = Start::Backfill { order_by: "n".to_owned(), since: None };
    pg.admin().init(&start, &Operator::default(), drop).await.unwrap();
    let _capture = pg.capture();
    pg.sql(rows).await;
    pg.caught_up().await;

    assert_eq!(pg.event_types().await, "a b a b");
}

#[tokio::test]
async fn init_refuses_a_column_whose_type_does_not_suit_its_source() {
    let ddl = format!("{TABLE}; ALTER TABLE outboxevent ADD n bigint, ADD at timestamptz, ADD local timestamp");
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.publish().await;
    for (field, source, expected) in [
        (Field::DueAt, FieldSource::column("n"), "mapped to due_at but is neither a timestamp nor text; set epoch"),
        (Field::CreatedAt, FieldSource::column("at").with_epoch(Epoch::Seconds), "with epoch but has type timestamp"),
        (Field::EventType, FieldSource::column("type").or(FieldSource::member("n", ["a"])), "path but has type bigint"),
        (Field::DueAt, FieldSource::column("local"), "set time_zone"),
        (Field::CreatedAt, FieldSource::column("at").or(FieldSource::column("local")), "set time_zone"),
        (Field::CreatedAt, FieldSource::member("payload", ["at"]), "set time_zone"),
        (Field::TraceContext, FieldSource::column("payload"), "mapped to trace_context but has type jsonb"),
    ] {
        pg.config.tables = vec![TableMapping::new("public.outboxevent").with_source(field, source)];
        let error = pg.admin().init(&Start::Now, &Operator::default(), drop).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn installed_capture_keeps_its_rows_until_a_due_time_has_a_zone() {
    let ddl = format!("{TABLE}; ALTER TABLE outboxevent ADD due timestamp");
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.init().await;
    pg.sql("INSERT INTO outboxevent (type, due) VALUES ('timer', '2999-01-01 09:00'), ('now', NULL)").await;

    let table = TableMapping::new("public.outboxevent");
    pg.config.tables = vec![table.clone().with_created_at("due")];
    let findings = pg.admin().check().await.unwrap();
    assert!(findings.iter().any(|found| found.to_string().starts_with("error") && found.text.contains("time_zone")));

    let table = table.with_source(Field::DueAt, FieldSource::column("due"));
    pg.config.tables = vec![table.clone()];
    let capture = pg.capture();
    capture.halts_with("set time_zone").await;
    assert!(pg.admin().status().await.unwrap().problem.unwrap().contains("set time_zone"));
    drop(capture);

    pg.config.tables = vec![table.with_time_zone("America/New_York")];
    let _capture = pg.capture();
    pg.expect("now").await;
    assert_eq!(pg.sql("SELECT due_at = '2999-01-01 14:00+00' FROM outbox.scheduled").await, "t");
}
