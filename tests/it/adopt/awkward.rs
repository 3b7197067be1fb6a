//! Capture and the trigger agree on unusual names and values, and neither fails an insert that does not fit.

use super::fixture::{Fixture, Stored, assert_identical};

const TABLE: &str = r#""My 'App'"."out$$box ""v2""""#;

const CREATE: &str = r#"
    CREATE SCHEMA "My 'App'";
    CREATE TABLE $table (
      "select" text, "kind's" text DEFAULT 'order', "a""b" text DEFAULT '{"type": ["placed"]}', "$$key$$" text DEFAULT 'k',
      "body %s" text DEFAULT '{}', "back\slash" text, "{schema}" text, "größe" boolean, ":trace" text, "new" bytea,
      "--at" text, "due;" timestamptz, seen timestamptz, listener text DEFAULT 'it''s $$', done boolean DEFAULT false);"#;

const MAPPING: &str = r#"
[[capture.table]]
name = "My 'App'.out$$box \"v2\""
event_id = "select"
aggregate_type = { column = "kind's", fallback = { value = "it's $$ \\ :x %s" } }
aggregate_id = { column = "new", path = ["o'k", "{a,b}"], fallback = "$$key$$" }
event_type = { column = 'a"b', path = ["type", 0] }
payload = "body %s"
content_type = 'back\slash'
headers = "{schema}"
trace_context = ":trace"
created_at = { column = "--at", epoch = "milliseconds" }
due_at = "due;"
header_columns = { flag = "größe", raw = "new", seen = "seen", "o'rigin" = { value = "$body$" } }
filter = { column = "listener", equals = ["it's $$", "second"] }
"#;

/// The service's session settings must not affect the events.
const SESSION: &str = "SET TimeZone = 'Asia/Tokyo'; SET DateStyle = 'SQL, DMY'; SET bytea_output = 'escape';";

const UUID: &str = "0190a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b";

/// A row's ID, one other column with its value, and a condition that the event must meet.
type Case = (&'static str, &'static str, &'static str, fn(&Stored) -> bool);

/// The scheduled event comes last, as in [`Fixture::stored`].
const FITTING: &[Case] = &[
    (UUID, "listener", "'second'", |e| e.event_id.to_string() == UUID && e.header("outbox-id").is_none()),
    ("0190A1B2C3D47E5F8A6B7C8D9E0F1A2B", "seen", "NULL", |e| e.event_id.to_string() == UUID),
    ("urn:uuid:0190a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b", "seen", "NULL", |e| e.event_id.to_string() == UUID),
    // PostgreSQL accepts this spelling as a UUID, but capture does not.
    ("0190-a1b2-c3d4-7e5f-8a6b-7c8d-9e0f-1a2b", "seen", "NULL", |e| e.event_id.get_version_num() == 8),
    ("é \"$$\\", "seen", "NULL", |e| e.header("outbox-id") == Some("é \"$$\\")),
    ("constant", "kind's", "''", |e| e.names[0] == "it's $$ \\ :x %s" && e.header("o'rigin") == Some("$body$")),
    ("member", "new", r#"convert_to('{"o''k": {"{a,b}": 1.50}}', 'UTF8')"#, |e| e.names[1] == "1.50"),
    ("missing member", "new", "'{}'", |e| e.names[1] == "k"),
    ("not UTF-8", "new", r"'\x00ff'", |e| e.names[1] == "k" && e.header("raw") == Some(r"\x00ff")),
    ("duplicate key", "a\"b", r#"'{"type": ["a"], "type": ["\u00e9\""]}'"#, |e| e.names[2] == "é\""),
    ("spacing", "body %s", "' [1,  2] '", |e| e.is_json && e.payload == b" [1,  2] "),
    ("null", "body %s", "NULL", |e| e.is_json && e.payload == b"null"),
    ("empty", "body %s", "''", |e| !e.is_json && e.payload.is_empty()),
    ("xml", "body %s", "'<a>$$</a>'", |e| e.content_type.as_deref() == Some("text/plain; charset=utf-8")),
    ("content type", r"back\slash", "'application/x+json'", |e| !e.is_json && e.payload == b"{}"),
    ("boolean", "größe", "true", |e| e.header("flag") == Some("true")),
    ("time", "seen", "'2024-05-06 07:08:09+02'", |e| e.header("seen") == Some("2024-05-06 05:08:09+00")),
    ("headers", "{schema}", r#"'{"n": [1,  2], "gone": null, "outbox-id": "x"}'"#, |e| {
        e.header("n") == Some("[1,  2]") && e.header("gone").is_none() && e.header("outbox-id") == Some("headers")
    }),
    ("no headers", "{schema}", "'[]'", |e| e.headers.len() == 2),
    ("trace", ":trace", r"E'#Mon May 06\r\ntracestate=a\\=b\r\nnot a property\n'", |e| {
        e.header("tracestate") == Some("a=b") && e.headers.len() == 3
    }),
    ("epoch", "--at", "'1714979289123.4569'", |e| e.created_at.as_deref() == Some("2024-05-06 07:08:09.123456")),
    ("overdue", "due;", "'2024-05-06 00:00+00'", |e| e.due_at.is_none()),
    ("scheduled", "due;", "'2999-01-02 03:04:05+00'", |e| e.due_at.as_deref() == Some("2999-01-02 03:04:05")),
];

/// A column, a value that does not fit, and the field that the defect must name.
const UNFIT: &[[&str; 3]] = &[
    ["$$key$$", "NULL", "aggregate_id"],
    ["$$key$$", "''", "aggregate_id"],
    ["kind's", "repeat('é', 128)", "aggregate_type"],
    ["a\"b", "'not JSON'", "event_type"],
    ["a\"b", "'{}'", "event_type"],
    ["a\"b", r#"'{"type": ["\u0000"]}'"#, "event_type"],
    ["{schema}", "'[1]'", "headers"],
    ["{schema}", "'{'", "headers"],
    [r"back\slash", "repeat('x', 256)", "content_type"],
    ["--at", "'yesterday'", "created_at"],
    ["--at", "'999999999999999999999'", "created_at"],
];

fn insert(id: &str, column: &str, value: &str) -> String {
    format!("INSERT INTO {TABLE} (\"select\", \"{}\") VALUES ('{id}', {value});\n", column.replace('"', "\"\""))
}

/// Returns the events that capture and the trigger store for `inserts`.
async fn both_ways(inserts: &str) -> [Vec<Stored>; 2] {
    let (capture, trigger) = (Fixture::own().await, Fixture::shared("adopt_awkward"));
    let (create, inserts) = (CREATE.replace("$table", TABLE), format!("{SESSION}\n{inserts}"));
    capture.apply(&create);
    trigger.apply(&create);
    // The printed mapping must preserve every name.
    let mapping = trigger.adopt(TABLE, MAPPING, &[]);
    trigger.apply(&trigger.adopt(TABLE, &mapping, &["--sql", "--published", "done=true"]));
    trigger.apply(&inserts);
    [capture.capture(MAPPING, &inserts).await, trigger.stored().await]
}

#[tokio::test(flavor = "multi_thread")]
async fn awkward_names_and_values_give_identical_events() {
    let mut inserts = vec![insert("other listener", "listener", "'other'"), insert("no listener", "listener", "NULL")];
    inserts.extend(FITTING.iter().map(|(id, column, value, _)| insert(id, column, value)));
    let [captured, forwarded] = both_ways(&inserts.concat()).await;
    assert_identical(&captured, &forwarded);
    assert_eq!(captured.len(), FITTING.len(), "{captured:?}");
    for ((id, _, _, holds), event) in FITTING.iter().zip(&captured) {
        assert!(event.defect().is_none() && holds(event), "{id}: {event:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_do_not_fit_are_inserted_and_become_defects_that_name_the_field() {
    let inserts: Vec<_> = UNFIT.iter().map(|[column, value, field]| insert(field, column, value)).collect();
    let without_id = format!("INSERT INTO {TABLE} DEFAULT VALUES;");
    let [captured, forwarded] = both_ways(&(inserts.concat() + &without_id)).await;
    for events in [&captured, &forwarded] {
        assert_eq!(events.len(), UNFIT.len() + 1, "{events:?}");
        for (field, event) in UNFIT.iter().map(|case| case[2]).chain(["event_id"]).zip(events) {
            let reason = event.defect().unwrap_or_default();
            assert!(reason.starts_with("row of My 'App'.out$$box") && reason.contains(field), "{field}: {event:?}");
        }
    }
    // A row without an ID gets an arbitrary event ID.
    assert_identical(&captured[..UNFIT.len()], &forwarded[..UNFIT.len()]);
}
