//! Compatibility with earlier releases: their interface, their data and, with `cargo xtask compat`, their relays.

mod adopt;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use outbox_fixtures::wait::{block_until_rows, guard};
use outbox_testkit::services::postgres::require_database;
use serde_json::Value;

use crate::cli::api_client::Client;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::{Running, released};

const INTERFACE: &str = include_str!("../../../../released/interface.txt");

/// Sets the keys in one call and counts those that the binary does not know.
fn count_unknown(directory: &Path, keys: &[&str]) -> usize {
    let settings: Vec<String> = keys.iter().map(|key| format!("--set={key}=1")).collect();
    let mut args = vec!["check"];
    args.extend(settings.iter().map(String::as_str));
    relay(directory, &args, &[], "").stderr.matches(": unknown ").count()
}

/// Returns the released keys of each table that has lost none. Checking by table saves hundreds of processes.
fn keys_of_intact_tables(directory: &Path) -> BTreeSet<&'static str> {
    let mut tables = BTreeMap::<&str, Vec<&'static str>>::new();
    for key in INTERFACE.lines().filter_map(|entry| entry.strip_prefix("key ")) {
        tables.entry(key.rsplit_once('.').unwrap().0).or_default().push(key);
    }

    let mut known = BTreeSet::new();
    for (table, keys) in tables {
        // The last key is unknown. Its error proves that no earlier error has ended the check.
        let gone = format!("{table}.gone");
        if count_unknown(directory, &keys) == 0
            && count_unknown(directory, &[&keys[..], &[gone.as_str()]].concat()) == 1
        {
            known.extend(keys);
        }
    }
    known
}

#[test]
fn flags_config_keys_api_paths_and_metrics_of_earlier_releases_still_exist() {
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", "postgres://127.0.0.1:1/app"), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let running = Running::start(directory.path(), &env);
    let api: Value =
        Client::new(running.log_with("admin")["admin"].as_str().unwrap(), "Host: localhost\r\n").description;
    // Look up metric names in the documentation. Another test checks that its table matches the metrics that the relay
    // serves. The metrics of a source are in a list below the table.
    let metrics =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md")).unwrap();
    let known_keys = keys_of_intact_tables(directory.path());
    let mut help_pages = BTreeMap::new();
    let mut exists = |entry: &str| match entry.split(' ').collect::<Vec<_>>()[..] {
        ["command", ref rest @ ..] => {
            let (command, flags) = rest.split_at(rest.iter().position(|word| *word == ":").unwrap());
            let read_help = || relay(directory.path(), &[command, &["--help"]].concat(), &[], "").stdout;
            let help = help_pages.entry(command.join(" ")).or_insert_with(read_help);
            flags[1..].iter().all(|flag| help.split_whitespace().any(|word| word == *flag))
        }
        ["key", key] => known_keys.contains(key) || count_unknown(directory.path(), &[key]) == 0,
        ["route", method, path] => api["paths"][path][method].is_object(),
        ["metric", name] => metrics.contains(&format!("| `{name}` |")) || metrics.contains(&format!("- `{name}`:")),
        _ => entry.starts_with('#'),
    };
    let missing: Vec<_> = INTERFACE.lines().filter(|entry| !exists(entry)).collect();
    assert_eq!(missing, [""; 0]);
    assert!(!["command run : --gone", "key relay.gone", "route get /gone", "metric gone"].into_iter().any(exists));
}

#[test]
fn database_of_an_earlier_release_migrates_and_delivers_events_in_every_state() {
    let db = require_database("released_data");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let run = |command: &str| {
        let finished = relay(directory.path(), &command.split(' ').collect::<Vec<_>>(), &env, "");
        assert_eq!(finished.code, Some(0), "{command}: {finished:?}");
    };
    db.psql(include_str!("../../../../released/database.sql")).unwrap();
    let rows = || db.psql("SELECT * FROM outbox.all_events ORDER BY state").unwrap();
    let before = rows();
    run("migrate up");
    assert_eq!(rows(), before);
    // Reset the stored timestamps, so that the test does not depend on today's date.
    db.psql("UPDATE outbox.retries SET next_attempt_at = now(), updated_at = now(); UPDATE outbox.scheduled SET due_at = now();
             UPDATE outbox.dead_letters SET died_at = now(); UPDATE outbox.history SET published_at = now()").unwrap();
    for command in ["blocked retry", "dead-letters redrive", "replay"] {
        run(&format!("{command} --aggregate-type order"));
    }
    let running = Running::start(directory.path(), &env);
    let delivered: Vec<String> = (0..6).map(|_| running.stdout.recv_timeout(guard()).unwrap()).collect();
    assert!(delivered.iter().all(|line| line.contains(r#"{"total": 1.10}"#) && line.contains('ü')), "{delivered:?}");
    let position =
        |state| delivered.iter().position(|line| line.contains(&format!(r#""event_type":"{state}""#))).unwrap();
    let [blocked, pending, ..] = ["blocked", "pending", "retrying", "dead", "published", "scheduled"].map(position);
    assert!(blocked < pending);
}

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
