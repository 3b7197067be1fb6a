//! Blank and long audit reasons, in commands and over the API.

use serde_json::json;

use crate::cli::api_client::Client;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::Running;

#[test]
fn blank_reason_is_refused_and_a_long_one_is_accepted_with_a_warning() {
    let db = migrated("cli_reasons");
    let directory = tempfile::tempdir().unwrap();
    let env = [
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__NAME", "orders"),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
    ];
    let run = |command: &str, reason: &str| {
        let args: Vec<&str> = command.split(' ').chain(["--reason", reason]).collect();
        relay(directory.path(), &args, &env, "")
    };
    let stderr = |command: &str, reason: &str| {
        let finished = run(command, reason);
        assert_eq!(finished.code, Some(0), "{command}: {finished:?}");
        finished.stderr
    };
    for (command, blank) in [("dead-letters discard --all", ""), ("purge --dead-letters --before 1d", " ")] {
        let refused = run(command, blank);
        assert!(refused.code == Some(2) && refused.stderr.contains("give a reason"), "{command}: {refused:?}");
    }
    assert!(!stderr("dead-letters discard --all", &"ä".repeat(500)).contains("warning: reason"));
    let longest = "x".repeat(100_000);
    for command in ["retries now --all", "purge --before 1d", "wal drop", "routes pause orders", "routes resume orders"]
    {
        assert!(stderr(command, &longest).contains("warning: reason: has 100000 characters"), "{command}");
    }
    assert_eq!(db.psql("SELECT max(length(reason)) FROM outbox.audit").unwrap(), "100000");

    let running = Running::start(directory.path(), &env);
    let api = Client::new(running.log_with("admin")["admin"].as_str().unwrap(), "Host: localhost\r\n");
    let blank = api.expect(400, "POST", "/dead-letters/discard", r#"{"all": true, "reason": ""}"#);
    assert!(blank.to_string().contains("give a reason"), "{blank}");
    let long = "ä".repeat(501);
    let expected = ["reason", "actor"].map(|field| format!("{field}: has 501 characters; at most 500 are recommended"));
    for (path, body) in [
        ("/dead-letters/redrive", json!({ "all": true, "reason": long, "actor": long })),
        ("/routes/resume", json!({ "route": "orders", "reason": long, "actor": long })),
    ] {
        assert_eq!(api.post(path, &body.to_string())["warnings"], json!(expected), "{path}");
    }
}
