//! Runs the relay binary as a child process, and reads the memory and CPU use of processes from `/proc`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use outbox_services::process::{Guard, Identity, free_port, private_dir, run, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::block_in_place;

use crate::Outcome;
use crate::machine::tree_cpu_micros;
use crate::report::{Figures, Measure};

/// The timeout for starting or stopping the relay, with ample margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The log message that shows that the relay is ready to be woken by commits.
const READY_MESSAGE: &str = "listening for commit notifications";

#[derive(Debug)]
pub(crate) struct RelayProcess {
    child: Child,
    identity: Identity,
    /// The loopback port of the relay's admin listener.
    pub(crate) port: u16,
    log: PathBuf,
    // Kills the relay and removes its directory, even if the benchmark itself is killed.
    _guard: Guard,
}

impl RelayProcess {
    /// Starts the `outbox-relay` binary from the benchmark's directory and waits until it listens for commit
    /// notifications. All settings are defaults except the route and the admin port.
    pub(crate) fn start(database: &str, route: &[(&str, String)]) -> Outcome<Self> {
        let relay = Self::spawn(database, "", |command| {
            command
                .envs(route.iter().map(|(key, value)| (format!("OUTBOX__ROUTE__0__{key}"), value)))
                .stdout(Stdio::null())
        })?;
        let is_ready = || relay.log().contains(READY_MESSAGE);
        block_in_place(|| wait_until(TIMEOUT, || is_ready() || !relay.identity.is_alive()));
        if !is_ready() {
            return Err(format!("the relay did not start listening for commits:\n{}", relay.log()).into());
        }
        Ok(relay)
    }

    /// Starts the binary with a TOML configuration, and immediately returns its standard output.
    pub(crate) fn start_piped(database: &str, config: &str) -> Outcome<(Self, ChildStdout)> {
        let mut relay = Self::spawn(database, config, |command| command.stdout(Stdio::piped()))?;
        let output = relay.child.stdout.take().ok_or("the relay has no output pipe")?;
        Ok((relay, output))
    }

    /// Starts the binary with a TOML configuration, without waiting for it.
    pub(crate) fn start_with_config(database: &str, config: &str) -> Outcome<Self> {
        Self::spawn(database, config, |command| command.stdout(Stdio::null()))
    }

    fn spawn(database: &str, config: &str, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Outcome<Self> {
        let dir = private_dir("outbox-bench")?;
        let mut guard = Guard::new(&dir)?;
        let (log, port) = (dir.join("log"), free_port()?);
        let mut command = command(&dir, database, config)?;
        command.env("OUTBOX__ADMIN__LISTEN", format!("127.0.0.1:{port}")).env("OUTBOX__ADMIN__TOKEN", TOKEN);
        adjust(&mut command).arg("run").stderr(File::create(&log)?);
        let child = command.spawn().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
        let identity = Identity::of(child.id()).ok_or("the relay exited during start-up")?;
        guard.watch(&identity)?;
        Ok(Self { child, identity, port, log, _guard: guard })
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity.clone()
    }

    /// Returns the current resident set size.
    pub(crate) fn resident_megabytes(&self) -> Outcome<f64> {
        megabytes(&self.identity, "VmRSS:")
    }

    /// Returns the resident anonymous memory. This excludes file-backed pages, mainly the executable, which the kernel
    /// can reclaim at any time.
    pub(crate) fn private_megabytes(&self) -> Outcome<f64> {
        megabytes(&self.identity, "RssAnon:")
    }

    /// Returns the peak resident set size.
    pub(crate) fn peak_megabytes(&self) -> Outcome<f64> {
        peak_megabytes(&self.identity)
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(mut self) -> Outcome {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for a successful exit.
    pub(crate) fn stop(mut self) -> Outcome {
        self.identity.signal("TERM")?;
        let mut exit_status = None;
        block_in_place(|| {
            wait_until(TIMEOUT, || {
                exit_status = self.child.try_wait().ok().flatten();
                exit_status.is_some()
            })
        });
        match exit_status {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("the relay exited with {status}").into()),
            None => Err(format!("the relay did not exit within {TIMEOUT:?}").into()),
        }
    }
}

/// The admin token of every relay.
const TOKEN: &str = "benchmark-0123456789";

/// Returns the first value of a metric from the admin listener on this port.
pub(crate) async fn metric(port: u16, name: &str) -> Outcome<f64> {
    let metrics = get(port, "/metrics").await?;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.rsplit(' ').next());
    Ok(value.ok_or_else(|| format!("the relay does not report {name}"))?.parse()?)
}

pub(crate) async fn get(port: u16, path: &str) -> Outcome<String> {
    request(port, "GET", path, "").await
}

pub(crate) async fn post(port: u16, path: &str, json: &str) -> Outcome<String> {
    request(port, "POST", path, json).await
}

async fn request(port: u16, method: &str, path: &str, json: &str) -> Outcome<String> {
    let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port)).await?, String::new());
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close\r\n");
    let content = format!("Content-Type: application/json\r\nContent-Length: {}\r\n", json.len());
    stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}{content}\r\n{json}").as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    if response.starts_with("HTTP/1.1 200") { Ok(response) } else { Err(format!("{path}: {response}").into()) }
}

/// Runs a subcommand with a TOML configuration and returns its standard output.
pub(crate) fn call(database: &str, config: &str, arguments: &[&str]) -> Outcome<String> {
    let dir = tempfile::tempdir()?;
    Ok(String::from_utf8(run(command(dir.path(), database, config)?.args(arguments))?.stdout)?)
}

pub(crate) fn command(dir: &Path, database: &str, config: &str) -> Outcome<Command> {
    fs::write(dir.join("outbox.toml"), config)?;
    let mut command = Command::new(std::env::current_exe()?.with_file_name("outbox-relay"));
    command.current_dir(dir).env_clear().stdin(Stdio::null());
    command.env("OUTBOX__DATABASE__URL", database);
    Ok(command)
}

/// The peak resident memory of any process.
pub(crate) fn peak_megabytes(process: &Identity) -> Outcome<f64> {
    megabytes(process, "VmHWM:")
}

fn megabytes(process: &Identity, name: &str) -> Outcome<f64> {
    let status = fs::read_to_string(PathBuf::from(format!("/proc/{}/status", process.pid)))?;
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB"));
    let kilobytes: f64 = value.ok_or("the process has exited")?.parse()?;
    Ok(kilobytes * 1024.0 / 1e6)
}

/// Measures the CPU utilization of several processes, including their descendants.
#[derive(Debug)]
pub(crate) struct CpuUtilization {
    started_at: Instant,
    processes: Vec<(Measure, u32, u64)>,
}

impl CpuUtilization {
    pub(crate) fn start(processes: impl IntoIterator<Item = (Measure, Option<Identity>)>) -> Self {
        let sample = |(measure, identity): (Measure, Option<Identity>)| {
            let pid = identity?.pid;
            Some((measure, pid, tree_cpu_micros(pid)))
        };
        Self { started_at: Instant::now(), processes: processes.into_iter().filter_map(sample).collect() }
    }

    /// Returns each utilization as a percentage of one core.
    // The durations are far below 2^53 microseconds, so the casts are exact.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn stop(self) -> Figures {
        let elapsed = self.started_at.elapsed().as_micros() as f64;
        let share =
            |(measure, pid, since)| (measure, tree_cpu_micros(pid).saturating_sub(since) as f64 / elapsed * 100.0);
        self.processes.into_iter().map(share).collect()
    }
}
