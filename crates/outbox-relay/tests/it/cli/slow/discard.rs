//! `events discard`, as a command and over the API.

use serde_json::json;

use crate::cli::api_client::Client;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::Running;

const EVENTS: &str = "
  INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
  VALUES ('user', '1', 'created', '1'), ('user', '1', 'renamed', '1'), ('user', '2', 'created', '1'),
         ('user', '3', 'created', '1')";

#[test]
fn pending_and_unrouted_events_are_discarded_by_filter_and_audited() {
    let db = migrated("cli_discard");
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__ROUTE__0__MATCH__AGGREGATE_TYPE", "order"),
        ("USER", "ewa"),
    ];
    db.psql(EVENTS).unwrap();

    let discard = |args: &[&str]| relay(directory.path(), &[&["events", "discard"], args].concat(), &env, "");
    assert_eq!(discard(&["--reason", "no filter"]).code, Some(2));
    assert_eq!(discard(&["--aggregate-id", "1"]).code, Some(2));
    assert_eq!(discard(&["--aggregate-id", "1", "--before", "1h", "--reason", "too new"]).stdout, "0 deleted\n");
    assert_eq!(discard(&["--aggregate-id", "1", "--dry-run"]).stdout, "2 would be deleted\n");
    assert_eq!(discard(&["--aggregate-id", "1", "--reason", "erasure"]).stdout, "2 deleted\n");

    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = Client::new(&address, "Host: localhost\r\n");
    assert_eq!(api.post("/events/discard", r#"{"all": true, "dry_run": true}"#), json!({ "affected": 2 }));
    let request = r#"{"aggregate_id": "2", "reason": "unrouted", "actor": "ops"}"#;
    assert_eq!(api.post("/events/discard", request), json!({ "affected": 1 }));

    assert_eq!(db.psql("SELECT aggregate_id FROM outbox.events").unwrap(), "3");
    let audit = "SELECT os_user, action, filter->>'aggregate_id', affected, reason FROM outbox.audit ORDER BY id";
    assert_eq!(db.psql(audit).unwrap(), "ewa|events discard|1|2|erasure\nops|events discard|2|1|unrouted");
}

#[test]
fn discard_names_the_relays_that_it_has_not_reached() {
    let db = migrated("cli_discard_unaware");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    db.psql(EVENTS).unwrap();

    // This relay never renews its lease, so it cannot notice the discard.
    let frozen = "INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version)
                  VALUES (gen_random_uuid(), 'orders', 'frozen', now() + interval '1 day', '', '0.1.7')";
    db.psql(frozen).unwrap();

    let args = ["events", "discard", "--all", "--reason", "bad batch"];
    let stdout = relay(directory.path(), &args, &env, "").stdout;
    assert!(stdout.starts_with("4 deleted; not reached: the memory of relay frozen"), "{stdout}");
    assert!(stdout.contains("routes pause orders"), "{stdout}");
}

#[test]
fn id_that_ends_in_white_space_is_pointed_out_and_matched_exactly() {
    let db = migrated("cli_discard_white_space");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    db.psql(EVENTS).unwrap();

    for (command, summary) in [("erase --include-undelivered", "1 erased"), ("discard", "1 deleted")] {
        db.psql(r"SELECT outbox.enqueue('user', E'1\r', 'created', '1')").unwrap();

        let line = format!("events {command} --aggregate-type user --aggregate-id 1\r --reason test");
        let args: Vec<&str> = line.split(' ').collect();
        let done = relay(directory.path(), &args, &env, "");

        assert!(done.stderr.contains(r"aggregate_id: `1\r` ends in white space"), "{}", done.stderr);
        assert!(done.stdout.contains(summary), "{}", done.stdout);
        assert_eq!(db.psql("SELECT count(*) FROM outbox.events").unwrap(), "4");
    }
}

#[test]
fn discard_and_erase_hold_only_the_routes_of_their_events() {
    let db = migrated("cli_discard_routes");
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__NAME", "orders"),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__ROUTE__0__MATCH__AGGREGATE_TYPE", "order"),
    ];
    assert_eq!(relay(directory.path(), &["run", "--until-idle"], &env, "").code, Some(0));

    // This relay never renews its lease, so every hold of its route reports it.
    let frozen = "INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version)
                  SELECT gen_random_uuid(), 'orders', 'frozen', now() + interval '1 day',
                         split_part(fingerprint, ' ', 1), '0.1.7' FROM outbox.config_in_force";
    db.psql(frozen).unwrap();
    db.psql(EVENTS).unwrap();
    db.psql("SELECT outbox.enqueue('order', '4', 'placed', '1')").unwrap();

    let events =
        |args: &[&str]| relay(directory.path(), &[&["events"], args, &["--reason", "test"]].concat(), &env, "");
    assert_eq!(events(&["discard", "--aggregate-id", "1"]).stdout, "2 deleted\n");
    let erased = events(&["erase", "--include-undelivered", "--aggregate-type", "user", "--aggregate-id", "2"]);
    assert!(erased.stdout.contains("1 erased") && !format!("{erased:?}").contains("frozen"), "{erased:?}");
    assert_eq!(events(&["discard", "--unrouted"]).stdout, "1 deleted\n");

    db.psql("SELECT outbox.enqueue('user', '5', 'left', '1')").unwrap();
    assert_eq!(events(&["discard", "--event-type", "left"]).stdout, "1 deleted\n");

    let routed = events(&["discard", "--aggregate-id", "4"]).stdout;
    assert!(routed.starts_with("1 deleted; not reached: the memory of relay frozen"), "{routed}");
}
