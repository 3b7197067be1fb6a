//! Capture through the binary: configuration, `wal` commands, probes and dead letters.

use outbox_fixtures::wait::{block_until_rows, guard};
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::require;
use tempfile::TempDir;

use crate::cli::api_client::exchange;
use crate::cli::binary::{Finished, relay};
use crate::cli::running::{Running, TOKEN, block_until_command, released};

const CAPTURE: &str =
    "[capture]\nslot = 'app'\nidle_checkpoint = '200ms'\n[[capture.table]]\nname = 'public.outboxevent'\n";

fn configure(directory: &TempDir, url: &str, rest: &str) {
    let config = format!("[database]\nurl = '{url}'\n[[route]]\n[route.stdout]\n{rest}");
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
}

fn call(directory: &TempDir, args: &str, code: i32) -> Finished {
    let done = relay(directory.path(), &args.split(' ').collect::<Vec<_>>(), &[], "");
    assert_eq!(done.code, Some(code), "{args}: {done:?}");
    done
}

fn prepared(settings: &str) -> (Postgres, TempDir) {
    prepared_by(settings, |directory, args| call(directory, args, 0).stdout)
}

/// Starts a server and prepares it for capture. `run` executes a CLI command and returns its output.
fn prepared_by(settings: &str, run: impl Fn(&TempDir, &str) -> String) -> (Postgres, TempDir) {
    let server = require("pg", Postgres::start(Options::default().with_setting("wal_level", "logical")));
    let directory = tempfile::tempdir().unwrap();
    configure(&directory, &server.url(), &format!("{CAPTURE}{settings}"));
    let columns = "id serial, aggregatetype text DEFAULT 'order', aggregateid int, type text, payload json";
    server.psql(&format!("CREATE TABLE outboxevent ({columns})")).unwrap();
    run(&directory, "migrate up");
    server.psql(&run(&directory, "wal sql")).unwrap();
    (server, directory)
}

fn insert(server: &Postgres, rows: &str) {
    server.psql(&format!("INSERT INTO outboxevent (aggregateid, type) VALUES {rows}")).unwrap();
}

fn start(directory: &TempDir) -> (Running, String) {
    let running = Running::start(directory.path(), &[]);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    (running, address)
}

/// Waits for an event of this type, skipping duplicates of earlier events.
fn published(running: &Running, event_type: &str) -> serde_json::Value {
    let events = std::iter::repeat_with(|| running.stdout.recv_timeout(guard()).unwrap());
    let mut events = events.map(|line| serde_json::from_str::<serde_json::Value>(&line).unwrap());
    events.find(|event| event["event_type"] == event_type).unwrap()
}

#[track_caller]
fn responds(address: &str, path: &str, parts: &[&str]) {
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close\r\n\r\n");
    block_until_command(&format!("{path} shows {parts:?}"), || {
        let response = exchange(address, &request, b"");
        parts.iter().all(|part| response.contains(part))
    });
}

#[track_caller]
fn until(server: &Postgres, rows: &str) {
    block_until_rows(&server.url(), &format!("SELECT EXISTS (SELECT FROM {rows})"), "t");
}

#[test]
fn capture_is_set_up_halted_resumed_and_dropped() {
    let (server, directory) = prepared("header_columns = { tenant = 'aggregateid' }\n[relay]\non_dead = 'continue'");
    insert(&server, "(7, 'existing')");
    assert!(call(&directory, "check --connect", 1).stdout.contains("wal init"));
    let refused = call(&directory, "wal init", 1).stderr;
    assert!(["public.outboxevent has rows", "--backfill", "--skip-existing"].iter().all(|part| refused.contains(part)));
    assert_eq!(call(&directory, "wal init --backfill --order-by id --output json", 0).json()["backfilled"], 1);
    call(&directory, "check --connect", 0);
    assert!(call(&directory, "wal drop --timeout 100ms", 1).stderr.contains("nothing was dropped"));

    let (running, address) = start(&directory);
    assert_eq!(published(&running, "existing")["headers"]["tenant"], "7");
    insert(&server, "(7, NULL), (7, 'next')");
    published(&running, "next");
    let dead =
        "outbox.dead_letters WHERE reason_kind = 'undecodable' AND reason LIKE '%public.outboxevent: event_type%'";
    until(&server, dead);
    call(&directory, "dead-letters redrive --all", 0);
    until(&server, dead);
    responds(&address, "/metrics", &["outbox_capture_events_total{route=\"*\"} 2", "defects_total{route=\"*\"} 1"]);

    server.psql("ALTER PUBLICATION app SET (publish = 'insert')").unwrap();
    responds(&address, "/readyz", &["HTTP/1.1 503", "capture gap"]);
    responds(&address, "/metrics", &["outbox_capture_halted{route=\"*\"} 1"]);
    assert_eq!(call(&directory, "wal status --output json", 0).json()["state"], "gap");
    assert!(call(&directory, "status", 0).stdout.contains("not working: capture gap"));
    server.psql("SELECT outbox.enqueue('order', '8', 'direct', '{}')").unwrap();
    published(&running, "direct");
    call(&directory, "wal accept --reason harmless", 0);
    responds(&address, "/readyz", &["HTTP/1.1 200"]);

    insert(&server, "(7, 'last')");
    call(&directory, "wal drop", 0);
    published(&running, "last");
    assert_eq!(call(&directory, "wal status", 0).stdout, "state: off\n");
    assert!(call(&directory, "wal init --skip-existing", 0).stdout.contains("existing rows were not copied"));
}

#[test]
fn readiness_status_check_and_console_show_why_capture_cannot_connect() {
    let (server, directory) = prepared("");
    call(&directory, "wal init", 0);
    assert!(call(&directory, "wal skip --reason none", 1).stderr.contains("nothing was skipped"));
    // Point `wal.url` at a listener that closes each connection at once, so that capture cannot connect.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let wal = format!("[wal]\nurl = 'postgres://postgres@{}/postgres'", listener.local_addr().unwrap());
    std::thread::spawn(move || listener.incoming().for_each(drop));
    configure(&directory, &server.url(), &format!("{CAPTURE}{wal}"));
    until(&server, "pg_replication_slots WHERE NOT active");

    let (_running, address) = start(&directory);
    let cause = "replication connection";
    responds(&address, "/readyz", &["HTTP/1.1 503", cause]);
    responds(&address, "/metrics", &["outbox_capture_halted{route=\"*\"} 1"]);
    for (command, code) in [("status", 0), ("wal status", 0), ("check --connect", 1)] {
        block_until_command(&format!("`{command}` shows the cause"), || {
            let done = relay(directory.path(), &command.split(' ').collect::<Vec<_>>(), &[], "");
            done.code == Some(code) && done.stdout.contains(cause)
        });
    }
    responds(&address, "/ui/", &["href=\"#capture\"", cause]);
}

#[test]
fn slot_advances_past_blocked_events_and_is_still_monitored_after_capture_is_unconfigured() {
    let (server, directory) = prepared("");
    call(&directory, "wal init", 0);
    insert(&server, "(7, NULL), (7, 'waiting'), (8, 'other')");
    let end = server.psql("SELECT pg_current_wal_flush_lsn()").unwrap();
    let (running, _) = start(&directory);
    published(&running, "other");
    until(&server, "outbox.retries WHERE blocked AND last_error LIKE '%event_type must be%'");
    until(&server, &format!("pg_replication_slots WHERE confirmed_flush_lsn >= '{end}'"));
    assert_eq!(server.psql("SELECT count(*) FROM outbox.events WHERE aggregate_id = '7'").unwrap(), "2");
    drop(running);
    server.psql("UPDATE outbox.relays SET lease_end = now()").unwrap();
    until(&server, "pg_replication_slots WHERE NOT active");

    configure(&directory, &server.url(), "");
    let (_running, address) = start(&directory);
    responds(
        &address,
        "/metrics",
        &["outbox_wal_slot_active{route=\"*\"} 0", "wal_retained_bytes{", "capture_lag_bytes{"],
    );
    assert!(call(&directory, "check --connect", 0).stdout.contains("retains WAL"));
    call(&directory, "wal drop --force", 0);
    assert_eq!(server.psql("SELECT count(*) FROM pg_replication_slots").unwrap(), "0");
}

#[cfg(feature = "webhook")]
#[test]
fn replication_slot_advances_during_a_broker_outage() {
    let (server, directory) = prepared("");
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let webhook = format!("[route.webhook]\nsigning = 'none'\nurl = 'http://{}'", unresponsive.local_addr().unwrap());
    let path = directory.path().join("outbox.toml");
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("[route.stdout]", &webhook)).unwrap();
    call(&directory, "wal init", 0);
    let _running = start(&directory);
    // Insert more rows in one transaction than capture copies in one batch.
    server
        .psql("INSERT INTO outboxevent (aggregateid, type) SELECT n, 'e' FROM generate_series(1, 2500) AS n")
        .unwrap();
    let end = server.psql("SELECT pg_current_wal_flush_lsn()").unwrap();
    until(&server, &format!("pg_replication_slots WHERE confirmed_flush_lsn >= '{end}'"));
    assert_eq!(server.psql("SELECT count(*) FROM outbox.events").unwrap(), "2500");
}

mod released {
    use super::*;

    #[test]
    #[ignore = "needs the released binary; run `cargo xtask compat`"]
    fn released_relay_hands_its_replication_slot_to_the_current_version_without_loss() {
        let run_released = |directory: &TempDir, args: &str| {
            let output = released(directory.path(), args, &[]).output().unwrap();
            assert!(output.status.success(), "{args}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let (server, directory) = prepared_by("", run_released);
        run_released(&directory, "wal init");
        let mut old = Running::start_released(directory.path(), &[]);
        insert(&server, "(7, 'before')");
        published(&old, "before");
        old.signal("-TERM");
        assert_eq!(old.exit_code(), Some(0));

        insert(&server, "(7, 'between')");
        call(&directory, "migrate up", 0);
        call(&directory, "check --connect", 0);
        let (new, address) = start(&directory);
        insert(&server, "(7, 'after')");
        for expected in ["between", "after"] {
            let line = new.stdout.recv_timeout(guard()).unwrap();
            assert!(line.contains(&format!(r#""event_type":"{expected}""#)), "{line}");
        }
        responds(&address, "/readyz", &["HTTP/1.1 200"]);
        assert_eq!(call(&directory, "wal status --output json", 0).json()["state"], "on");
    }
}

#[cfg(feature = "kafka-base")]
#[test]
fn check_warns_about_differences_from_the_connector_only_if_a_route_reproduces_it() {
    let (server, directory) = prepared("");
    server.psql("ALTER TABLE outboxevent ADD sent timestamptz, ALTER aggregateid TYPE uuid USING NULL").unwrap();
    // The broker never responds, which fails its own check but not that of capture.
    let broker = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, address) = (server.url(), broker.local_addr().unwrap());
    for (format, converter, expected) in [
        ("plain", "string", [false, false]),
        ("debezium", "json", [true, false]),
        ("debezium", "json-with-schema", [true, true]),
    ] {
        let config = format!(
            "[database]\nurl = '{url}'\n[[route]]\nformat = '{format}'\n\
             [route.kafka]\nbrokers = '{address}'\nconnect_timeout = '100ms'\nkey_converter = '{converter}'\n\
             {CAPTURE}header_columns = {{ sent = 'sent' }}"
        );
        std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
        let report = call(&directory, "check --connect", 1).stdout;
        let warned =
            ["sent", "aggregateid"].map(|name| report.contains(&format!("capture: warning: column {name} of")));
        assert_eq!(warned, expected, "{format}, {converter}: {report}");
    }
}
