//! Launches a private NATS server that tests can stop, kill, pause and reconfigure.

use std::fmt::Write as _;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{Binary, Version};
use crate::process::{Detached, HANG_GUARD, Identity, Server, Spec, free_port, tail, wait_until};
use crate::{Result, ServiceError};

const SPEC: Spec =
    Spec { name: "NATS", dir_prefix: "outbox-nats", rotate_log: true, retry_on: None, drop_signal: "KILL" };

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

/// Settings in addition to the default JetStream configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Enables TLS.
    pub tls: Option<Tls>,
    /// Text appended to the configuration file, such as users or limits.
    pub extra: String,
}

/// A server on a free loopback port with its own directory. `Drop` kills it and removes the directory.
#[derive(Debug)]
pub struct Nats {
    binary: Binary,
    options: Options,
    port: u16,
    server: Server,
}

impl Nats {
    /// Starts a server with JetStream and no users.
    ///
    /// # Errors
    /// Fails if [`Binary::find`] fails or the server does not start. The message includes the end of the log.
    pub fn start(series: Version) -> Result<Self> {
        Self::start_with(series, Options::default())
    }

    /// Starts a server with options and waits until it accepts connections.
    ///
    /// # Errors
    /// As [`Nats::start`].
    pub fn start_with(series: Version, options: Options) -> Result<Self> {
        Self::launch(Binary::find(series)?, options)
    }

    /// Starts three clustered servers. JetStream becomes available once they have elected a leader.
    ///
    /// # Errors
    /// As [`Nats::start`].
    pub fn start_cluster(binary: &Binary) -> Result<Vec<Self>> {
        let ports = [free_port()?, free_port()?, free_port()?];
        let routes = ports.map(|port| format!("nats://127.0.0.1:{port}"));
        let node = |port| {
            let extra = format!("cluster {{ name: outbox, listen: 127.0.0.1:{port}, routes: {routes:?} }}\n");
            Self::launch(binary.clone(), Options { extra, ..Options::default() })
        };
        ports.into_iter().map(node).collect()
    }

    /// Starts a server of one particular version.
    ///
    /// # Errors
    /// As [`Nats::start`].
    pub fn launch(binary: Binary, options: Options) -> Result<Self> {
        let mut nats = Self { binary, options, server: Server::new(&SPEC)?, port: free_port()? };
        nats.write_config()?;
        nats.start_again()?;
        Ok(nats)
    }

    /// The server's URL, without credentials. With TLS, the host is `localhost`.
    #[must_use]
    pub fn url(&self) -> String {
        match self.options.tls {
            Some(_) => format!("tls://localhost:{}", self.port),
            None => format!("nats://127.0.0.1:{}", self.port),
        }
    }

    /// The client port, which does not change across restarts.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The server version, such as `2.9.10`.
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

    /// Kills the server with `SIGKILL`. The JetStream store survives.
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

    /// Starts a stopped or killed server with the same port and store, and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails if the server is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        let port = self.port;
        let mut command = Command::new(&self.binary.path);
        command.arg("-c").arg(self.config_file()).current_dir(self.dir());
        // The server listens only after JetStream has recovered its store, so `INFO` means that it is ready.
        self.server.start(&mut command, |_| sends_info(port))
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

    /// Replaces [`Options::extra`] and reloads the configuration with `SIGHUP`.
    ///
    /// # Errors
    /// Fails if the server is not running or rejects the configuration.
    pub fn reload(&mut self, extra: &str) -> Result<()> {
        extra.clone_into(&mut self.options.extra);
        self.write_config()?;
        let before = self.read_log()?.len();
        self.server.signal("HUP")?;
        let since = |server: &Self| server.read_log().map(|text| text[before.min(text.len())..].to_owned());
        let done = wait_until(HANG_GUARD, || {
            since(self).is_ok_and(|text| {
                text.contains("Reloaded server configuration") || text.contains("Failed to reload server configuration")
            })
        });
        let logged = since(self)?;
        if done && logged.contains("Reloaded server configuration") {
            return Ok(());
        }
        Err(ServiceError::new(format!("NATS did not reload its configuration: {}", tail(&logged, 1500))))
    }

    /// Leaves the server running after this process exits.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn detach(self) -> Result<Detached> {
        let url = self.url();
        self.server.detach(url)
    }

    fn read_log(&self) -> Result<String> {
        fs::read_to_string(self.log()).map_err(|error| ServiceError::with_context("can't read the server's log", error))
    }

    fn config_file(&self) -> PathBuf {
        self.dir().join("nats.conf")
    }

    fn write_config(&self) -> Result<()> {
        let (port, dir) = (self.port, self.dir().display());
        // Limit the store so that a test cannot exhaust the machine's memory or disk.
        let mut config = format!(
            "server_name: outbox-{port}\nlisten: 127.0.0.1:{port}\n\
             jetstream {{ store_dir: \"{dir}/store\", max_mem: 64MB, max_file: 1GB }}\n"
        );
        let write = |name: &str, text: &str| {
            fs::write(self.dir().join(name), text)
                .map_err(|error| ServiceError::with_context("can't write the server's configuration", error))
        };
        // By default, the server gives a client 2 s for the TLS handshake and 2 s to log in.
        let timeout = format!("timeout: {}", HANG_GUARD.as_secs());
        if let Some(tls) = &self.options.tls {
            write("server.pem", &tls.cert_pem)?;
            write("server-key.pem", &tls.key_pem)?;
            let mut block = format!("cert_file: \"{dir}/server.pem\", key_file: \"{dir}/server-key.pem\"");
            if let Some(ca) = &tls.client_ca_pem {
                write("client-ca.pem", ca)?;
                // Writing to a String can't fail.
                let _ = write!(block, ", ca_file: \"{dir}/client-ca.pem\", verify: true");
            }
            config.push_str(&format!("tls {{ {timeout}, {block} }}\n"));
        }
        if !self.options.extra.contains("authorization {") {
            config.push_str(&format!("authorization {{ {timeout} }}\n"));
        }
        config.push_str(&self.options.extra.replace("authorization {", &format!("authorization {{ {timeout}\n")));
        write("nats.conf", &config)
    }
}

/// Whether the server sends `INFO`, which it does in plaintext even if TLS is enabled.
fn sends_info(port: u16) -> bool {
    let handshake = || -> std::io::Result<[u8; 4]> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        let mut first = [0; 4];
        socket.read_exact(&mut first)?;
        // The server logs an error if a client disconnects without sending anything.
        socket.write_all(b"PING\r\n")?;
        Ok(first)
    };
    handshake().is_ok_and(|first| first == *b"INFO")
}
