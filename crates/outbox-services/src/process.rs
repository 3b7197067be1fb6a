//! Child process management: process identity, signals, ports, temporary directories and cleanup.

use std::collections::hash_map::RandomState;
use std::fs;
use std::hash::BuildHasher;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::{Result, ServiceError};

/// The UID and GID of `nobody`. PostgreSQL refuses to run as root, so it runs as this user when the tests run as root.
const NOBODY: u32 = 65_534;

/// The polling interval, well below the fastest server start-up (0.2 s) and well above the cost of one check.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// The timeout for `SIGSTOP` to take effect. Each thread stops only when it is next scheduled.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies a process by PID and start time, so that a reused PID is not mistaken for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The process ID.
    pub pid: u32,
    /// The kernel's start time of the process, in clock ticks since boot.
    pub started: String,
}

impl Identity {
    /// Returns the identity of a running process, or `None` if the PID is unused or belongs to a zombie.
    #[must_use]
    pub fn of(pid: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The command name is in parentheses and may contain spaces, so count fields from the last parenthesis.
        let (_, rest) = stat.rsplit_once(')')?;
        let mut fields = rest.split_whitespace();
        if matches!(fields.next()?, "Z" | "X") {
            return None;
        }
        Some(Self { pid, started: fields.nth(18)?.to_owned() })
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        Self::of(self.pid).as_ref() == Some(self)
    }

    /// Sends a signal, such as `KILL`, `TERM` or `STOP`. Does nothing if the process has exited.
    ///
    /// # Errors
    /// Fails if the process is running and cannot be signalled.
    pub fn signal(&self, signal: &str) -> Result<()> {
        if !self.is_alive() {
            return Ok(());
        }
        // Use the shell builtin: `std` cannot send arbitrary signals, and a `kill` executable may not be installed.
        let sent = run(Command::new("sh").arg("-c").arg(format!("kill -{signal} {}", self.pid)));
        if sent.is_err() && !self.is_alive() {
            return Ok(());
        }
        sent.map(|_| ())
    }

    /// Suspends the process with `SIGSTOP` and waits for all its threads to stop. Its connections stay open.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled or has not stopped after 10 s.
    pub fn pause(&self) -> Result<()> {
        self.signal("STOP")?;
        if wait_until(PAUSE_TIMEOUT, || self.is_suspended()) {
            return Ok(());
        }
        Err(ServiceError::new(format!("process {} has not stopped after {PAUSE_TIMEOUT:?}", self.pid)))
    }

    /// Whether every thread is in the stopped state. `SIGSTOP` does not stop them all at once.
    fn is_suspended(&self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.pid)) else { return false };
        threads.flatten().all(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(')').is_some_and(|(_, rest)| rest.trim_start().starts_with(['T', 't']))
        })
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the process is still running after `limit`.
    pub fn wait_gone(&self, limit: Duration) -> Result<()> {
        if wait_until(limit, || !self.is_alive()) {
            return Ok(());
        }
        Err(ServiceError::new(format!("process {} is still running after {limit:?}", self.pid)))
    }
}

/// Polls until `condition` returns `true`. Returns `false` if `limit` elapses first.
#[must_use]
pub fn wait_until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether this process runs as root.
#[must_use]
pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0)
}

/// Runs the command as `nobody` if this process is root. `std` also drops the supplementary groups.
pub fn unprivileged(command: &mut Command) -> &mut Command {
    if is_root() { command.uid(NOBODY).gid(NOBODY) } else { command }
}

/// Runs a command to completion and returns its output.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error. The message includes the end of its output.
pub fn run(command: &mut Command) -> Result<Output> {
    let label = format!("{:?}", command.get_program());
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| ServiceError::with_context(&format!("can't start {label}"), error))?;
    if output.status.success() {
        return Ok(output);
    }
    let mut printed = String::from_utf8_lossy(&output.stdout).into_owned();
    printed.push_str(&String::from_utf8_lossy(&output.stderr));
    Err(ServiceError::new(format!("{label} failed ({}): {}", output.status, tail(&printed, 1500))))
}

/// Returns at most the last `limit` bytes of `text`, starting at a character boundary.
#[must_use]
pub(crate) fn tail(text: &str, limit: usize) -> &str {
    let mut from = text.len().saturating_sub(limit);
    while !text.is_char_boundary(from) {
        from += 1;
    }
    text[from..].trim()
}

/// The ports for servers. They are below the ephemeral range (from 32768 or 49152), so that an outgoing connection
/// cannot take the port of a killed server before it restarts.
const PORTS: Range<u16> = 12_000..32_000;

/// Port reservations, held until this process exits.
static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

/// Returns a free loopback port and reserves it until this process exits.
///
/// Other callers of this function, in any process, do not get the port even while nothing listens on it. A server can
/// take seconds to bind its port, and reuses it after a restart.
///
/// # Errors
/// Fails if 100 randomly chosen ports are all in use.
pub fn free_port() -> Result<u16> {
    let random = RandomState::new();
    let mut last = None;
    for attempt in 0..100 {
        let step = random.hash_one(attempt) % u64::from(PORTS.end - PORTS.start);
        let port = PORTS.start + u16::try_from(step).unwrap_or(0);
        // Reserve the port before the test bind, so that concurrent callers do not collide on each other's test binds.
        let reserved = reserve(port).and_then(|name| TcpListener::bind(("127.0.0.1", port)).map(|_| name));
        match reserved {
            Ok(name) => {
                RESERVED.lock().unwrap_or_else(PoisonError::into_inner).push(name);
                return Ok(port);
            }
            Err(error) => last = Some(error),
        }
    }
    let last = last.unwrap_or_else(|| std::io::ErrorKind::AddrInUse.into());
    Err(ServiceError::with_context("no free port on 127.0.0.1", last))
}

/// Reserves a TCP port by binding the UDP port of the same number, which the kernel releases when the process exits.
fn reserve(port: u16) -> std::io::Result<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", port))
}

/// Whether this loopback port accepts TCP connections.
#[must_use]
pub fn is_listening(port: u16) -> bool {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    TcpStream::connect_timeout(&address, Duration::from_millis(500)).is_ok()
}

/// Creates a uniquely named directory in the system's temporary directory.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn private_dir(prefix: &str) -> Result<PathBuf> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let nanos =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.subsec_nanos());
    let path = std::env::temp_dir().join(format!("{prefix}-{}-{number}-{nanos:x}", std::process::id()));
    let made = fs::DirBuilder::new().create(&path);
    made.map_err(|error| ServiceError::with_context(&format!("can't create {}", path.display()), error))?;
    Ok(path)
}

/// Restricts a directory to its owner, and makes `nobody` the owner if this process is root.
pub(crate) fn chown_unprivileged(path: &Path) -> Result<()> {
    let given = fs::set_permissions(path, fs::Permissions::from_mode(0o700))
        .and_then(|()| if is_root() { std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)) } else { Ok(()) });
    given.map_err(|error| {
        ServiceError::with_context(&format!("can't set the owner and permissions of {}", path.display()), error)
    })
}

/// Spawns a server with its output appended to `log`. The server gets its own process group, so that Ctrl-C interrupts
/// only the test run.
pub(crate) fn spawn_server(command: &mut Command, log: &Path) -> Result<Child> {
    let label = format!("can't start {:?}", command.get_program());
    let out = fs::OpenOptions::new().create(true).append(true).open(log);
    let out = out.map_err(|error| ServiceError::with_context(&label, error))?;
    let err = out.try_clone().map_err(|error| ServiceError::with_context(&label, error))?;
    command
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .process_group(0)
        .spawn()
        .map_err(|error| ServiceError::with_context(&label, error))
}

/// Returns the end of a log file, for use in an error message.
pub(crate) fn log_tail(log: &Path) -> String {
    let mut text = String::new();
    match fs::File::open(log).and_then(|mut file| file.read_to_string(&mut text)) {
        Ok(_) => tail(&text, 1500).to_owned(),
        Err(error) => format!("(can't read the log {}: {error})", log.display()),
    }
}

/// A watchdog that kills servers and removes their directory, even if the process that started them is killed.
///
/// The watchdog is a shell that reads from a pipe. When this process exits for any reason, the shell reads end-of-file,
/// kills the registered processes unless their PIDs have been reused, and removes the directory.
#[derive(Debug)]
pub struct Guard {
    shell: Child,
    dir: PathBuf,
}

/// Reads `pid start-time` lines. At end-of-file, kills each process whose start time still matches and removes `$1`.
const GUARD_SCRIPT: &str = r#"
trap '' HUP INT TERM
all=''
while read -r pid started; do
  [ "$pid" = release ] && exit 0
  all="$all $pid:$started"
done
for one in $all; do
  pid=${one%%:*}; started=${one##*:}
  stat=$(cat "/proc/$pid/stat" 2>/dev/null) || continue
  rest=${stat##*) }
  set_started=$(echo "$rest" | cut -d' ' -f20)
  [ "$set_started" = "$started" ] && kill -KILL "$pid" 2>/dev/null
done
tries=0
while ! rm -rf "$1" 2>/dev/null && [ $tries -lt 20 ]; do tries=$((tries+1)); sleep 0.1; done
"#;

impl Guard {
    /// Starts a watchdog for the servers that use `dir`.
    ///
    /// # Errors
    /// Fails if `sh` cannot be started.
    pub fn new(dir: &Path) -> Result<Self> {
        let shell = Command::new("sh")
            .args(["-c", GUARD_SCRIPT, "outbox-guard"])
            .arg(dir)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| ServiceError::with_context("can't start the watchdog (`sh`)", error))?;
        Ok(Self { shell, dir: dir.to_owned() })
    }

    /// Registers a process for the watchdog to kill.
    ///
    /// # Errors
    /// Fails if the watchdog has exited.
    pub fn watch(&mut self, process: &Identity) -> Result<()> {
        self.write(&format!("{} {}\n", process.pid, process.started))
    }

    /// Stops the watchdog without cleaning up, so that the servers outlive this process.
    ///
    /// # Errors
    /// Fails if the watchdog has exited.
    pub fn release(mut self) -> Result<()> {
        self.write("release 0\n")
    }

    fn write(&mut self, line: &str) -> Result<()> {
        let exited = || ServiceError::new(format!("the watchdog for {} has exited", self.dir.display()));
        let pipe = self.shell.stdin.as_mut().ok_or_else(exited)?;
        pipe.write_all(line.as_bytes()).map_err(|error| ServiceError::with_context("the watchdog has exited", error))
    }
}

impl Drop for Guard {
    /// Closes the pipe and waits for the watchdog to kill the servers and remove the directory.
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        if let Err(error) = self.shell.wait() {
            eprintln!("can't wait for the watchdog for {}: {error}", self.dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn identity_matches_only_the_original_running_process() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let identity = Identity::of(child.id()).unwrap();
        assert!(identity.is_alive());
        assert!(!Identity { pid: identity.pid, started: "1".to_owned() }.is_alive());
        identity.signal("KILL").unwrap();
        child.wait().unwrap();
        assert!(!identity.is_alive());
        identity.signal("KILL").unwrap();
    }

    #[test]
    fn port_stays_reserved_without_a_listener() {
        let port = free_port().unwrap();
        assert!(!is_listening(port));
        assert_eq!(reserve(port).unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    }

    #[test]
    fn guard_kills_only_watched_processes() {
        let dir = private_dir("outbox-guard-test").unwrap();
        let mut watched = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut other = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut guard = Guard::new(&dir).unwrap();
        guard.watch(&Identity::of(watched.id()).unwrap()).unwrap();
        guard.watch(&Identity { pid: other.id(), started: "1".to_owned() }).unwrap();
        drop(guard);
        assert!(!watched.wait().unwrap().success());
        assert!(Identity::of(other.id()).is_some());
        assert!(!dir.exists());
        other.kill().unwrap();
        other.wait().unwrap();
    }

    #[test]
    fn released_guard_keeps_the_directory() {
        let dir = private_dir("outbox-guard-test").unwrap();
        Guard::new(&dir).unwrap().release().unwrap();
        assert!(dir.exists());
        fs::remove_dir(&dir).unwrap();
    }

    #[test]
    fn wait_until_returns_false_on_timeout() {
        assert!(!wait_until(Duration::from_millis(1), || false));
        assert!(wait_until(Duration::ZERO, || true));
    }

    #[test]
    fn tail_starts_at_a_character_boundary() {
        assert_eq!(tail("aé", 1), "");
        assert_eq!(tail("aé", 2), "é");
        assert_eq!(tail(" ab ", 10), "ab");
    }
}
