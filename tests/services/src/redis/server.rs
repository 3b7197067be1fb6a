//! Launches a private Valkey server that tests can stop, kill and pause.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Binary;
use crate::process::{Detached, Identity, Server, Spec, free_port};
use crate::{Result, ServiceError};

const SPEC: Spec =
    Spec { name: "Valkey", dir_prefix: "outbox-redis", rotate_log: true, retry_on: None, drop_signal: "KILL" };

/// The server logs this after loading its data. Unlike a `PING`, the check needs neither TLS nor a login.
const READY: &str = "Ready to accept connections";

/// The certificates and key for a TLS server, in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The server's certificate.
    pub cert_pem: String,
    /// The server's private key.
    pub key_pem: String,
    /// The CA certificate that client certificates are verified against. If `None`, clients need no certificate.
    pub client_ca_pem: Option<String>,
}

/// Changes to the default configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Accepts only TLS connections.
    pub tls: Option<Tls>,
    /// Command-line arguments, such as `--maxmemory` and `2mb`. They override the defaults.
    pub arguments: Vec<String>,
}

/// A server on a free loopback port with its own directory. `Drop` kills it and removes the directory.
#[derive(Debug)]
pub struct Redis {
    binary: Binary,
    options: Options,
    port: u16,
    server: Server,
}

impl Redis {
    /// Starts a server without users. It syncs its append-only file before each reply, so acknowledged writes survive
    /// [`Redis::kill9`].
    ///
    /// # Errors
    /// Fails if [`Binary::find`] fails or the server does not start. The message includes the end of the log.
    pub fn start() -> Result<Self> {
        Self::start_with(Options::default())
    }

    /// Starts a server with options and waits until it accepts commands.
    ///
    /// # Errors
    /// As [`Redis::start`].
    pub fn start_with(options: Options) -> Result<Self> {
        Self::start_from(Binary::find()?, options)
    }

    /// Like [`Redis::start_with`], with this executable.
    ///
    /// # Errors
    /// Fails if the server does not start. The message includes the end of the log.
    pub fn start_from(binary: Binary, options: Options) -> Result<Self> {
        let mut redis = Self { binary, options, server: Server::new(&SPEC)?, port: free_port()? };
        redis.start_again()?;
        Ok(redis)
    }

    /// The server's URL, without credentials. With TLS, the host is `localhost`.
    #[must_use]
    pub fn url(&self) -> String {
        match self.options.tls {
            Some(_) => format!("rediss://localhost:{}", self.port),
            None => format!("redis://127.0.0.1:{}", self.port),
        }
    }

    /// The client port, which does not change across restarts.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The server's version, such as `9.1.0`.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.binary.version
    }

    /// The server's log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.server.log()
    }

    /// The server's directory, which tests may also use for their files. It is removed when the server is dropped.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.server.dir()
    }

    /// The server's process, or `None` if it is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.process()
    }

    /// Replaces [`Options::arguments`] for the next start.
    pub fn set_arguments(&mut self, arguments: &[&str]) {
        self.options.arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
    }

    /// Kills the server with `SIGKILL`. The append-only file survives.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn kill9(&mut self) -> Result<()> {
        self.server.stop("KILL")
    }

    /// Shuts the server down gracefully and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the server hangs.
    pub fn stop(&mut self) -> Result<()> {
        self.server.stop("TERM")
    }

    /// Starts a stopped or killed server with the same port and data, and waits until it accepts commands.
    ///
    /// # Errors
    /// Fails if the server is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        let (mut command, log) = (self.command()?, self.log());
        self.server.start(&mut command, |_| fs::read_to_string(&log).is_ok_and(|text| text.contains(READY)))
    }

    /// Suspends the server with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the server is not running or cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.server.pause()
    }

    /// Resumes a paused server.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn resume(&self) -> Result<()> {
        self.server.resume()
    }

    /// Leaves the server running after this process exits.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn detach(self) -> Result<Detached> {
        let url = self.url();
        self.server.detach(url)
    }

    /// Writes the TLS files and returns the server's command line.
    fn command(&self) -> Result<Command> {
        let (mut command, port) = (Command::new(&self.binary.path), self.port.to_string());
        command.current_dir(self.dir()).args(["--bind", "127.0.0.1", "--set-proc-title", "no"]);
        command.args(["--save", "", "--appendonly", "yes", "--appendfsync", "always"]);
        // By default, a primary waits 5 s for more replicas before it synchronizes one.
        command.args(["--repl-diskless-sync-delay", "0"]);
        if let Some(tls) = &self.options.tls {
            let verifies_clients = if tls.client_ca_pem.is_some() { "yes" } else { "no" };
            command.args(["--port", "0", "--tls-port", &port, "--tls-auth-clients", verifies_clients]);
            let files =
                [("cert", Some(&tls.cert_pem)), ("key", Some(&tls.key_pem)), ("ca-cert", tls.client_ca_pem.as_ref())];
            for (name, pem) in files {
                let Some(pem) = pem else { continue };
                let path = self.dir().join(format!("tls-{name}.pem"));
                fs::write(&path, pem).map_err(|error| ServiceError::with_context("can't write a TLS file", error))?;
                command.arg(format!("--tls-{name}-file")).arg(path);
            }
        } else {
            command.args(["--port", &port]);
        }
        command.args(&self.options.arguments);
        Ok(command)
    }
}
