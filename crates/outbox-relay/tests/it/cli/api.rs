//! The HTTP API of a running relay, compared with the equivalent CLI commands.

use serde_json::{Value, json};

use crate::cli::api_client::{Client, exchange};
use crate::cli::binary::{command, relay};
use crate::cli::database::migrated;
use crate::cli::running::Running;

/// Six dead letters of two kinds, three blocked events and one event awaiting a retry.
const FILL: &str = "\
INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, headers, created_at, \
    attempts, reason_kind, reason, died_at) \
  SELECT i, ('00000000-0000-4000-8000-00000000000' || i)::uuid, 'order', '7', 'placed', '{\"n\": 1.10}', \
    '{\"tenant\":\"a\"}', '2026-01-02 03:04:05Z', 10, CASE WHEN i > 4 THEN 'rejected' ELSE 'failed' END, E'no\\nroute', \
    now() - i * interval '1 hour' FROM generate_series(1, 6) AS i; \
INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
  SELECT 'order', i, 'placed', '1' FROM generate_series(1, 4) AS i; \
INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, blocked, last_error_kind, \
    last_error, next_attempt_at) \
  SELECT id, event_id, bucket, aggregate_type, aggregate_id, 10, id < 4, 'failed', 'refused', now() + interval '1 hour' \
    FROM outbox.events";

/// Removes the `*_seconds` fields, which change between two requests.
fn without_durations(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            fields.retain(|name, _| !name.ends_with("_seconds"));
            fields.values_mut().for_each(|value| *value = without_durations(value.take()));
        }
        Value::Array(values) => values.iter_mut().for_each(|value| *value = without_durations(value.take())),
        _ => {}
    }
    value
}

#[test]
fn configured_token_is_required_and_never_displayed() {
    let db = migrated("cli_api_token");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    std::fs::write(&file, "geheim-0123456789\n").unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__ADMIN__TOKEN_FILE", file.to_str().unwrap()),
        ("OUTBOX__LOG__LEVEL", "trace"),
    ];
    let run = |args: &[&str]| relay(directory.path(), args, &env, "");
    let shown = run(&["check", "--show"]).stdout;
    assert!(shown.contains("admin.token = ***") && !shown.contains("geheim"), "{shown}");
    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    // With a valid token, cross-origin requests are accepted too.
    let api = Client::new(
        &address,
        "Host: relay.example\r\nOrigin: https://admin.example\r\nAuthorization: Bearer geheim-0123456789\r\n",
    );
    api.get("/status");
    let response = api.request("GET", "/status", "", b"");
    assert!(
        !response.head.contains("access-control") && response.head.contains("cache-control: no-store"),
        "{response:?}"
    );
    for wrong in ["", "Authorization: Bearer geheim-0123456788\r\n"] {
        let unauthorized = api.with_headers(&format!("Host: localhost\r\n{wrong}"));
        for (method, path) in
            [("GET", "/status"), ("POST", "/blocked/retry"), ("GET", "/nowhere"), ("GET", "/openapi.json")]
        {
            let refused = unauthorized.request(method, path, "", b"");
            assert_eq!((refused.status, &refused.body["code"]), (401, &json!("denied")), "{refused:?}");
            assert!(refused.head.contains("www-authenticate: bearer"), "{refused:?}");
            api.validate(method, path, &refused);
        }
    }
    running.signal("-TERM");
    assert!(running.stderr.iter().all(|line| !line.contains("geheim-")));
}

/// Starts a relay with the configuration file in `directory`, and returns its admin address.
fn start_without_a_database(directory: &std::path::Path, env: &[(&str, &str)]) -> (Running, String) {
    let env = [&[("OUTBOX__DATABASE__URL", "postgres://127.0.0.1:1/app")], env].concat();
    let args = ["run", "--set", "admin.listen=127.0.0.1:0", "--set", "log.format=json"];
    let running = Running::spawn(command(directory, &args, &env));
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    (running, address)
}

#[track_caller]
fn assert_responds(address: &str, path: &str, token: &str, status: u16, text: &str) {
    let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n");
    let response = exchange(address, &format!("{head}Connection: close\r\n\r\n"), b"");
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(text), "{path}: {response}");
}

#[test]
fn relay_without_a_token_serves_only_probes_and_metrics() {
    let directory = tempfile::tempdir().unwrap();
    let (_running, address) = start_without_a_database(directory.path(), &[("OUTBOX__ROUTE__0__STDOUT", "{}")]);

    for path in ["/api/v1/status", "/api/v1/openapi.json", "/ui/", "/ui/dead-letters"] {
        assert_responds(&address, path, "", 403, "as NAME.token beside the configuration file NAME.toml");
    }
    assert_responds(&address, "/livez", "", 200, "live");
    assert_responds(&address, "/readyz", "", 503, "routes");
    assert_responds(&address, "/metrics", "", 200, "outbox_");
}

#[test]
fn token_from_init_is_private_and_works_only_while_its_file_is_usable() {
    const PATH: &str = "/api/v1/openapi.json";

    let directory = tempfile::tempdir().unwrap();
    let created = relay(directory.path(), &["init", "--broker", "stdout"], &[], "");
    let file = directory.path().join("outbox.token");
    let token = std::fs::read_to_string(&file).unwrap().trim().to_owned();
    assert!(created.stdout.contains("outbox.token") && !created.stdout.contains(&token), "{created:?}");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&file.metadata().unwrap()) & 0o077, 0);

    for env in [&[][..], &[("OUTBOX__ADMIN__TOKEN_FILE", "outbox.token")]] {
        let (running, address) = start_without_a_database(directory.path(), env);
        assert_responds(&address, PATH, "", 401, "missing or invalid");
        assert_responds(&address, PATH, &token, 200, "openapi");

        std::fs::write(&file, b"caf\xe9").unwrap();
        assert_responds(&address, PATH, &token, 403, "is not valid UTF-8");
        assert!(running.log_with("key")["error"].as_str().unwrap().contains("is not valid UTF-8"));
        let check_env = [&[("OUTBOX__DATABASE__URL", "postgres://127.0.0.1:1/app")], env].concat();
        std::fs::write(&file, "short").unwrap();
        let checked = relay(directory.path(), &["check"], &check_env, "");
        let report = format!("{}{}", checked.stdout, checked.stderr);
        assert!(checked.code != Some(0) && report.contains("must have 16 to 512 characters"), "{checked:?}");

        std::fs::remove_file(&file).unwrap();
        assert_responds(&address, "/ui/", &token, 403, "be read");

        std::fs::write(&file, &token).unwrap();
        assert_responds(&address, PATH, &token, 200, "openapi");
    }
}

#[test]
fn database_outage_returns_503_without_the_password() {
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", "postgres://127.0.0.1:1/app"),
        ("OUTBOX__ADMIN__DATABASE_URL", "postgres://operator:geheim@127.0.0.1:1/app"),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
    ];
    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = Client::new(&address, "Host: localhost\r\n");
    for (method, path, body) in [("GET", "/status", ""), ("POST", "/blocked/retry", r#"{"all": true}"#)] {
        let response = api.expect(503, method, path, body);
        assert_eq!(response["code"], "unavailable");
        let refused = response["error"].as_str().unwrap();
        assert!(refused.starts_with("cannot connect to the database: ") && !refused.contains("geheim"), "{refused}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn api_matches_cli_output_and_applies_changes() {
        let db = migrated("cli_api");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
        let run = |args: &[&str]| relay(directory.path(), &[args, &["--output", "json"]].concat(), &env, "");
        db.psql(FILL).unwrap();
        let running = Running::start(directory.path(), &env);
        let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
        let api = Client::new(&address, "Host: localhost\r\n");

        assert!(api.description["components"]["schemas"]["DeadLetters"].is_object());
        assert_eq!(api.description["paths"]["/dead-letters"]["get"]["operationId"], "listDeadLetters");

        let second = "00000000-0000-4000-8000-000000000002";
        for (path, args) in [
            ("/retries?kind=failed", &["retries", "list", "--kind", "failed"][..]),
            ("/blocked", &["blocked", "list"]),
            ("/blocked?aggregate_id=2&all=false", &["blocked", "list", "--aggregate-id", "2"]),
            ("/dead-letters?limit=2&after=3", &["dead-letters", "list", "--limit", "2", "--after", "3"]),
            ("/dead-letters?since=150m&kind=failed", &["dead-letters", "list", "--since", "150m", "--kind", "failed"]),
            (&format!("/dead-letters?event_ids={second}"), &["dead-letters", "list", "--event-id", second]),
            (&format!("/dead-letters/{second}"), &["dead-letters", "show", second]),
        ] {
            let response = without_durations(api.get(path));
            assert!(!response["items"].as_array().unwrap().is_empty(), "{path}");
            assert_eq!(response, without_durations(run(args).json()), "{path}");
        }
        let status = api.get("/status");
        assert_eq!((&status["blocked"]["rows"], &status["dead_letters"]["rows"]), (&json!(3), &json!(6)));
        let printed = run(&["status"]).json();
        assert_eq!(status.as_object().unwrap().len(), printed.as_object().unwrap().len(), "{printed}");

        assert_eq!(api.post("/blocked/skip", r#"{"all": true, "dry_run": true}"#)["affected"], 3);
        assert_eq!(api.post("/blocked/skip", r#"{"aggregate_id": "2", "reason": "by hand"}"#)["affected"], 1);
        assert_eq!(api.post("/blocked/retry", r#"{"all": true}"#), json!({ "affected": 2 }));
        assert_eq!(api.post("/dead-letters/redrive", r#"{"kind": "rejected"}"#)["affected"], 2);
        let audit = db.psql("SELECT os_user, action, affected, reason FROM outbox.audit ORDER BY id").unwrap();
        assert_eq!(audit, "|blocked skip|1|by hand\n|blocked retry|2|\n|dead-letters redrive|2|");

        // An invalid dead letter is skipped, and every request still makes progress.
        db.psql("UPDATE outbox.dead_letters SET aggregate_type = '' WHERE id = 3").unwrap();
        let mut body = json!({ "kind": "failed", "event_type": "placed", "since": "1d", "new_id": true });
        let (mut sent, mut unfit) = (0, Vec::new());
        loop {
            let response = api.post("/dead-letters/redrive", &body.to_string());
            sent += response["affected"].as_u64().unwrap();
            unfit.extend(response["unfit"].as_array().cloned().unwrap_or_default());
            let Some(next) = response.get("next") else { break };
            (body["after"], body["until"]) = (next.clone(), response["until"].clone());
        }
        assert_eq!((sent, unfit.len()), (4, 1), "{unfit:?}");
        assert!(unfit[0].as_str().unwrap().starts_with("00000000-0000-4000-8000-000000000003: "), "{unfit:?}");

        // Add more dead letters than one transaction handles, and make one too large for the relay to load.
        let many = "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
                      attempts, reason_kind, reason) SELECT i, gen_random_uuid(), 'order', '7', 'placed', '1', now(), 1, 'failed', \
                      'refused' FROM generate_series(101, 1100) AS i";
        db.psql(many).unwrap();
        let third = "/dead-letters/00000000-0000-4000-8000-000000000003";
        db.psql("UPDATE outbox.dead_letters SET payload = to_json(repeat('x', 9000000)) WHERE id = 3").unwrap();
        let refused = api.expect(422, "GET", third, "");
        assert!(refused["error"].as_str().unwrap().contains("use `outbox-relay dead-letters show"), "{refused}");
        assert_eq!(refused["code"], "too_large");
        for (state, code) in [("42501", "denied"), ("55P03", "busy"), ("XX000", "unavailable")] {
            let raise = format!(
                "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE SQLSTATE '{state}'; END$$; \
                 CREATE TRIGGER fail BEFORE DELETE ON outbox.dead_letters EXECUTE FUNCTION fail()"
            );
            db.psql(&raise).unwrap();
            assert_eq!(
                api.expect(503, "POST", "/dead-letters/discard", r#"{"all": true, "reason": "x"}"#)["code"],
                code
            );
            db.psql("DROP FUNCTION fail CASCADE").unwrap();
        }
        let mut discard = json!({ "all": true, "reason": "test data" });
        let first = api.post("/dead-letters/discard", &discard.to_string());
        assert_eq!(first["affected"], 1000);
        (discard["after"], discard["until"]) = (first["next"].clone(), first["until"].clone());
        assert_eq!(api.post("/dead-letters/discard", &discard.to_string()), json!({ "affected": 1 }));
        assert_eq!(api.expect(404, "GET", third, "")["code"], "not_found");
        assert_eq!(api.expect(400, "GET", "/blocked?since=soon", "")["code"], "invalid");
    }
}
