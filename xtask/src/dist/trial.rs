//! Installs the relay in an empty directory and checks that it becomes ready and delivers events.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use outbox_services::process::{Guard, Identity, free_port, private_dir, wait_until};

use super::run_quietly;
use crate::cargo::output;
use crate::database::start_postgres;
use crate::{Outcome, error_text};

const EVENTS: usize = 1000;

/// The timeout for each step. Start-up normally takes 1 s.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Installs the relay and tests it against a new PostgreSQL server. `install` must put `outbox-relay` in the directory
/// that it is given.
pub(super) fn run(name: &str, install: impl FnOnce(&Path) -> Outcome) -> Outcome {
    let postgres = start_postgres(None)?;
    let dir = private_dir("outbox-dist").map_err(error_text)?;
    let mut guard = Guard::new(&dir).map_err(error_text)?;
    install(&dir)?;
    let port = free_port().map_err(error_text)?;
    let (url, listen) = (postgres.url(), format!("127.0.0.1:{port}"));
    let config = format!("[database]\nurl = \"{url}\"\n[admin]\nlisten = \"{listen}\"\n[[route]]\n[route.stdout]\n");
    let failed = |error: std::io::Error| format!("smoke test in {}: {error}", dir.display());
    fs::write(dir.join("outbox.toml"), config).map_err(failed)?;
    let event = r#"{"aggregate_type":"order","aggregate_id":"1","event_type":"order.placed","payload":{}}"#;
    fs::write(dir.join("events"), format!("{event}\n").repeat(EVENTS)).map_err(failed)?;
    let relay = || {
        let mut relay = Command::new(dir.join("outbox-relay"));
        relay.current_dir(&dir).env_clear();
        relay
    };
    print!("{}", output(relay().arg("--version"))?);
    run_quietly(&dir, relay().args(["migrate", "up"]))?;
    run_quietly(&dir, relay().args(["enqueue", "--stdin"]).stdin(File::open(dir.join("events")).map_err(failed)?))?;

    let (delivered, log) = (dir.join("delivered"), dir.join("log"));
    let (out, err) = (File::create(&delivered).map_err(failed)?, File::create(&log).map_err(failed)?);
    let started = Instant::now();
    let mut running = relay().arg("run").stdin(Stdio::null()).stdout(out).stderr(err).spawn().map_err(failed)?;
    let process = Identity::of(running.id()).ok_or_else(|| format!("the relay from {name} exited immediately"))?;
    guard.watch(&process).map_err(error_text)?;
    let ready = wait_until(TIMEOUT, || is_ready(&listen));
    let took = started.elapsed();
    let lines = || fs::read_to_string(&delivered).unwrap_or_default().lines().count();
    let all = wait_until(TIMEOUT, || lines() >= EVENTS);
    process.signal("TERM").map_err(error_text)?;
    process.wait_gone(TIMEOUT).map_err(error_text)?;
    let status = running.wait().map_err(failed)?;
    if !ready || !all || lines() != EVENTS || !status.success() {
        let log = fs::read_to_string(&log).unwrap_or_default();
        return Err(format!("ready: {ready}, {} of {EVENTS} events, {status}; relay log:\n{log}", lines()));
    }
    println!("ready after {} ms; {EVENTS} events delivered without duplicates", took.as_millis());
    Ok(())
}

/// Whether `/readyz` returns status 200. A connection error counts as not ready.
fn is_ready(address: &str) -> bool {
    let request = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        write!(stream, "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok::<_, std::io::Error>(response.starts_with("HTTP/1.1 200"))
    };
    request().unwrap_or(false)
}
