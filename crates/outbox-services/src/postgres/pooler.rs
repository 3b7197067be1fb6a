//! Launches PgBouncer in transaction pooling mode.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use crate::process::{
    Guard, Identity, chown_unprivileged, free_port, is_listening, log_tail, private_dir, spawn_server, unprivileged,
    wait_until,
};
use crate::{Result, ServiceError, install};

/// Start-up takes tens of milliseconds, or longer on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Server connections per database. The pool is small, so that clients have to share connections.
const POOL_SIZE: u32 = 4;

/// A pooler on a free loopback port. `Drop` kills it and removes its directory.
///
/// The configuration exposes any reliance on session state: server connections are assigned round-robin, named prepared
/// statements are not tracked, and no start-up parameter is ignored.
#[derive(Debug)]
pub struct Pooler {
    port: u16,
    child: Child,
    guard: Option<Guard>,
}

impl Pooler {
    /// Starts a pooler for all databases of the server at `upstream` (`host:port`). Every client is logged in as
    /// `postgres`. Downloads PgBouncer if it is not installed, and reports that to `progress`.
    ///
    /// # Errors
    /// Fails if PgBouncer is unavailable, `upstream` is malformed or the pooler does not start. The message includes
    /// the end of the log.
    pub fn start(upstream: &str, progress: &dyn Fn(&str)) -> Result<Self> {
        let (host, server_port) = upstream
            .rsplit_once(':')
            .ok_or_else(|| ServiceError::new(format!("a pooler's upstream must be host:port, got `{upstream}`")))?;
        let (program, libraries) = install::pgbouncer(progress)?;
        let dir = private_dir("outbox-pooler")?;
        let mut guard = Guard::new(&dir)?;
        let port = free_port()?;
        let (config, log) = (dir.join("pgbouncer.ini"), dir.join("log"));
        let text = format!(
            "[databases]\n* = host={host} port={server_port} user=postgres\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nmax_client_conn = 200\ndefault_pool_size = {POOL_SIZE}\n\
             min_pool_size = {POOL_SIZE}\nserver_round_robin = 1\n"
        );
        fs::write(&config, text).map_err(|error| ServiceError::with_context("can't configure PgBouncer", error))?;
        chown_unprivileged(&dir)?;
        let mut command = Command::new(program);
        command.arg(&config).env("LD_LIBRARY_PATH", libraries).current_dir(&dir);
        // PgBouncer, like PostgreSQL, refuses to run as root.
        let child = spawn_server(unprivileged(&mut command), &log)?;
        if let Some(process) = Identity::of(child.id()) {
            guard.watch(&process)?;
        }
        let mut pooler = Self { port, child, guard: Some(guard) };
        let mut ended = false;
        let up = wait_until(START_TIMEOUT, || {
            ended = !matches!(pooler.child.try_wait(), Ok(None));
            ended || is_listening(port)
        });
        if up && !ended {
            return Ok(pooler);
        }
        Err(ServiceError::new(format!("PgBouncer did not come up: {}", log_tail(&log))))
    }

    /// The URL that connects to a database through the pooler.
    #[must_use]
    pub fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        // The guard kills the pooler and removes the directory.
        drop(self.guard.take());
        if let Err(error) = self.child.wait() {
            eprintln!("PgBouncer could not be waited for: {error}");
        }
    }
}
