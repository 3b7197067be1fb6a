//! Paginated replay and purge of event history.

use serde_json::{Value, json};

use crate::cli::api_client::Client;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::{Running, block_until_command};

/// Inserts 5,000 history rows, half of them 40 days old.
const HISTORY_ROWS: &str = "INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
                      attempts, published_at) \
                    SELECT i, gen_random_uuid(), 'order', i % 7, 'placed', '1', now(), 0, now() - i % 2 * interval '40 days' \
                      FROM generate_series(1, 5000) AS i";

/// Repeats a request until its last page. Returns the number of requests and of affected events.
fn paginate(api: &Client, path: &str, mut body: Value) -> (u32, u64) {
    let (mut requests, mut affected) = (0, 0);
    loop {
        let response = api.post(path, &body.to_string());
        (requests, affected) = (requests + 1, affected + response["affected"].as_u64().unwrap());
        let Some(next) = response.get("next") else { return (requests, affected) };
        body["after"] = next.clone();
        if let Some(until) = response.get("until") {
            body["until"] = until.clone();
        }
        assert!(requests < 100, "pagination does not terminate");
    }
}

#[test]
fn history_is_replayed_and_purged_over_the_api() {
    let db = migrated("cli_history");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    db.psql(HISTORY_ROWS).unwrap();
    // With history enabled, replayed events return to the table while the replay is running.
    let keeping = [&env[..], &[("OUTBOX__HISTORY__KEEP", "36500d")]].concat();
    let running = Running::start(directory.path(), &keeping);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = Client::new(&address, "Host: localhost\r\n");

    let which = json!({ "since": "1d", "new_id": true, "reason": "lost by a consumer" });
    let mut dry = which.clone();
    dry["dry_run"] = true.into();
    assert_eq!(paginate(&api, "/history/replay", dry), (3, 2500));
    assert_eq!(paginate(&api, "/history/replay", which), (3, 2500));
    for wrong in [r#"{"all": true, "after": 9}"#, r#"{"all": true, "until": "2126-12-24T18:00:00Z"}"#] {
        assert!(api.expect(400, "POST", "/history/replay", wrong)["error"].as_str().unwrap().starts_with("until: "));
    }
    assert_eq!(api.post("/history/replay", r#"{"before": "36500d"}"#), json!({ "affected": 0 }));

    assert_eq!(api.post("/history/purge", r#"{"before": "30d", "dry_run": true}"#), json!({ "affected": 2500 }));
    assert_eq!(paginate(&api, "/history/purge", json!({ "before": "30d", "reason": "disk is full" })).1, 2500);
    let audit = "SELECT action, sum(affected), reason FROM outbox.audit GROUP BY action, reason ORDER BY action";
    assert_eq!(db.psql(audit).unwrap(), "purge|2500|disk is full\nreplay|2500|lost by a consumer");
}

/// A trigger updates every history row and deletes one during the replay. Another row is not a valid event.
#[test]
fn replay_tolerates_concurrent_updates_to_history_and_reports_rows_that_are_not_valid_events() {
    let db = migrated("cli_replay");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let moving = "INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts) \
                  SELECT i, gen_random_uuid(), CASE WHEN i <> 1700 THEN 'order' ELSE '' END, '1', 'placed', i::text::json, now(), 0 \
                    FROM generate_series(1, 2500) AS i; \
                  CREATE TABLE done (); \
                  CREATE FUNCTION move() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                    IF NOT EXISTS (SELECT FROM done) THEN \
                      INSERT INTO done DEFAULT VALUES; \
                      DELETE FROM outbox.history WHERE id = 2000; \
                      UPDATE outbox.history SET attempts = 1; \
                    END IF; RETURN NULL; END $$; \
                  CREATE TRIGGER move AFTER INSERT ON outbox.events FOR EACH STATEMENT EXECUTE FUNCTION move()";
    db.psql(moving).unwrap();
    let done = relay(directory.path(), &["replay", "--all"], &env, "");
    assert_eq!(done.code, Some(1), "{done:?}");
    for expected in
        ["2498 will be sent again; 1 skipped as invalid: ", "fix the rows in the history table", "1 more matched"]
    {
        assert!(done.stderr.contains(expected), "no {expected:?} in {done:?}");
    }
    let ordered = "SELECT count(*), every(old > before) FROM (SELECT payload::text::int AS old, \
                     coalesce(lag(payload::text::int) OVER (ORDER BY id), 0) AS before FROM outbox.events) AS e";
    assert_eq!(db.psql(ordered).unwrap(), "2498|t");

    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let response = Client::new(&address, "Host: localhost\r\n").post("/history/replay", r#"{"all": true}"#);
    assert_eq!((&response["affected"], response["unfit"].as_array().unwrap().len()), (&json!(0), 1), "{response}");
}

#[test]
fn publication_that_a_new_partition_would_break_is_reported() {
    let db = migrated("history_published");
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__HISTORY__KEEP", "1d"),
    ];
    let call = |arguments: &[&str]| relay(directory.path(), arguments, &env, "").stdout;
    db.psql("CREATE PUBLICATION blue FOR TABLE outbox.history").unwrap();
    let fix = "ALTER PUBLICATION blue SET (publish_via_partition_root = true)";
    assert!(call(&["check", "--connect"]).contains(fix));
    let _running = Running::start(directory.path(), &env);
    block_until_command("status reports the risk", || call(&["status"]).contains("replication_at_risk"));
    db.psql(fix).unwrap();
    assert!(!call(&["status"]).contains("replication_at_risk") && !call(&["check", "--connect"]).contains(fix));
}
