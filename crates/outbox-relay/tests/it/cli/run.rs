//! The `run` command as a process: probes, signals and delivery to stdout.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;

use outbox_fixtures::wait::{block_until, block_until_rows, guard};

use crate::cli::api_client::exchange;
use crate::cli::binary::{command, relay};
use crate::cli::database::migrated;
use crate::cli::running::{Running, block_until_command, lines};

/// Requests a probe endpoint and returns the status and body.
fn get(address: &str, path: &str) -> (u16, serde_json::Value) {
    let response = exchange(address, &format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"), b"");
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_default())
}

#[test]
fn run_delivers_events_serves_probes_and_stops_gracefully() {
    let db = migrated("cli_run");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let mut running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();

    let sql = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', (n % 3)::text, 'placed', json_build_object('n', n) FROM generate_series(1, 100) n";
    db.psql(sql).unwrap();
    let mut delivered = BTreeMap::<String, Vec<i64>>::new();
    for _ in 1..=100 {
        let line = running.stdout.recv_timeout(guard()).unwrap();
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        let aggregate = line["aggregate_id"].as_str().unwrap().to_owned();
        delivered.entry(aggregate).or_default().push(line["payload"]["n"].as_i64().unwrap());
    }
    for (rest, numbers) in delivered.values().enumerate() {
        let rest = i64::try_from(rest).unwrap();
        assert_eq!(*numbers, (1..=100).filter(|n| n % 3 == rest).collect::<Vec<_>>());
    }
    assert_eq!(delivered.len(), 3);
    let mut ready = serde_json::Value::Null;
    block_until("the relay is ready", || {
        let (status, body) = get(&address, "/readyz");
        ready = body;
        status == 200
    });
    let route = serde_json::json!({ "route": "default", "ready": true, "owner": true, "buckets": 64 });
    assert_eq!(ready, serde_json::json!({ "ready": true, "routes": [route] }));
    assert_eq!(get(&address, "/livez").0, 200);
    assert_eq!(get(&address, "/metricz").0, 404);
    block_until_rows(&db.url, "SELECT count(*) FROM outbox.events", "0");
    let status = relay(directory.path(), &["status", "--output", "json"], &env, "").json();
    assert_eq!((&status["owners"][0]["route"], &status["owners"][0]["buckets"]), (&"default".into(), &64.into()));

    running.signal("-TERM");
    assert_eq!(running.exit_code(), Some(0));
    assert!(running.stdout.recv_timeout(guard()).is_err(), "an event was duplicated without a crash");
    // The buckets are released, so the next relay does not have to wait for the lease to expire.
    let owned = db.psql("SELECT count(owner) FROM outbox.buckets").unwrap();
    assert_eq!(owned, "0");
}

#[test]
fn run_starts_without_a_database_and_reports_not_ready() {
    let directory = tempfile::tempdir().unwrap();
    let url = "postgres://relay:geheim@127.0.0.1:1/app";
    let env = [("OUTBOX__DATABASE__URL", url), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let mut running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let reason = || get(&address, "/readyz").1["routes"][0]["reason"].as_str().unwrap_or_default().to_owned();
    block_until("readiness blames the database", || reason().starts_with("database: "));
    assert_eq!((get(&address, "/readyz").0, get(&address, "/livez").0), (503, 200));
    assert!(!reason().contains("geheim"));
    running.signal("-INT");
    assert_eq!(running.exit_code(), Some(0));
    assert!(running.stderr.iter().all(|line| !line.contains("geheim")));
}

/// Opens more idle and half-written connections than the listener's limit.
#[test]
fn idle_http_connections_do_not_block_health_probes() {
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", "postgres://127.0.0.1:1/app"), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let mut silent: Vec<TcpStream> = Vec::new();
    // Health checks must be answered while silent connections are still open, without waiting for them to time out.
    // Repeat the attempt if a slow machine lets them time out first.
    block_until("probes overtake the silent connections", || {
        silent = (0..200).map(|_| TcpStream::connect(&address).unwrap()).collect();
        for stream in silent.iter_mut().step_by(2) {
            // The server may already have evicted this connection.
            let _ = stream.write_all(b"GET /livez HTTP/1.1\r\nHost: ");
        }
        for _ in 0..20 {
            assert_eq!(get(&address, "/livez").0, 200);
        }
        silent.iter().rev().take(32).all(|stream| {
            stream.set_nonblocking(true).unwrap();
            stream.peek(&mut [0; 1]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        })
    });
    for mut stream in silent {
        stream.set_nonblocking(false).unwrap();
        stream.set_read_timeout(Some(guard())).unwrap();
        // Expect EOF, or a reset if the client had sent data.
        let ended = stream.read(&mut [0; 1]);
        assert!(
            ended.as_ref().map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionReset, |read| *read == 0),
            "{ended:?}"
        );
    }
}

#[test]
fn port_in_use_fails_startup() {
    let directory = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let env = [
        ("OUTBOX__DATABASE__URL", "postgres://127.0.0.1:1/app"),
        ("OUTBOX__ROUTE__0__STDOUT", "{}"),
        ("OUTBOX__ADMIN__LISTEN", &address),
    ];
    let done = relay(directory.path(), &["run"], &env, "");
    assert_eq!(done.code, Some(1));
    let expected = format!("admin.listen: cannot listen on {address}");
    assert!(done.stderr.contains(&expected) && done.stderr.contains("choose another port"), "{}", done.stderr);
}

#[test]
#[cfg(target_os = "linux")]
fn closed_stdout_fails_startup() {
    let directory = tempfile::tempdir().unwrap();
    let script = format!("exec {} run >&-", env!("CARGO_BIN_EXE_outbox-relay"));
    let output = Command::new("sh")
        .args(["-c", &script])
        .current_dir(directory.path())
        .env("OUTBOX__DATABASE__URL", "postgres://nobody@127.0.0.1:1/none")
        .env("OUTBOX__ADMIN__LISTEN", "off")
        .env("OUTBOX__ROUTE__0__STDOUT", "{}")
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("stdout is closed"), "{error}");
}

mod slow {
    use super::*;

    #[test]
    fn debug_log_level_logs_each_batch_and_trace_level_logs_each_event() {
        let db = migrated("cli_log_levels");
        for (level, batches, each) in [("info", false, false), ("debug", true, false), ("trace", true, true)] {
            let directory = tempfile::tempdir().unwrap();
            let url = db.url.as_str();
            let env =
                [("OUTBOX__DATABASE__URL", url), ("OUTBOX__ROUTE__0__STDOUT", "{}"), ("OUTBOX__LOG__LEVEL", level)];
            let running = Running::start(directory.path(), &env);
            running.log_with("admin");
            let sql = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                       VALUES ('order', 'a1', 'placed', '{\"card\": \"geheim\"}')";
            db.psql(sql).unwrap();
            running.stdout.recv_timeout(guard()).unwrap();
            block_until_rows(&db.url, "SELECT count(*) FROM outbox.events", "0");
            running.signal("-TERM");
            let log: Vec<String> = running.stderr.iter().collect();
            let is_logged = |text: &str| log.iter().any(|line| line.contains(text));
            assert_eq!(is_logged(r#""message":"published""#), batches, "{level}: {log:#?}");
            assert_eq!(is_logged(r#""message":"read""#), batches, "{level}: {log:#?}");
            assert_eq!(is_logged(r#""outcome":"confirmed""#), each, "{level}: {log:#?}");
            assert!(!is_logged("geheim"), "{level}: {log:#?}");
        }
    }

    /// Starts the relay through `env`, whose option `how` sets SIGHUP to its default action or to ignored.
    #[cfg(target_os = "linux")]
    fn start_with_hangup(how: &str, directory: &std::path::Path, env: &[(&str, &str)]) -> Running {
        let mut run = Command::new("/usr/bin/env");
        run.args([
            how,
            env!("CARGO_BIN_EXE_outbox-relay"),
            "run",
            "--set",
            "admin.listen=off",
            "--set",
            "log.format=json",
        ]);
        run.current_dir(directory).env_clear().envs(env.iter().copied());
        let mut child = run.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (stdout, stderr) = (lines(child.stdout.take().unwrap()), lines(child.stderr.take().unwrap()));
        Running { child, stdout, stderr }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn relay_stops_gracefully_on_sighup_unless_it_was_started_with_sighup_ignored() {
        let db = migrated("cli_hangup");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
        let owned = "SELECT count(owner) FROM outbox.buckets";

        let mut running = start_with_hangup("--default-signal=HUP", directory.path(), &env);
        block_until_rows(&db.url, owned, "64");
        // Simulate a closed terminal: the output has no reader, and both the terminal and the shell send SIGHUP.
        (running.stdout, running.stderr) = (channel().1, channel().1);
        running.signal("-HUP");
        running.signal("-HUP");
        assert_eq!(running.exit_code(), Some(0));
        assert_eq!(db.psql(owned).unwrap(), "0");

        let mut running = start_with_hangup("--ignore-signal=HUP", directory.path(), &env);
        block_until_rows(&db.url, owned, "64");
        running.signal("-HUP");
        db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}')").unwrap();
        running.stdout.recv_timeout(guard()).unwrap();
        running.signal("-TERM");
        assert_eq!(running.exit_code(), Some(0));
        let asked = running.stderr.iter().find(|line| line.contains("waiting for broker acknowledgements")).unwrap();
        assert!(asked.contains("SIGTERM"), "{asked}");
    }

    #[test]
    fn second_signal_exits_immediately() {
        let db = migrated("cli_second_signal");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
        // Stdout is not read, so the pipe fills up, the publisher blocks and a graceful shutdown has to wait for it.
        let args = ["run", "--set", "admin.listen=off", "--set", "relay.shutdown_grace=1h"];
        let mut child = command(directory.path(), &args, &env).spawn().unwrap();
        let stderr = lines(child.stderr.take().unwrap());
        let payload = "x".repeat(100_000);
        let sql = format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', n::text, 'placed', to_json('{payload}'::text) FROM generate_series(1, 20) n"
        );
        db.psql(&sql).unwrap();
        let mut stdout = child.stdout.take().unwrap();
        let mut first = [0; 2];
        stdout.read_exact(&mut first).unwrap(); // wait until the relay is writing
        let mut running = Running { child, stdout: channel().1, stderr };
        running.signal("-TERM");
        let asked = running.stderr.iter().find(|line| line.contains("waiting for broker acknowledgements"));
        assert!(asked.is_some());
        block_until_command("the relay exits", || {
            running.signal("-TERM");
            running.child.try_wait().unwrap().is_some()
        });
        assert_eq!(running.exit_code(), Some(1));
        assert!(running.stderr.iter().any(|line| line.contains("exiting immediately")));
    }

    /// A crash or a full disk can leave a partial line. The next run must not append its first event to that line.
    #[test]
    fn relay_starts_a_new_line_if_its_output_file_ends_with_a_partial_line() {
        let db = migrated("cli_torn_file");
        let directory = tempfile::tempdir().unwrap();
        let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
        let path = directory.path().join("events.jsonl");
        for (left, kept) in [("", ""), ("{}\n", "{}\n"), ("{\"event_id\":\"01", "{\"event_id\":\"01\n")] {
            fs::write(&path, left).unwrap();
            let file = File::options().append(true).open(&path).unwrap();
            let mut run = command(directory.path(), &["run", "--set", "admin.listen=off"], &env);
            let mut child = run.stdin(Stdio::null()).stdout(file).spawn().unwrap();
            let stderr = lines(child.stderr.take().unwrap());
            let mut running = Running { child, stdout: channel().1, stderr };
            db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}')").unwrap();
            block_until_rows(&db.url, "SELECT count(*) FROM outbox.events", "0");
            running.signal("-TERM");
            assert_eq!(running.exit_code(), Some(0));
            let text = fs::read_to_string(&path).unwrap();
            let event = text.strip_prefix(kept).and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
            assert_eq!(event.unwrap_or_default()["aggregate_id"], "1", "{text:?}");
        }
    }
}
