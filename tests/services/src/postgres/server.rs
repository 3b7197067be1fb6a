//! Launches a private PostgreSQL server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::binaries::Binaries;
use super::psql;
use crate::process::{
    Detached, Identity, Server, Spec, chown_unprivileged, free_port, is_listening, private_dir, run, unprivileged,
};
use crate::{Result, cache};

const SPEC: Spec = Spec {
    name: "PostgreSQL",
    dir_prefix: "outbox-pg",
    rotate_log: true,
    // A restart right after a kill fails with this message until the old backends exit and release the shared memory.
    retry_on: Some("still in use"),
    // After `SIGKILL`, the server's shared memory would stay allocated until a reboot. Linux allows 4,096 segments.
    drop_signal: "QUIT",
};

/// The longest path of a Unix socket on macOS, in bytes. Linux allows 107.
const MAX_SOCKET_PATH: usize = 103;

/// Options for starting a server.
#[derive(Debug, Clone, Default)]
pub struct Options {
    major: Option<u32>,
    binaries: Option<Binaries>,
    durable: bool,
    unique_system_id: bool,
    settings: Vec<(String, String)>,
}

impl Options {
    /// Selects a major version. By default, the first installation found is used.
    #[must_use]
    pub fn with_major(mut self, major: u32) -> Self {
        self.major = Some(major);
        self
    }

    /// Selects an installation, whatever its version.
    #[must_use]
    pub fn with_binaries(mut self, binaries: Binaries) -> Self {
        self.binaries = Some(binaries);
        self
    }

    /// Enables `fsync` and `full_page_writes`, for benchmarks and power loss tests. They are off by default, which is
    /// safe when only the server is killed, because the operating system keeps the written data.
    #[must_use]
    pub fn durable(mut self) -> Self {
        self.durable = true;
        self
    }

    /// Gives the server a unique system identifier. By default, all servers are copies of one data directory.
    #[must_use]
    pub fn with_own_identity(mut self) -> Self {
        self.unique_system_id = true;
        self
    }

    /// Adds a server setting, such as `("max_connections", "20")`. The last value for a name takes effect.
    #[must_use]
    pub fn with_setting(mut self, name: &str, value: &str) -> Self {
        self.settings.push((name.to_owned(), value.to_owned()));
        self
    }
}

/// The shutdown mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Terminates sessions and writes a checkpoint.
    Fast,
    /// Exits without a checkpoint, so the next start runs crash recovery.
    Immediate,
}

/// A server on a free loopback port with its own directory. `Drop` stops it and removes the directory.
#[derive(Debug)]
pub struct Postgres {
    pub(super) binaries: Binaries,
    pub(super) options: Options,
    port: u16,
    server: Server,
}

impl Postgres {
    /// Starts a server and waits until it accepts connections. The user `postgres` needs no password on loopback.
    ///
    /// # Errors
    /// Fails if [`Binaries::find`] fails or the server does not start. The message includes the end of the log.
    pub fn start(options: Options) -> Result<Self> {
        let binaries = options.binaries.clone().map_or_else(|| Binaries::find(options.major), Ok)?;
        let mut server = Self::uninitialized(binaries, options)?;
        server.init_data_dir()?;
        server.start_again()?;
        Ok(server)
    }

    /// Allocates the directory and port of a server without initializing or starting it.
    pub(super) fn uninitialized(binaries: Binaries, options: Options) -> Result<Self> {
        let server = Server::new(&SPEC)?;
        let port = free_port()?;
        chown_unprivileged(server.dir())?;
        Ok(Self { binaries, options, port, server })
    }

    /// The URL of the `postgres` database, for sqlx, psql and libpq.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_of("postgres")
    }

    /// The URL of a database on this server.
    #[must_use]
    pub fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }

    /// The loopback port, which does not change across restarts.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The binaries that this server runs.
    #[must_use]
    pub fn binaries(&self) -> &Binaries {
        &self.binaries
    }

    /// The server's log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.server.log()
    }

    /// The postmaster process, or `None` if the server is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.process()
    }

    /// Runs SQL with `psql` in the `postgres` database and returns the unaligned rows.
    ///
    /// # Errors
    /// Fails if the server is unreachable or a statement fails.
    pub fn psql(&self, sql: &str) -> Result<String> {
        psql::execute(&self.binaries.path("psql"), &self.url(), sql)
    }

    /// Restarts the server on the same port.
    ///
    /// # Errors
    /// As [`Self::stop`] and [`Self::start_again`].
    pub fn restart(&mut self, mode: Mode) -> Result<()> {
        self.stop(mode)?;
        self.start_again()
    }

    /// Stops the server and waits for it to exit. The data is kept for [`Self::start_again`].
    ///
    /// # Errors
    /// Fails if the server hangs.
    pub fn stop(&mut self, mode: Mode) -> Result<()> {
        let signal = match mode {
            Mode::Fast => "INT",
            Mode::Immediate => "QUIT",
        };
        self.server.stop(signal)
    }

    /// Kills the postmaster with `SIGKILL`. Its backends exit shortly afterwards, which [`Self::start_again`] waits
    /// for.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn kill9(&mut self) -> Result<()> {
        self.server.stop("KILL")
    }

    /// Starts a stopped or killed server on its port and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails if the server is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        let (data, port) = (self.data(), self.port);
        let mut command = Command::new(self.binaries.path("postgres"));
        command.arg("-D").arg(&data).arg("-p").arg(port.to_string()).current_dir(self.dir());
        // Without a valid locale, macOS starts a thread to look one up, and a multithreaded postmaster exits.
        command.env("LC_ALL", "C");
        for (name, value) in self.settings() {
            command.arg("-c").arg(format!("{name}={value}"));
        }
        self.server.start(unprivileged(&mut command), |pid| pid_file_shows_ready(&data, pid) && is_listening(port))
    }

    /// Leaves the server running after this process exits.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn detach(self) -> Result<Detached> {
        let url = self.url();
        self.server.detach(url)
    }

    pub(super) fn dir(&self) -> &Path {
        self.server.dir()
    }

    pub(super) fn data(&self) -> PathBuf {
        self.dir().join("data")
    }

    fn init_data_dir(&self) -> Result<()> {
        if self.options.unique_system_id {
            return initdb(&self.binaries, &self.data());
        }
        let template = template(&self.binaries)?;
        let mut copy = Command::new("cp");
        copy.arg("-Rp").arg(template).arg(self.data());
        run(unprivileged(&mut copy)).map(|_| ())
    }

    fn settings(&self) -> Vec<(String, String)> {
        let setting = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let mut all = vec![
            setting("listen_addresses", "127.0.0.1"),
            setting("unix_socket_directories", &socket_dir(self.dir()).to_string_lossy()),
            setting("shared_buffers", "64MB"),
            setting("max_connections", "200"),
            // Each test has its own database, and they all use the same role names.
            setting("outbox.share_roles", "on"),
            setting("max_prepared_transactions", "10"),
            setting("timezone", "UTC"),
        ];
        if !self.options.durable {
            // `synchronous_commit` stays on; otherwise a killed server would lose acknowledged commits.
            all.extend([setting("fsync", "off"), setting("full_page_writes", "off")]);
            // Filling each new WAL segment with 16 MB of zeros only speeds up `fsync`.
            all.push(setting("wal_init_zero", "off"));
        }
        all.extend(self.options.settings.iter().cloned());
        all
    }
}

/// Returns the server's directory, unless its path is too long for a socket. The port makes the socket's name unique.
fn socket_dir(dir: &Path) -> &Path {
    if dir.join(".s.PGSQL.65535").as_os_str().len() <= MAX_SOCKET_PATH { dir } else { Path::new("/tmp") }
}

/// Whether `postmaster.pid` shows that the server with this PID accepts connections, as a primary or a standby.
fn pid_file_shows_ready(data: &Path, pid: u32) -> bool {
    let Ok(text) = fs::read_to_string(data.join("postmaster.pid")) else { return false };
    let mut lines = text.lines();
    // The first line is the PID and the eighth is the status. The file may be left over from a previous run.
    lines.next().is_some_and(|first| first.trim() == pid.to_string())
        && lines.nth(6).is_some_and(|state| matches!(state.trim(), "ready" | "standby"))
}

/// Returns a cached data directory to copy for each server. `initdb` takes 1 s, and a copy takes 0.1 s.
fn template(binaries: &Binaries) -> Result<PathBuf> {
    let label = if crate::process::is_root() { "postgresql-nobody" } else { "postgresql-own" };
    let cached = cache::template_dir(label, &binaries.path("initdb"))?;
    if cached.is_dir() {
        return Ok(cached.join("data"));
    }
    let work = private_dir("outbox-pg-template")?;
    chown_unprivileged(&work)?;
    initdb(binaries, &work.join("data"))?;
    cache::populate(&cached, |staging| {
        chown_unprivileged(staging)?;
        run(Command::new("cp").arg("-Rp").arg(work.join("data")).arg(staging))
    })?;
    cache::remove(&work)?;
    Ok(cached.join("data"))
}

fn initdb(binaries: &Binaries, data: &Path) -> Result<()> {
    let mut command = Command::new(binaries.path("initdb"));
    command.arg("-D").arg(data).args(["-U", "postgres", "-A", "trust", "--no-sync", "-E", "UTF8", "--locale=C"]);
    command.current_dir("/");
    run(unprivileged(&mut command)).map(|_| ())
}
