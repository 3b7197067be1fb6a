//! Launches a private SQS emulator that tests can stop, kill and pause.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use super::Emulator;
use crate::process::{Guard, Identity, free_port, log_tail, private_dir, spawn_server, wait_until};
use crate::{Result, ServiceError};

/// Start-up takes 0.5 s on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// During a graceful shutdown, ministack writes its state to disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// An emulator on a free loopback port. `Drop` kills it and removes its directory.
#[derive(Debug)]
pub struct Sqs {
    emulator: Emulator,
    root: PathBuf,
    dir: PathBuf,
    port: u16,
    server: Option<Child>,
    guard: Option<Guard>,
}

/// What is needed to find an emulator again that outlives the process that started it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detached {
    /// The emulator.
    pub process: Identity,
    /// Its directory, to be removed after the process.
    pub dir: PathBuf,
    /// Where it listens.
    pub url: String,
}

impl Sqs {
    /// Starts an emulator and waits until its health check passes.
    ///
    /// # Errors
    /// Fails if [`Emulator::find`] fails or the emulator does not start. The message includes the end of the log.
    pub fn start(emulator: Emulator) -> Result<Self> {
        let root = emulator.find()?;
        let dir = private_dir("outbox-sqs")?;
        let guard = Some(Guard::new(&dir)?);
        let mut server = Self { emulator, root, dir, port: free_port()?, server: None, guard };
        server.close_directory()?;
        server.start_again()?;
        Ok(server)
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
        self.dir.join("log")
    }

    /// The emulator's process, or `None` if it is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.as_ref().and_then(|child| Identity::of(child.id()))
    }

    /// Kills the emulator with `SIGKILL`. All queues and messages are lost.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn kill9(&mut self) -> Result<()> {
        self.end("KILL")
    }

    /// Shuts the emulator down gracefully and waits for it to exit. [`Emulator::Ministack`] keeps queues and messages.
    ///
    /// # Errors
    /// Fails if the emulator does not exit within 30 s.
    pub fn stop(&mut self) -> Result<()> {
        self.end("TERM")
    }

    /// Starts a stopped or killed emulator on the same port and waits until its health check passes.
    ///
    /// # Errors
    /// Fails if the emulator is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        if self.server.is_some() {
            return Err(ServiceError::new(format!("{} runs already", self.emulator.name())));
        }
        let log = self.log();
        let mut child = spawn_server(&mut self.emulator.command(&self.root, self.port, &self.dir), &log)?;
        if let (Some(guard), Some(process)) = (self.guard.as_mut(), Identity::of(child.id())) {
            guard.watch(&process)?;
        }
        let mut ended = None;
        let up = wait_until(START_TIMEOUT, || {
            ended = child.try_wait().ok().flatten();
            ended.is_some() || is_healthy(self.port, self.emulator.health_path())
        });
        let name = self.emulator.name();
        if let Some(status) = ended {
            return Err(ServiceError::new(format!("{name} ended at its start ({status}): {}", log_tail(&log))));
        }
        // Kept before the answer: `Drop` must see one that hangs too.
        self.server = Some(child);
        if up {
            return Ok(());
        }
        Err(ServiceError::new(format!("{name} was not ready within {START_TIMEOUT:?}: {}", log_tail(&log))))
    }

    /// Suspends the emulator with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the emulator is not running or cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.running()?.pause()
    }

    /// Resumes a paused emulator.
    ///
    /// # Errors
    /// Fails if the emulator is not running.
    pub fn resume(&self) -> Result<()> {
        self.running()?.signal("CONT")
    }

    /// Leaves the emulator running after this process exits.
    ///
    /// # Errors
    /// Fails if the emulator is not running.
    pub fn detach(mut self) -> Result<Detached> {
        let process = self.running()?;
        if let Some(guard) = self.guard.take() {
            guard.release()?;
        }
        self.server = None;
        Ok(Detached { process, dir: self.dir.clone(), url: self.url() })
    }

    fn running(&self) -> Result<Identity> {
        self.process().ok_or_else(|| ServiceError::new(format!("{} is not running", self.emulator.name())))
    }

    fn close_directory(&self) -> Result<()> {
        let closed = |dir: &Path| fs::set_permissions(dir, fs::Permissions::from_mode(0o700));
        closed(&self.dir).map_err(|error| ServiceError::with_context("can't close the emulator's directory", error))
    }

    fn end(&mut self, signal: &str) -> Result<()> {
        let Some(mut child) = self.server.take() else { return Ok(()) };
        if let Some(process) = Identity::of(child.id()) {
            process.signal(signal)?;
            if let Err(error) = process.wait_gone(STOP_TIMEOUT) {
                self.server = Some(child);
                return Err(error);
            }
        }
        child.wait().map(|_| ()).map_err(|error| ServiceError::with_context("can't wait for the emulator", error))
    }
}

impl Drop for Sqs {
    fn drop(&mut self) {
        // The guard kills the emulator and removes the directory.
        drop(self.guard.take());
        if let Some(mut child) = self.server.take()
            && let Err(error) = child.wait()
        {
            eprintln!("the emulator of SQS could not be waited for: {error}");
        }
    }
}

/// Whether a `GET` request for `path` returns status 200.
fn is_healthy(port: u16, path: &str) -> bool {
    let timeout = Duration::from_secs(5);
    let request = || -> std::io::Result<bool> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(timeout))?;
        write!(socket, "GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n")?;
        let mut status = [0; 12];
        socket.read_exact(&mut status)?;
        Ok(status == *b"HTTP/1.1 200")
    };
    request().unwrap_or(false)
}
