//! Launches a private SQS emulator that tests can stop, kill and pause.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use super::Emulator;
use crate::Result;
use crate::process::{Detached, Identity, Server, Spec, free_port};

const SPEC: Spec =
    Spec { name: "the SQS emulator", dir_prefix: "outbox-sqs", rotate_log: false, retry_on: None, drop_signal: "KILL" };

/// An emulator on a free loopback port. `Drop` kills it and removes its directory.
#[derive(Debug)]
pub struct Sqs {
    emulator: Emulator,
    root: PathBuf,
    port: u16,
    server: Server,
}

impl Sqs {
    /// Starts an emulator and waits until its health check passes.
    ///
    /// # Errors
    /// Fails if [`Emulator::find`] fails or the emulator does not start. The message includes the end of the log.
    pub fn start(emulator: Emulator) -> Result<Self> {
        let root = emulator.find()?;
        let server = Server::new(&SPEC)?;
        let mut sqs = Self { emulator, root, port: free_port()?, server };
        sqs.start_again()?;
        Ok(sqs)
    }

    /// The endpoint URL. It accepts any region and credentials.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The port, which does not change across restarts.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The emulator's log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.server.log()
    }

    /// The emulator's process, or `None` if it is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.process()
    }

    /// Kills the emulator with `SIGKILL`. All queues and messages are lost.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn kill9(&mut self) -> Result<()> {
        self.server.stop("KILL")
    }

    /// Shuts the emulator down gracefully and waits for it to exit. [`Emulator::Ministack`] keeps queues and messages.
    ///
    /// # Errors
    /// Fails if the emulator hangs.
    pub fn stop(&mut self) -> Result<()> {
        self.server.stop("TERM")
    }

    /// Starts a stopped or killed emulator on the same port and waits until its health check passes.
    ///
    /// # Errors
    /// Fails if the emulator is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        let (port, health_path) = (self.port, self.emulator.health_path());
        let mut command = self.emulator.command(&self.root, port, self.server.dir());
        self.server.start(&mut command, |_| is_healthy(port, health_path))
    }

    /// Suspends the emulator with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the emulator is not running or cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.server.pause()
    }

    /// Resumes a paused emulator.
    ///
    /// # Errors
    /// Fails if the emulator is not running.
    pub fn resume(&self) -> Result<()> {
        self.server.resume()
    }

    /// Leaves the emulator running after this process exits.
    ///
    /// # Errors
    /// Fails if the emulator is not running.
    pub fn detach(self) -> Result<Detached> {
        let url = self.url();
        self.server.detach(url)
    }
}

/// Whether a `GET` request for `path` returns status 200.
fn is_healthy(port: u16, path: &str) -> bool {
    let request = || -> std::io::Result<bool> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        write!(socket, "GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n")?;
        let mut status = [0; 12];
        socket.read_exact(&mut status)?;
        Ok(status == *b"HTTP/1.1 200")
    };
    request().unwrap_or(false)
}
