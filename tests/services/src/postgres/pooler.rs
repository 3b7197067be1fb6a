//! Launches PgBouncer in transaction pooling mode.

use std::fs;
use std::process::Command;

use super::download::pgbouncer;
use crate::process::{Server, Spec, chown_unprivileged, free_port, is_listening, run, unprivileged};
use crate::{Result, ServiceError};

const SPEC: Spec =
    Spec { name: "PgBouncer", dir_prefix: "outbox-pooler", rotate_log: false, retry_on: None, drop_signal: "KILL" };

/// Server connections per database. The pool is small, so that clients have to share connections.
const POOL_SIZE: u32 = 4;

/// A pooler on a free loopback port. `Drop` kills it and removes its directory.
///
/// The configuration makes any client fail that relies on session state: server connections are assigned round-robin,
/// named prepared statements are not tracked, and no start-up parameter is ignored.
#[derive(Debug)]
pub struct Pooler {
    port: u16,
    _server: Server,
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
        let (program, libraries) = pgbouncer(progress)?;
        let mut server = Server::new(&SPEC)?;
        let port = free_port()?;
        let config = server.dir().join("pgbouncer.ini");
        let mut text = format!(
            "[databases]\n* = host={host} port={server_port} user=postgres\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nmax_client_conn = 200\ndefault_pool_size = {POOL_SIZE}\n\
             min_pool_size = {POOL_SIZE}\nserver_round_robin = 1\n"
        );
        let version = run(Command::new(&program).arg("--version").env("LD_LIBRARY_PATH", &libraries))?;
        if can_track_prepared_statements(&String::from_utf8_lossy(&version.stdout)) {
            text += "max_prepared_statements = 0\n";
        }
        fs::write(&config, text).map_err(|error| ServiceError::with_context("can't configure PgBouncer", error))?;
        chown_unprivileged(server.dir())?;
        let mut command = Command::new(program);
        command.arg(&config).env("LD_LIBRARY_PATH", libraries).current_dir(server.dir());
        // PgBouncer, like PostgreSQL, refuses to run as root.
        server.start(unprivileged(&mut command), |_| is_listening(port))?;
        Ok(Self { port, _server: server })
    }

    /// The URL that connects to a database through the pooler.
    #[must_use]
    pub fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }
}

/// PgBouncer accepts `max_prepared_statements` from 1.21, and enables it by default from 1.24.
fn can_track_prepared_statements(version: &str) -> bool {
    let minor = version.strip_prefix("PgBouncer 1.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor >= 21)
}
