//! Managing scheduled events through the CLI and the API.

use serde_json::json;

use crate::cli::api_client::Client;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::Running;

#[test]
fn scheduled_events_are_written_listed_and_cancelled() {
    let db = migrated("cli_scheduled");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}"), ("USER", "ewa")];
    let run = |args: &[&str], input: &str| relay(directory.path(), args, &env, input);

    let enqueue = |when: &[&str]| {
        let event = ["--aggregate-type", "order", "--aggregate-id", "1", "--event-type", "expired", "--payload", "{}"];
        run(&[&["enqueue"], &event[..], when].concat(), "")
    };
    let first = enqueue(&["--at", "2126-12-24T18:00:00Z"]);
    assert_eq!(first.code, Some(0), "{first:?}");
    assert_eq!(enqueue(&["--in", "2h"]).code, Some(0));
    let line = r#"{"aggregate_type":"cart","aggregate_id":"2","event_type":"left","payload":{}}"#;
    let many = run(&["enqueue", "--stdin", "--in", "7d"], &format!("{line}\n{line}\n"));
    assert_eq!((many.code, many.stdout.lines().count()), (Some(0), 2), "{many:?}");
    for (when, problem) in [
        (&["--at", "soon"][..], "--at: `soon` is not a timestamp like 2026-"),
        (&["--in", "10"], "has no unit"),
        (&["--in", "2000000d"], "cannot be scheduled more than 3,000 years ahead"),
        (&["--in", "2h", "--at", "2126-12-24T18:00:00Z"], "cannot be used with"),
    ] {
        let wrong = enqueue(when);
        assert!(wrong.code == Some(2) && wrong.stderr.contains(problem), "{wrong:?}");
    }
    let minutes =
        "SELECT round(extract(epoch FROM due_at - created_at) / 60) FROM outbox.scheduled WHERE id > 1 ORDER BY id";
    assert_eq!(db.psql(minutes).unwrap(), "120\n10080\n10080");
    assert_eq!(db.psql("SELECT count(*) FROM outbox.events").unwrap(), "0");

    let listed = run(&["scheduled", "list", "--output", "json"], "").json();
    let item = &listed["items"][0];
    assert_eq!(
        (&item["event_id"], &item["due_at"]),
        (&first.stdout.trim().into(), &"2126-12-24T18:00:00.000000Z".into())
    );
    let text = run(&["scheduled", "list", "--aggregate-type", "order", "--since", "1h", "--limit", "2"], "").stdout;
    assert!(text.contains("order 1  expired  due 2126-") && text.ends_with("may be more: --after 2\n"), "{text}");
    assert_eq!(run(&["scheduled", "list", "--created-before", "1h"], "").stdout, "");

    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = Client::new(&address, "Host: localhost\r\n");
    assert_eq!(api.get("/scheduled"), listed);
    assert_eq!(api.get("/scheduled?aggregate_type=cart&since=1h")["items"].as_array().unwrap().len(), 2);
    assert_eq!(api.post("/scheduled/cancel", r#"{"all": true, "dry_run": true}"#), json!({ "affected": 4 }));
    let one = json!({ "event_ids": [item["event_id"]], "reason": "by hand" }).to_string();
    assert_eq!(api.post("/scheduled/cancel", &one), json!({ "affected": 1 }));
    assert_eq!(api.post("/scheduled/cancel", &one), json!({ "affected": 0 }));

    for args in [
        &["cancel"][..],
        &["cancel", "--dry-run"],
        &["cancel", "--all", "--since", "1h"],
        &["cancel", "--kind", "failed"],
    ] {
        assert_eq!(run(&[&["scheduled"], args].concat(), "").code, Some(2), "{args:?}");
    }
    let cancel = |args: &[&str]| run(&[&["scheduled", "cancel", "--reason", "a mistake"], args].concat(), "").stdout;
    assert_eq!(cancel(&["--event-type", "left", "--dry-run"]), "2 would be cancelled\n");
    assert_eq!(cancel(&["--event-type", "left"]), "2 cancelled\n");
    assert_eq!(cancel(&["--all", "--output", "json"]), "{\"affected\":1}\n");
    let audit = db.psql("SELECT os_user, action, affected, reason FROM outbox.audit ORDER BY id").unwrap();
    let by_command = "ewa|scheduled cancel";
    assert_eq!(audit, format!("|scheduled cancel|1|by hand\n{by_command}|2|a mistake\n{by_command}|1|a mistake"));
}

#[test]
fn due_before_selects_by_due_time_and_before_is_refused() {
    let db = migrated("cli_scheduled_due");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let scheduled = |args: &[&str]| relay(directory.path(), &[&["scheduled"], args].concat(), &env, "");
    let every_ten_days = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                          SELECT 'order', n, 'due', '1', now() + n * interval '10 days' FROM generate_series(1, 10) AS n";
    db.psql(every_ten_days).unwrap();

    let listed = scheduled(&["list", "--due-before", "25d", "--output", "json"]).json();
    assert_eq!(listed["items"].as_array().unwrap().len(), 2);
    let refused = scheduled(&["cancel", "--due-before", "soon"]);
    assert!(refused.code == Some(2) && refused.stderr.contains("--due-before: `soon`"), "{refused:?}");
    let day = db.psql("SELECT (now() + interval '14 days')::date").unwrap();
    let cancelled = scheduled(&["cancel", "--due-before", &day]);
    assert!(cancelled.stdout == "1 cancelled\n" && !cancelled.stderr.contains("warning"), "{cancelled:?}");

    let running = crate::cli::running::Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = crate::cli::api_client::Client::new(&address, "Host: localhost\r\n");
    assert_eq!(api.get("/scheduled?due_before=35d")["items"].as_array().unwrap().len(), 2);
    assert_eq!(api.post("/scheduled/cancel", r#"{"due_before": "25d"}"#)["affected"], 1);
    let counted = api.post("/scheduled/cancel", r#"{"created_before": "14d", "dry_run": true}"#);
    assert_eq!(counted["affected"], 0);

    for time in [day.as_str(), "14d"] {
        let refused = scheduled(&["cancel", "--before", time]);
        assert!(refused.code == Some(2) && refused.stderr.contains("use --due-before"), "{refused:?}");
    }
    let cancelled = scheduled(&["cancel", "--created-before", &day]);
    assert!(cancelled.stdout == "8 cancelled\n" && cancelled.stderr.contains("with --created-before"), "{cancelled:?}");
}
