//! Compatibility with the cut-over trigger that an earlier release's `adopt --sql` installs.

use outbox_fixtures::wait::{block_until_rows, guard};
use outbox_testkit::services::{postgres, require};
use serde_json::Value;

use crate::cli::binary::relay;
use crate::cli::running::{Running, released};

const TABLE: &str = "
  CREATE TABLE legacy (id text PRIMARY KEY, aggregatetype text DEFAULT 'order', aggregateid text DEFAULT '7',
                       type text, payload json DEFAULT '{}', processed_at timestamptz)";

const UUID: &str = "00000000-0000-4000-8000-000000000001";

/// The type and ID of each event.
fn identities(events: &[Value]) -> Vec<[&str; 2]> {
    events.iter().map(|event| ["event_type", "event_id"].map(|field| event[field].as_str().unwrap())).collect()
}

#[test]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
fn released_cut_over_keeps_forwarding_rows_with_the_same_event_ids() {
    let db = require("pg", postgres::test_database("released_adopt"));
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let old = |args: &str| {
        let output = released(directory.path(), args, &env).output().unwrap();
        assert!(output.status.success(), "{args}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let new = |args: &str| {
        let finished = relay(directory.path(), &args.split(' ').collect::<Vec<_>>(), &env, "");
        assert_eq!(finished.code, Some(0), "{args}: {finished:?}");
        finished.stdout
    };
    db.psql(TABLE).unwrap();
    old("migrate up");
    std::fs::write(directory.path().join("mapping.toml"), old("adopt legacy")).unwrap();
    db.psql(&old("adopt legacy --mapping mapping.toml --published processed_at=now --sql")).unwrap();
    // A UUID is kept, and any other ID is hashed.
    let insert = format!("INSERT INTO legacy (id, type) VALUES ('17', 'hashed'), ('{UUID}', 'kept')");
    db.psql(&insert).unwrap();
    let hashed = db.psql("SELECT event_id FROM outbox.events WHERE event_type = 'hashed'").unwrap();
    let expected = [["hashed", hashed.as_str()], ["kept", UUID]];

    new("migrate up");
    new("check --connect");
    let running = Running::start(directory.path(), &env);
    let receive = || running.stdout.recv_timeout(guard()).unwrap().parse::<Value>().unwrap();
    assert_eq!(identities(&[receive(), receive()]), expected, "rows from before the upgrade");
    block_until_rows(&db.url, "SELECT count(*) FROM outbox.events", "0");
    db.psql(&format!("DELETE FROM legacy; {insert}")).unwrap();
    assert_eq!(identities(&[receive(), receive()]), expected, "the same rows after the upgrade");
    assert_eq!(db.psql("SELECT count(processed_at) FROM legacy").unwrap(), "2");

    // The current version derives the same IDs from the released mapping.
    let preview = new("adopt legacy --mapping mapping.toml");
    assert!(preview.contains(&hashed) && preview.contains(UUID), "{preview}");

    // So does a cut-over that is regenerated as the upgrade guide describes.
    assert_eq!(new("check --connect").contains("regenerate it"), old("--version").contains("0.1.2"));
    let script = new("adopt legacy --mapping mapping.toml --published processed_at=now --sql=cutover");
    db.psql(&format!("BEGIN; LOCK legacy; DROP SCHEMA cutover_legacy CASCADE; {script}")).unwrap();
    db.psql(&format!("DELETE FROM legacy; {insert}")).unwrap();
    assert_eq!(identities(&[receive(), receive()]), expected, "the same rows after regenerating");
    assert!(!new("check --connect").contains("cut-over"));
}
