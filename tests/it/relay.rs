//! The relay as its users run it: a process with a configuration from the environment.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use outbox_testkit::services::process::{Guard, Identity, private_dir};
use outbox_testkit::services::{ServiceError, require_or_skip};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::deadline::{pass, until};

/// Where `cargo xtask test` put the binary.
const BINARY_VARIABLE: &str = "OUTBOX_RELAY_BIN";

/// A start, a stop or a log line takes far less, also on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// So many relays share the work wherever a test starts one (`cargo xtask test --relays 3`).
pub(crate) fn relays() -> usize {
    std::env::var("OUTBOX_TEST_RELAYS").map_or(1, |count| count.parse().unwrap())
}

/// The binary; `None` when there is none and none is required.
pub(crate) fn binary() -> Option<PathBuf> {
    let beside = || {
        let own = std::env::current_exe().ok()?;
        Some(own.parent()?.parent()?.join("outbox-relay")).filter(|path| path.is_file())
    };
    let found = std::env::var_os(BINARY_VARIABLE).map(PathBuf::from).or_else(beside);
    let missing = || ServiceError::new(format!("set {BINARY_VARIABLE} to the binary `outbox-relay`"));
    require_or_skip("relay", found.ok_or_else(missing))
}

/// How a relay is started; can be used again and again.
#[derive(Debug, Clone)]
pub(crate) struct RelayConfig {
    binary: PathBuf,
    file: Option<PathBuf>,
    env: Vec<(String, String)>,
}

impl RelayConfig {
    /// No destination yet. `None` when there is no binary and none is required.
    pub(crate) fn new(database_url: &str) -> Option<Self> {
        let config = Self { binary: binary()?, file: None, env: Vec::new() };
        let config = config.with("database.url", database_url).with("admin.listen", "127.0.0.1:0");
        // A full sweep would hide an event that was missed.
        let config = config.with("log.format", "json").with("relay.full_sweep_interval", "1h");
        // A companion gets its share only after a third of the lease.
        Some(if relays() > 1 { config.with_short_lease() } else { config })
    }

    /// Sets the minimum lease, for tests that wait for a renewal or an expiry.
    ///
    /// On a busy machine the relay may lose such a lease, which causes duplicates and warnings.
    pub(crate) fn with_short_lease(self) -> Self {
        self.with("relay.lease", "3s")
    }

    /// Sets a key; the last value counts.
    pub(crate) fn with(mut self, key: &str, value: &str) -> Self {
        let name = format!("OUTBOX__{}", key.replace('.', "__").to_uppercase());
        self.env.retain(|(other, _)| *other != name);
        self.env.push((name, value.to_owned()));
        self
    }

    /// Sets a secret through `<key>_file` instead of `<key>`.
    pub(crate) fn with_file(self, key: &str, file: &Path) -> Self {
        let mut config = self.with(key, "");
        config.env.pop();
        config.with(&format!("{key}_file"), file.to_str().unwrap())
    }

    /// Also reads a TOML file. Keys set with [`Self::with`] override it.
    pub(crate) fn with_config_file(self, file: &Path) -> Self {
        Self { file: Some(file.to_owned()), ..self }
    }

    /// To an exchange.
    pub(crate) fn with_rabbitmq(self, url: &str, exchange: &str) -> Self {
        self.with("route.0.rabbitmq.url", url).with("route.0.rabbitmq.exchange", exchange)
    }

    pub(crate) fn command(&self, arguments: &[&str], directory: &Path) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(arguments).current_dir(directory).env_clear().envs(self.env.iter().cloned()).stdin(Stdio::null());
        if let Some(file) = &self.file {
            command.arg("--config").arg(file);
        }
        command
    }

    /// Runs a command of the binary to its end.
    pub(crate) fn call(&self, arguments: &[&str]) -> Output {
        self.command(arguments, &std::env::temp_dir()).output().unwrap()
    }

    /// Starts a relay and waits until its probes answer; the same with its companions where [`relays`] asks for them.
    pub(crate) async fn start(&self) -> Relay {
        let mut relay = self.start_with(&[]).await;
        for _ in 1..relays() {
            relay.companions.push(self.start_with(&[]).await);
        }
        relay
    }

    /// The same with more variables in its environment.
    pub(crate) async fn start_with(&self, variables: &[(&str, &str)]) -> Relay {
        let dir = private_dir("outbox-relay").unwrap();
        let mut guard = Guard::new(&dir).unwrap();
        let (out, log) = (File::create(dir.join("out")).unwrap(), File::create(dir.join("log")).unwrap());
        let mut command = self.command(&["run"], &dir);
        let child = command.envs(variables.iter().copied()).stdout(out).stderr(log).spawn().unwrap();
        let process = Identity::of(child.id()).expect("the relay runs");
        guard.watch(&process).unwrap();
        let mut relay = Relay { child, process, dir, _guard: guard, address: String::new(), companions: Vec::new() };
        until(PATIENCE, "the relay tells where its probes answer", || {
            let address = relay.log().iter().find_map(address);
            relay.address = address.unwrap_or_default();
            std::future::ready(!relay.address.is_empty())
        })
        .await;
        relay
    }
}

/// Where the probes answer, from the line that tells it in either format.
fn address(line: &Value) -> Option<String> {
    let plain = || line.as_str()?.split_once("admin=\"")?.1.split('"').next();
    line["admin"].as_str().or_else(plain).map(str::to_owned)
}

/// A running relay; killed when dropped.
#[derive(Debug)]
pub(crate) struct Relay {
    child: Child,
    process: Identity,
    dir: PathBuf,
    // Ends the process when we end in any way, and removes the directory.
    _guard: Guard,
    address: String,
    /// They end with it, in the same way.
    companions: Vec<Self>,
}

impl Relay {
    /// Its log so far, as it stands there.
    pub(crate) fn log_text(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap()
    }

    /// All log lines so far.
    pub(crate) fn log(&self) -> Vec<Value> {
        let text = self.log_text();
        // The last line may be half written.
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        let line = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| Value::String(line.to_owned()));
        whole.lines().map(line).collect()
    }

    /// How many log lines hold this text.
    pub(crate) fn logged(&self, text: &str) -> usize {
        self.log().iter().filter(|line| line.to_string().contains(text)).count()
    }

    /// What it has written to its standard output, and after that what its companions have.
    pub(crate) fn output(&self) -> String {
        let relays = std::iter::once(self).chain(&self.companions);
        relays.map(|relay| fs::read_to_string(relay.dir.join("out")).unwrap()).collect()
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.process.is_alive()
    }

    /// The memory that it holds, in bytes, as Linux counts it.
    pub(crate) fn resident_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("it runs");
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    /// What it has used of the processors so far, as Linux counts it.
    pub(crate) fn processor_time(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let (_, fields) = stat.rsplit_once(") ").expect("the name stands in parentheses");
        // User and system time, in ticks of which there are a hundred a second on every Linux.
        let ticks = fields.split(' ').skip(11).take(2).map(|field| field.parse::<u64>().unwrap());
        Duration::from_millis(ticks.sum::<u64>() * 10)
    }

    /// Waits for an interval in which the relay uses no CPU. A relay in a busy loop has none.
    pub(crate) async fn wait_idle(&self) {
        until(PATIENCE, "the relay is idle", || async {
            let before = self.processor_time();
            pass(Duration::from_millis(200)).await;
            self.processor_time() == before
        })
        .await;
    }

    pub(crate) fn signal(&self, name: &str) {
        self.process.signal(name).unwrap();
    }

    /// It does nothing more, until it is killed.
    pub(crate) fn pause(&self) {
        self.process.pause().unwrap();
    }

    /// Kills it as the kernel would and waits until it is gone.
    pub(crate) async fn kill9(self) {
        self.end("KILL").await;
    }

    /// Asks it to stop in order and waits for its exit code.
    pub(crate) async fn stop(self) -> Option<i32> {
        self.end("TERM").await
    }

    async fn end(mut self, signal: &str) -> Option<i32> {
        self.signal(signal);
        self.companions.iter().for_each(|companion| companion.signal(signal));
        let code = self.exit_code().await;
        for companion in &mut self.companions {
            assert_eq!(companion.exit_code().await, code, "a companion ends otherwise");
        }
        code
    }

    /// Waits for the end; `None` after a kill.
    pub(crate) async fn exit_code(&mut self) -> Option<i32> {
        let child = &mut self.child;
        until(PATIENCE, "the relay ends", || std::future::ready(child.try_wait().unwrap().is_some())).await;
        child.wait().unwrap().code()
    }

    /// Status and body of a probe.
    pub(crate) async fn probe(&self, path: &str) -> (u16, Value) {
        let (head, body) = self.ask(path, "").await;
        (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(&body).unwrap())
    }

    /// What `/metrics` says.
    pub(crate) async fn scrape(&self) -> String {
        let (head, body) = self.ask("/metrics", "").await;
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
        assert!(head.to_lowercase().contains("content-type: text/plain; version=0.0.4"), "{head}");
        body
    }

    /// Head and body of an answer. Each of the headers ends its line.
    pub(crate) async fn ask(&self, path: &str, headers: &str) -> (String, String) {
        let asked = async {
            let mut stream = TcpStream::connect(&self.address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let answer = timeout(PATIENCE, asked).await.expect("the probes answer in time");
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), body.to_owned())
    }

    /// Why it is not ready; empty when it is.
    pub(crate) async fn reason(&self) -> String {
        let (status, body) = self.probe("/readyz").await;
        let reason = body["routes"][0]["reason"].as_str().unwrap_or_default().to_owned();
        assert_eq!(status == 200, reason.is_empty(), "{body}");
        reason
    }

    /// How many buckets of its first route it owns.
    pub(crate) async fn buckets(&self) -> u64 {
        let (_, body) = self.probe("/readyz").await;
        body["routes"][0]["buckets"].as_u64().unwrap()
    }

    /// Waits until it is ready as an owner.
    pub(crate) async fn wait_owner(&self, limit: Duration) {
        until(limit, "the relay owns the route and is ready", || async {
            let (status, body) = self.probe("/readyz").await;
            status == 200 && body["routes"][0]["owner"] == true
        })
        .await;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("the end of the relay's log:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
        let _ = self.child.kill(); // it may have ended
        let _ = self.child.wait();
    }
}
