//! CLI commands against a real database.

use outbox_testkit::services::postgres::require_database;

use crate::cli::api_client::Client;
use crate::cli::binary::{command, relay};
use crate::cli::database::migrated;
use crate::cli::running::Running;

/// The migrations table of an application that also uses sqlx.
const APPLICATION_MIGRATIONS: &str = "
    CREATE TABLE _sqlx_migrations (version bigint PRIMARY KEY, description text NOT NULL, installed_on timestamptz NOT NULL,
                                   success boolean NOT NULL, checksum bytea NOT NULL, execution_time bigint NOT NULL);
    INSERT INTO _sqlx_migrations VALUES (20240101000000, 'users', now(), true, '', 0)";

const ORDER: [&str; 8] = ["--aggregate-type", "o", "--aggregate-id", "1", "--event-type", "e", "--payload", "1"];

#[test]
fn commands_reject_a_schema_with_another_applications_migrations() {
    let db = require_database("cli_foreign");
    let directory = tempfile::tempdir().unwrap();
    let url = db.url.as_str();
    let env =
        [("OUTBOX__DATABASE__URL", url), ("OUTBOX__DATABASE__SCHEMA", "public"), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    db.psql(APPLICATION_MIGRATIONS).unwrap();
    for args in [&["migrate", "up"][..], &["migrate", "status"], &["check", "--connect"], &["status"]] {
        let done = relay(directory.path(), args, &env, "");
        assert_eq!(done.code, Some(1), "{args:?}");
        let message = [done.stdout, done.stderr].concat();
        let why = "the table _sqlx_migrations in schema \"public\" belongs to another application";
        assert!(message.contains(why) && !message.contains("migrate up"), "{args:?}: {message}");
    }
}

#[test]
fn migrate_enqueue_status_and_check_work_on_a_new_database() {
    let db = require_database("cli_commands");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let run = |args: &[&str], input: &str| relay(directory.path(), args, &env, input);

    let before = run(&["migrate", "status", "--output", "json"], "");
    assert_eq!((before.code, &before.json()["items"][0]["state"]), (Some(1), &"pending".into()));
    let unprepared = run(&["check", "--connect"], "");
    assert_eq!(unprepared.code, Some(1), "{unprepared:?}");
    assert!(unprepared.stdout.contains("database: error: "), "{unprepared:?}");
    let refused = run(&[&["enqueue"], &ORDER[..]].concat(), "");
    assert_eq!(refused.code, Some(1));
    assert!(refused.stderr.contains("run the migrations"), "{refused:?}");

    let up = run(&["migrate", "up"], "");
    assert_eq!((up.code, up.stderr.as_str()), (Some(0), ""), "{up:?}");
    let again = run(&["migrate", "up", "--output", "json"], "");
    assert_eq!((again.code, again.json()), (Some(0), serde_json::json!({ "items": [] })));
    assert_eq!(run(&["migrate", "status"], "").code, Some(0));

    let id = "00000000-0000-4000-8000-000000000001";
    let one = run(
        &[
            "enqueue",
            "--aggregate-type",
            "order",
            "--aggregate-id",
            "1",
            "--event-type",
            "order.placed",
            "--payload",
            "{\"n\": 1.10}",
            "--header",
            "tenant=a=b",
            "--event-id",
            id,
            "--output",
            "json",
        ],
        "",
    );
    assert_eq!((one.code, one.json()), (Some(0), serde_json::json!({ "items": [{ "event_id": id }] })), "{one:?}");
    let line = |id: &str, payload: &str| {
        format!("{{\"aggregate_type\":\"order\",\"aggregate_id\":\"{id}\",\"event_type\":\"e\",{payload}}}\n")
    };
    let twice = [&["enqueue", "--header", "a=b", "--header", "a=c"], &ORDER[..]].concat();
    let twice = run(&twice, "");
    assert_eq!(
        (twice.code, twice.stderr.as_str()),
        (Some(2), "error: --header: the header `a` is given twice; keep one of them\n")
    );
    let input = line("2", "\"payload\":null") + &line("3", "\"payload_base64\":\"AP8K\"");
    let many = run(&["enqueue", "--stdin"], &input);
    assert_eq!((many.code, many.stdout.lines().count()), (Some(0), 2), "{many:?}");
    let all_or_none = run(&["enqueue", "--stdin"], &(line("4", "\"payload\":1") + &line("", "\"payload\":1")));
    assert_eq!(all_or_none.code, Some(2));
    assert!(all_or_none.stderr.contains("event 2: aggregate_id must not be empty"), "{all_or_none:?}");
    let rows =
        db.psql("SELECT aggregate_id, payload, encode(payload_bytes, 'hex'), headers FROM outbox.events ORDER BY id");
    assert_eq!(rows.unwrap(), "1|{\"n\": 1.10}||{\"tenant\":\"a=b\"}\n2|null||\n3||00ff0a|");

    let status = run(&["status", "--output", "json"], "").json();
    assert_eq!(status["pending"], serde_json::json!({ "rows": 3, "exact": true }));
    assert!(status["oldest_pending_age_seconds"].as_f64().unwrap() >= 0.0);
    let text = run(&["status"], "").stdout;
    assert!(text.contains("pending         3, oldest") && text.contains("dead letters    0"), "{text}");

    let check = run(&["check", "--connect", "--output", "json"], "");
    assert_eq!(check.code, Some(0), "{check:?}");
    let findings = check.json()["findings"].clone();
    let about = |name: &str| findings.as_array().unwrap().iter().any(|f| f["about"] == name && f["severity"] == "ok");
    assert!(about("config") && about("database") && about("broker"), "{findings}");
    let nowhere = [env[0], env[1], ("OUTBOX__DATABASE__LISTEN_URL", "postgres://127.0.0.1:1/app")];
    let not_listening = relay(directory.path(), &["check", "--connect"], &nowhere, "");
    let message = "database: warning: database.listen_url: cannot connect to the database: ";
    assert!(not_listening.code == Some(0) && not_listening.stdout.contains(message), "{not_listening:?}");
    let url = db.url.replace(&db.name, "nowhere");
    let nowhere = relay(directory.path(), &["status"], &[("OUTBOX__DATABASE__URL", url.as_str())], "");
    let message = "error: cannot connect to the database: connecting to the database failed (the database does not exist): \
                error returned from database: database \"nowhere\" does not exist\n";
    assert_eq!(nowhere.stderr, message);
    let other = db.url.replace(&db.name, "postgres");
    let mismatched = relay(
        directory.path(),
        &["check", "--connect"],
        &[env[0], env[1], ("OUTBOX__ADMIN__DATABASE_URL", &other)],
        "",
    );
    assert!(
        mismatched.code == Some(1) && mismatched.stdout.contains("admin.database_url: points to a different"),
        "{mismatched:?}"
    );
}

#[test]
fn blocked_events_are_listed_retried_and_skipped() {
    let db = migrated("cli_blocked");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("USER", "ewa")];
    let run = |args: &[&str]| relay(directory.path(), args, &env, "");
    let fill = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                SELECT 'order', i, 'placed', '1' FROM generate_series(1, 4) AS i; \
                INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, blocked, \
                  last_error_kind, last_error) \
                SELECT id, event_id, bucket, aggregate_type, aggregate_id, 10, true, 'failed', E'no\\nroute' \
                  FROM outbox.events WHERE id <= 3";
    db.psql(fill).unwrap();

    let listed = run(&["blocked", "list", "--aggregate-type", "order", "--limit", "2", "--output", "json"]).json();
    let ids: Vec<_> = listed["items"].as_array().unwrap().iter().map(|item| item["id"].as_i64().unwrap()).collect();
    assert_eq!((ids, &listed["items"][0]["kind"]), (vec![1, 2], &"failed".into()));
    let text = run(&["blocked", "list", "--limit", "2"]).stdout;
    assert!(text.lines().count() == 3 && text.contains("no\\nroute"), "one event is one line: {text}");
    assert!(text.ends_with("there may be more: --after 2\n"), "{text}");
    assert!(run(&["status"]).stdout.contains("blocked         3"));

    for args in [&["blocked", "retry"][..], &["blocked", "skip", "--dry-run"]] {
        let refused = run(args);
        assert_eq!(refused.code, Some(2), "{refused:?}");
        assert!(refused.stderr.contains("--all: is required when no event filter"), "{refused:?}");
    }
    assert_eq!(run(&["blocked", "retry", "--all", "--aggregate-id", "1"]).code, Some(2));
    let affected = |args: &[&str]| {
        let done = run(&[args, &["--output", "json"]].concat());
        assert_eq!(done.code, Some(0), "{done:?}");
        done.json()["affected"].as_u64().unwrap()
    };
    assert_eq!(affected(&["blocked", "skip", "--all", "--dry-run"]), 3);
    assert_eq!(affected(&["blocked", "skip", "--aggregate-id", "2", "--reason", "sent by hand"]), 1);
    assert_eq!(affected(&["blocked", "skip", "--aggregate-id", "2"]), 0);
    assert_eq!(run(&["blocked", "retry", "--all"]).stdout, "2 will be sent again\n");
    assert_eq!(run(&["blocked", "list", "--all"]).stdout, "");
    let waiting = run(&["retries", "list", "--aggregate-type", "order"]).stdout;
    let message = "order 1  placed  failed, due now: no\\nroute\n";
    assert!(waiting.lines().count() == 2 && waiting.contains(message), "{waiting}");
    let audit = db.psql("SELECT os_user = 'ewa', action, affected, reason FROM outbox.audit ORDER BY id").unwrap();
    assert_eq!(audit, "t|blocked skip|1|sent by hand\nt|blocked retry|2|");
    assert_eq!(db.psql("SELECT id, reason_kind, attempts FROM outbox.dead_letters").unwrap(), "2|failed|10");
}

mod slow {
    use super::*;

    #[test]
    fn dead_letters_are_listed_shown_redriven_and_discarded() {
        let db = migrated("cli_dead_letters");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("USER", "ewa")];
        let run = |args: &[&str]| relay(directory.path(), args, &env, "");
        // Dead letters of two kinds. Higher IDs are older.
        let fill = "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, headers, \
                      created_at, attempts, reason_kind, reason, died_at) \
                    SELECT i, ('00000000-0000-4000-8000-00000000000' || i)::uuid, 'order', '7', 'placed', '{\"n\": 1.10}', \
                      '{\"tenant\":\"a\"}', '2026-01-02 03:04:05Z', 10, CASE WHEN i > 4 THEN 'rejected' ELSE 'failed' END, \
                      E'no\\nroute', now() - i * interval '1 hour' FROM generate_series(1, 6) AS i";
        db.psql(fill).unwrap();
        let ids = |args: &[&str]| -> Vec<i64> {
            let listed = run(&[&["dead-letters", "list", "--output", "json"], args].concat());
            let listed = listed.json();
            listed["items"].as_array().unwrap().iter().map(|item| item["id"].as_i64().unwrap()).collect()
        };
        assert_eq!(ids(&[]), [1, 2, 3, 4, 5, 6]);
        assert_eq!(ids(&["--since", "150m", "--kind", "failed"]), [1, 2]);
        assert_eq!(ids(&["--before", "270m", "--event-type", "placed", "--aggregate-id", "7"]), [5, 6]);
        assert_eq!(ids(&["--before", "2020-01-01T00:00:00Z"]), [0; 0]);
        assert_eq!(ids(&["--limit", "2", "--after", "3"]), [4, 5]);
        let text = run(&["dead-letters", "list", "--limit", "2"]).stdout;
        assert!(text.lines().count() == 3 && text.contains("no\\nroute") && text.ends_with("--after 2\n"), "{text}");
        let wrong = run(&["dead-letters", "list", "--since", "yesteryear"]);
        assert!(wrong.code == Some(2) && wrong.stderr.contains("--since: `yesteryear` is neither"), "{wrong:?}");

        let second = "00000000-0000-4000-8000-000000000002";
        let shown = run(&["dead-letters", "show", second, "--output", "json"]).json();
        let item = &shown["items"][0];
        assert_eq!((&item["payload"], &item["headers"]), (&"{\"n\": 1.10}".into(), &"{\"tenant\":\"a\"}".into()));
        assert_eq!(item["created_at"], "2026-01-02T03:04:05.000000Z");
        let text = run(&["dead-letters", "show", second]).stdout;
        assert!(text.contains("payload         {\"n\": 1.10}\n") && text.contains("no\\nroute"), "{text}");
        assert!(text.contains("headers         {\"tenant\":\"a\"}\n"), "{text}");
        let empty = run(&["dead-letters", "list", "--since", "2h", "--before", "3h"]);
        let expected = "error: --since: must be earlier than `before`\n";
        assert_eq!((empty.code, empty.stderr.as_str()), (Some(2), expected));
        let missing = run(&["dead-letters", "show", "00000000-0000-4000-8000-00000000000a"]);
        assert!(missing.code == Some(1) && missing.stderr.contains("no dead letter has the event id"), "{missing:?}");

        for args in [&["redrive"][..], &["redrive", "--all", "--kind", "failed"], &["discard", "--all"]] {
            assert_eq!(run(&[&["dead-letters"], args].concat()).code, Some(2), "{args:?}");
        }
        assert_eq!(run(&["dead-letters", "redrive", "--all", "--dry-run"]).stdout, "6 would be sent again\n");
        #[cfg(target_os = "linux")]
        for (dry_run, done) in [("--dry-run", false), ("--rate=9", true)] {
            let args = ["dead-letters", "redrive", "--aggregate-id", "nobody's", dry_run];
            let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
            let unread = command(directory.path(), &args, &env).stdout(full).output().unwrap();
            let message = String::from_utf8(unread.stderr).unwrap();
            assert_eq!(
                (unread.status.code(), message.contains("the change is committed")),
                (Some(1), done),
                "{message}"
            );
        }
        let redriven = ["dead-letters", "redrive", "--kind", "failed", "--rate", "2", "--reason", "mended"];
        assert_eq!(run(&redriven).stdout, "4 will be sent again\n");
        assert_eq!(run(&redriven).stdout, "0 will be sent again\n");
        let events = "SELECT id, right(event_id::text, 1), payload, headers, created_at FROM outbox.events ORDER BY id";
        let row = |n| format!("{n}|{n}|{{\"n\": 1.10}}|{{\"tenant\":\"a\"}}|2026-01-02 03:04:05+00");
        assert_eq!(db.psql(events).unwrap(), [1, 2, 3, 4].map(row).join("\n"));
        let sixth = "00000000-0000-4000-8000-000000000006";
        assert_eq!(run(&["dead-letters", "redrive", "--event-id", sixth, "--new-id"]).code, Some(0));
        let same = format!("SELECT count(*) FROM outbox.events WHERE event_id = '{sixth}'");
        assert_eq!(
            (db.psql(&same).unwrap(), db.psql("SELECT count(*) FROM outbox.events").unwrap()),
            ("0".into(), "5".into())
        );
        // Invalid dead letters do not prevent the others from being redriven.
        db.psql(&fill.replace("generate_series(1, 6)", "generate_series(7, 9)")).unwrap();
        db.psql("UPDATE outbox.dead_letters SET aggregate_type = '' WHERE id = 8").unwrap();
        let rejecting_trigger = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                              IF new.event_id::text LIKE '%7' THEN RAISE EXCEPTION 'not this one'; END IF; RETURN new; END $$;
                            CREATE TRIGGER refuse BEFORE INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION refuse()";
        db.psql(rejecting_trigger).unwrap();
        let partial = run(&["dead-letters", "redrive", "--kind", "rejected", "--since", "30d"]);
        assert_eq!(partial.code, Some(1), "{partial:?}");
        let expected = "error: 2 will be sent again; 2 skipped as invalid: 00000000-0000-4000-8000-000000000007: not this one; \
                    00000000-0000-4000-8000-000000000008: ";
        assert!(partial.stderr.contains(expected) && partial.stderr.contains("fix the rows"), "{partial:?}");
        db.psql("DROP TRIGGER refuse ON outbox.events").unwrap();
        assert_eq!(run(&["dead-letters", "redrive", "--event-id", &sixth.replace('6', "7")]).code, Some(0));
        db.psql("UPDATE outbox.dead_letters SET died_at = 'infinity' WHERE id = 8").unwrap();
        assert_eq!(ids(&[]), [8]);
        // A dead letter dated `infinity` is never before the command's start time, so it is kept.
        assert_eq!(run(&["dead-letters", "discard", "--all", "--reason", "test data"]).stdout, "0 deleted\n");
        db.psql("UPDATE outbox.dead_letters SET died_at = now() WHERE id = 8").unwrap();
        let discarded = run(&["dead-letters", "discard", "--all", "--reason", "test data", "--output", "json"]);
        assert_eq!(discarded.json(), serde_json::json!({ "affected": 1 }));
        let audit = db.psql("SELECT os_user = 'ewa', action, filter, affected, reason FROM outbox.audit ORDER BY id");
        let audit = audit.unwrap();
        // Each audit entry records the command's start time as its `before` filter, which excludes later dead letters.
        let filters = ["\"kind\":\"failed\"", &format!("\"event_ids\":[\"{sixth}\"]")];
        for (line, filter) in audit.lines().zip([filters[0], filters[0], filters[1]]) {
            assert!(line.starts_with(&format!("t|dead-letters redrive|{{{filter},\"before\":\"20")), "{audit}");
        }
        let last = audit.lines().last().unwrap();
        assert!(
            last.starts_with("t|dead-letters discard|{\"before\":\"20") && last.ends_with("|1|test data"),
            "{audit}"
        );
        db.psql("DROP SCHEMA outbox CASCADE").unwrap();
        let gone = run(&["dead-letters", "list"]);
        assert!(gone.stderr.contains("run `outbox-relay migrate up`"), "{gone:?}");
    }

    /// A trigger dead-letters each redriven event again before the next page is read.
    #[test]
    fn redrive_finishes_even_if_the_redriven_events_are_dead_lettered_again() {
        let db = migrated("cli_bounce");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
        let letters = "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
                         attempts, reason_kind, reason) \
                       SELECT nextval('outbox.events_id_seq'), gen_random_uuid(), 'order', i, 'placed', '1', now(), 1, 'rejected', 'no' \
                         FROM generate_series(1, 2500) AS i; \
                       CREATE FUNCTION bounce() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                         INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, \
                           created_at, attempts, reason_kind, reason, died_at) \
                         VALUES (new.id, new.event_id, new.aggregate_type, new.aggregate_id, new.event_type, new.payload, \
                           new.created_at, 1, 'rejected', 'no', clock_timestamp()); \
                         DELETE FROM outbox.events WHERE id = new.id; RETURN NULL; END $$; \
                       CREATE TRIGGER bounce AFTER INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION bounce()";
        db.psql(letters).unwrap();
        let redrive = ["dead-letters", "redrive", "--all", "--rate", "1000000"];
        let done = relay(directory.path(), &redrive, &env, "");
        assert_eq!(done.stdout, "2500 will be sent again\n", "{done:?}");
        assert!(done.stderr.contains("if interrupted, repeat this command with --before 20"), "{done:?}");

        let running = Running::start(directory.path(), &env);
        let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
        let api = Client::new(&address, "Host: localhost\r\n");
        let (mut body, mut sent) = (serde_json::json!({ "all": true }), Vec::new());
        loop {
            let response = api.post("/dead-letters/redrive", &body.to_string());
            sent.push(response["affected"].as_u64().unwrap());
            let Some(next) = response.get("next") else { break };
            body = serde_json::json!({ "all": true, "after": next, "until": response["until"] });
        }
        assert_eq!(sent, [1000, 1000, 500]);
        let twice =
            api.expect(400, "POST", "/dead-letters/redrive", r#"{"all": true, "dry_run": true, "dry_run": false}"#);
        assert!(twice["error"].as_str().unwrap().contains("duplicate field `dry_run`"), "{twice}");
    }

    #[test]
    fn purging_dead_letters_requires_both_a_cutoff_time_and_a_reason() {
        let db = migrated("cli_purge");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
        let run = |args: &[&str]| relay(directory.path(), &[&["purge"], args].concat(), &env, "");
        let fill = "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
                      attempts, reason_kind, reason, died_at) \
                    SELECT i, gen_random_uuid(), 'order', '7', 'placed', '1', now(), 10, 'failed', 'x', now() - i * interval '1 day' \
                      FROM generate_series(1, 5) AS i";
        db.psql(fill).unwrap();
        let old = ["--dead-letters", "--before", "60h"];
        for wrong in [&[][..], &["--dead-letters"], &old] {
            assert_eq!(run(wrong).code, Some(2), "{wrong:?}");
        }
        assert_eq!(run(&[&old[..], &["--dry-run"]].concat()).stdout, "3 would be deleted\n");
        assert_eq!(run(&[&old[..], &["--reason", "old"]].concat()).stdout, "3 deleted\n");
        assert_eq!(run(&["--before", "1h"]).stdout, "0 published events removed\n");
        assert_eq!(db.psql("SELECT action, affected, reason FROM outbox.audit").unwrap(), "dead-letters discard|3|old");
    }
}

#[test]
fn errors_quote_no_value_from_a_url() {
    let directory = tempfile::tempdir().unwrap();
    for url in [
        "https://localhost/hook#signing=whsec_hunter2",
        "https://localhost/hook#signing=none&request_timeout=5s;key=hunter2",
        "https://localhost/hook#signing=none&max_batch_events=5;key=hunter2",
        "https://localhost/hook#signing=none&max_message_bytes=5MiB;key=hunter2",
        "https://localhost/hook#secret_file=/missing;key=hunter2",
        "kafka://localhost:9092?sasl=plain;password=hunter2",
        "kafka://localhost:9092?sasl=plain;pwd=hunter2",
        "kafka://localhost:9092?topic=a;password=hunter2",
        "nats://localhost?topic=a,token=hunter2",
        "kafka://localhost:9092?tls=true;pwd=hunter2",
        "kafka://localhost:9092?ca_file=/missing.pem;pwd=hunter2",
    ] {
        let env = [("OUTBOX__DATABASE__URL", "postgres://localhost/app"), ("OUTBOX__ROUTE__0__URL", url)];
        let done = relay(directory.path(), &["check"], &env, "");
        assert!(done.code == Some(2) && !format!("{done:?}").contains("hunter2"), "{url}: {done:?}");
    }
}
