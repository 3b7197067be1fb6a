//! The relay of the last release runs on the new schema, and beside the current version.

use std::collections::BTreeSet;

use outbox_fixtures::wait::{block_until_rows, guard};
use outbox_testkit::services::postgres::require_database;
use serde_json::Value;

use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::{Running, released};

#[test]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
fn released_relay_shares_a_route_with_the_current_version_on_the_new_schema() {
    let db = migrated("released_relay");
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__HISTORY__KEEP", "1d"),
    ];
    let old = Running::start_released(directory.path(), &env);
    // A relay gets its share only after a third of its lease, so this one has the default.
    let new = Running::start_with_lease(directory.path(), &env, "15s");
    block_until_rows(&db.url, "SELECT count(DISTINCT owner) FROM outbox.buckets", "2");
    db.psql("SELECT outbox.enqueue('order', (i % 200)::text, 'x', to_json(i)) FROM generate_series(1, 2000) AS i")
        .unwrap();
    block_until_rows(&db.url, "SELECT count(*) FROM outbox.history", "2000");
    let mut delivered = BTreeSet::new();
    for mut running in [old, new] {
        running.signal("-TERM");
        assert_eq!(running.exit_code(), Some(0));
        let numbers: Vec<_> =
            running.stdout.iter().map(|line| line.parse::<Value>().unwrap()["payload"].as_u64().unwrap()).collect();
        assert!(
            !numbers.is_empty() && (0..200).all(|key| numbers.iter().filter(|number| *number % 200 == key).is_sorted())
        );
        delivered.extend(numbers);
    }
    assert_eq!(delivered.len(), 2000);
}

#[test]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
fn released_relay_records_its_history_through_the_migration_and_that_history_replays_in_order() {
    let db = require_database("released_history");
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__HISTORY__KEEP", "1d"),
    ];
    let new = |args: &str| {
        let finished = relay(directory.path(), &args.split(' ').collect::<Vec<_>>(), &env, "");
        assert_eq!(finished.code, Some(0), "{args}: {finished:?}");
    };
    assert!(released(directory.path(), "migrate up", &env).output().unwrap().status.success());
    let old = Running::start_released(directory.path(), &env);
    let expect = |numbers: &[u64], kept: &str| {
        let next = || old.stdout.recv_timeout(guard()).unwrap().parse::<Value>().unwrap()["payload"].as_u64().unwrap();
        assert_eq!(numbers.iter().map(|_| next()).collect::<Vec<_>>(), numbers);
        block_until_rows(&db.url, "SELECT count(*) FROM outbox.history", kept);
    };
    let enqueue =
        |number: u8| db.psql(&format!("SELECT outbox.enqueue('order', '1', 'n{number}', '{number}')")).unwrap();
    enqueue(1);
    enqueue(2);
    expect(&[1, 2], "2");
    let stored = || db.psql("SELECT * FROM outbox.history ORDER BY id").unwrap();
    let before = stored();
    new("migrate up");
    assert_eq!(stored(), before);

    enqueue(3);
    expect(&[3], "3");
    new("replay --event-type n1");
    expect(&[1], "3");
    new("replay --all");
    expect(&[1, 2, 3], "3");
    assert!(released(directory.path(), "replay --event-type n2", &env).output().unwrap().status.success());
    expect(&[2], "3");
}
