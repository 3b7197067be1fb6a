//! The console in headless Chromium, against a real relay, database and webhook. `console.cjs` drives the browser.

use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, StatusCode};
use outbox_testkit::services::{browser, require};

use crate::cli::binary::command;
use crate::cli::database::migrated;
use crate::cli::running::Running;

/// HTML for every user-controlled field. `console.cjs` checks that it is escaped: no `<mark>` element may appear.
const MARKUP: &str = r#""><mark>&amp;</mark>"#;

const FAILING: &str = "00000000-0000-4000-8000-000000000001";
const STUCK: &str = "00000000-0000-4000-8000-000000000002";

#[test]
fn operator_can_recover_a_stuck_event_and_read_only_user_cannot_make_changes() {
    let db = migrated("cli_console");
    let mut node = require("browser", browser::playwright(&|line| eprintln!("{line}")));

    // The endpoint rejects the failing event until the event behind it has been delivered.
    let delivered = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&delivered);
    let receive = axum::routing::post(move |headers: HeaderMap, _: axum::body::Bytes| async move {
        let mut log = log.lock().unwrap();
        if headers["event-id"] == FAILING && log.is_empty() {
            return (StatusCode::UNPROCESSABLE_ENTITY, "<mark>no</mark>");
        }
        log.push(headers["event-id"].clone());
        (StatusCode::OK, "")
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = listener.local_addr().unwrap();
    runtime.spawn(axum::serve(listener, axum::Router::new().route("/", receive)).into_future());

    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "admin = {{ token = 'operator-0123456789', read_token = 'reader-0123456789' }}
         relay = {{ name = '{MARKUP}', max_attempts = 1, blame_after = '0s', on_dead = 'block' }}
         history.keep = '1d'
         route = [{{ name = 'orders', webhook = {{ url = 'http://{endpoint}/', signing = 'none', connect_timeout = '1m' }} }}]"
    );
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    db.psql(&format!(
        "SELECT outbox.enqueue('order', '17', 'order.placed', '{{}}', event_id => '{FAILING}');
         SELECT outbox.enqueue('order', '17', 'order.paid', '{{}}', event_id => '{STUCK}');
         {}",
        include_str!("console_dead_letters.sql").replace("{markup}", MARKUP)
    ))
    .unwrap();

    let running = Running::start(directory.path(), &env);
    let origin = format!("http://{}", running.log_with("admin")["admin"].as_str().unwrap());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/cli/console.cjs");
    assert!(node.args([script, &origin, MARKUP, STUCK]).status().unwrap().success());

    let mut delivered = delivered.lock().unwrap().clone();
    delivered.dedup();
    assert_eq!(delivered, [STUCK, FAILING]);
    assert_eq!(db.psql("SELECT reason FROM outbox.dead_letters").unwrap(), "kept");
    let audit = db.psql(&format!(
        "SELECT action, sum(affected), bool_and(os_user = '{MARKUP}') FROM outbox.audit GROUP BY action ORDER BY min(id)"
    ));
    let expected = [
        "blocked skip|1|t",
        "dead-letters redrive|1|t",
        "routes pause|1|t",
        "routes resume|1|t",
        "dead-letters discard|2100|t",
    ];
    assert_eq!(audit.unwrap(), expected.join("\n"));
}

/// No relay runs, so the events stay in their states.
#[test]
fn back_reload_and_a_double_click_change_only_the_selected_events_once() {
    let db = migrated("cli_console_changes");
    let mut node = require("browser", browser::playwright(&|line| eprintln!("{line}")));
    db.psql(include_str!("console_changes.sql")).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let config = format!("database.url = '{}'\nadmin.token = 'operator-0123456789'\nhistory.keep = '1d'", db.url);
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
    let args = ["console", "--set", "admin.listen=127.0.0.1:0", "--set", "log.format=json"];
    let running = Running::spawn(command(directory.path(), &args, &[]));
    let origin = format!("http://{}", running.log_with("admin")["admin"].as_str().unwrap());

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/cli/console_changes.cjs");
    assert!(node.args([script, &origin]).status().unwrap().success());

    let audit = db.psql("SELECT count(*), count(DISTINCT action), min(affected), max(affected) FROM outbox.audit");
    assert_eq!(audit.unwrap(), "8|8|2|2");
}
