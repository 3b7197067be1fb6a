//! The process lifecycle that all launchers share: start, stop, pause, restart, detach and cleanup.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use super::command::{log_tail, spawn_server};
use super::guard::{Guard, private_dir};
use super::identity::Identity;
use super::wait::{HANG_GUARD, kill_and_reap, wait_until};
use crate::{Result, ServiceError};

/// The pause after a transient failure to start. It leaves the CPU to the processes that have yet to exit.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The lifecycle settings that differ between kinds of server.
#[derive(Debug)]
pub(crate) struct Spec {
    /// The server's name in error messages.
    pub(crate) name: &'static str,
    /// The prefix of the temporary directory. `cargo xtask services down` requires it to start with `outbox-`.
    pub(crate) dir_prefix: &'static str,
    /// Whether each start renames the previous log to `log.before` instead of appending to it.
    pub(crate) rotate_log: bool,
    /// Log text that marks a failed start as transient, so that it is retried.
    /// Requires `rotate_log`, because the text from an earlier attempt would otherwise still match.
    pub(crate) retry_on: Option<&'static str>,
    /// The signal that ends the server when it is dropped or its owner dies.
    pub(crate) drop_signal: &'static str,
}

/// A server that keeps running after the process that started it has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detached {
    /// The server process.
    pub process: Identity,
    /// The server's directory, which the caller must remove after stopping the process.
    pub dir: PathBuf,
    /// The server's URL.
    pub url: String,
}

/// A restartable server process and its temporary directory. `Drop` kills the process and removes the directory.
#[derive(Debug)]
pub(crate) struct Server {
    spec: &'static Spec,
    dir: PathBuf,
    start_timeout: Duration,
    /// `None` while the server is stopped.
    child: Option<Child>,
    sidecar: Option<Child>,
    /// `None` only after `detach` or during `Drop`.
    guard: Option<Guard>,
}

impl Server {
    /// Creates the directory, accessible only to its owner, and starts the watchdog. Does not start the server.
    pub(crate) fn new(spec: &'static Spec) -> Result<Self> {
        let dir = private_dir(spec.dir_prefix)?;
        let guard = Guard::new(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).map_err(|error| {
            ServiceError::with_context(&format!("can't set the permissions of {}", dir.display()), error)
        })?;
        Ok(Self { spec, dir, start_timeout: HANG_GUARD, child: None, sidecar: None, guard: Some(guard) })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The file that receives the server's standard output and standard error.
    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The server process, or `None` if it is stopped or has exited.
    pub(crate) fn process(&self) -> Option<Identity> {
        Identity::of(self.child.as_ref()?.id())
    }

    /// The process started by [`Self::spawn_sidecar`], if it is running.
    pub(crate) fn sidecar(&self) -> Option<Identity> {
        Identity::of(self.sidecar.as_ref()?.id())
    }

    /// Spawns a supporting process that keeps running across restarts of the server and is killed on `Drop`.
    pub(crate) fn spawn_sidecar(&mut self, command: &mut Command, log: &Path) -> Result<()> {
        self.sidecar = Some(self.spawn(command, log)?);
        Ok(())
    }

    /// Spawns the server and polls `is_ready`, which receives its PID, until it returns `true`.
    ///
    /// Fails if the server is already running, exits, or is not ready within the start timeout.
    pub(crate) fn start(&mut self, command: &mut Command, is_ready: impl Fn(u32) -> bool) -> Result<()> {
        if self.child.is_some() {
            return Err(ServiceError::new(format!("{} is already running", self.spec.name)));
        }
        let retry_on = self.spec.retry_on;
        let is_transient = |error: &ServiceError| retry_on.is_some_and(|text| error.to_string().contains(text));
        let deadline = Instant::now() + self.start_timeout;
        loop {
            match self.start_once(command, &is_ready) {
                Err(error) if is_transient(&error) && Instant::now() < deadline => std::thread::sleep(RETRY_PAUSE),
                result => return result,
            }
        }
    }

    /// Sends `signal` and waits for the server to exit. Does nothing if the server is already stopped.
    pub(crate) fn stop(&mut self, signal: &str) -> Result<()> {
        if let Some(process) = self.process() {
            process.signal(signal)?;
            process.wait_gone(HANG_GUARD)?;
        }
        let Some(mut child) = self.child.take() else { return Ok(()) };
        kill_and_reap(&mut child)
            .map_err(|error| ServiceError::with_context(&format!("can't wait for {}", self.spec.name), error))
    }

    /// Suspends the server with `SIGSTOP` and waits for all its threads to stop.
    pub(crate) fn pause(&self) -> Result<()> {
        self.running()?.pause()
    }

    pub(crate) fn resume(&self) -> Result<()> {
        self.signal("CONT")
    }

    /// Sends a signal without waiting for its effect. Fails if the server is not running.
    pub(crate) fn signal(&self, signal: &str) -> Result<()> {
        self.running()?.signal(signal)
    }

    /// Disables the cleanup, so that the server, its sidecar and its directory outlive this process.
    pub(crate) fn detach(mut self, url: String) -> Result<Detached> {
        let process = self.running()?;
        if let Some(guard) = self.guard.take() {
            guard.release()?;
        }
        // Forget the child processes; otherwise `Drop` would kill them.
        self.child = None;
        self.sidecar = None;
        Ok(Detached { process, dir: self.dir.clone(), url })
    }

    fn running(&self) -> Result<Identity> {
        self.process().ok_or_else(|| ServiceError::new(format!("{} is not running", self.spec.name)))
    }

    fn start_once(&mut self, command: &mut Command, is_ready: &impl Fn(u32) -> bool) -> Result<()> {
        let Spec { name, rotate_log, .. } = *self.spec;
        let log = self.log();
        if rotate_log && log.exists() {
            fs::rename(&log, self.dir.join("log.before"))
                .map_err(|error| ServiceError::with_context("can't rotate the log", error))?;
        }
        let mut child = self.spawn(command, &log)?;
        let mut exited = None;
        let ready = wait_until(self.start_timeout, || {
            exited = child.try_wait().ok().flatten();
            exited.is_some() || is_ready(child.id())
        });
        if let Some(status) = exited {
            return Err(ServiceError::new(format!("{name} exited during start-up ({status}): {}", log_tail(&log))));
        }
        // Keep the child even if it did not become ready in time, so that `Drop` reaps it.
        self.child = Some(child);
        if ready {
            return Ok(());
        }
        Err(ServiceError::new(format!("{name} was not ready within {:?}: {}", self.start_timeout, log_tail(&log))))
    }

    /// Spawns a process and registers it with the watchdog.
    fn spawn(&mut self, command: &mut Command, log: &Path) -> Result<Child> {
        let child = spawn_server(command, log)?;
        if let (Some(guard), Some(process)) = (self.guard.as_mut(), Identity::of(child.id())) {
            guard.watch_with_signal(&process, self.spec.drop_signal)?;
        }
        Ok(child)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Dropping the guard kills the processes and removes the directory. They still have to be reaped.
        drop(self.guard.take());
        for mut child in self.child.take().into_iter().chain(self.sidecar.take()) {
            if let Err(error) = kill_and_reap(&mut child) {
                eprintln!("can't wait for {}: {error}", self.spec.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPEC: Spec = Spec {
        name: "test server",
        dir_prefix: "outbox-server-test",
        rotate_log: true,
        retry_on: Some("busy"),
        drop_signal: "KILL",
    };

    /// A shell script that runs in the server's directory.
    fn script(server: &Server, text: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", text]).current_dir(server.dir());
        command
    }

    #[test]
    fn start_retries_only_transient_failures() {
        let mut server = Server::new(&SPEC).unwrap();
        let mut command = script(&server, "if [ -e tried ]; then echo fatal; else : > tried; echo busy; fi; exit 1");
        let error = server.start(&mut command, |_| false).unwrap_err().to_string();
        assert!(error.starts_with("test server exited during start-up") && error.ends_with("fatal"), "{error}");
        assert_eq!(fs::read_to_string(server.dir().join("log.before")).unwrap(), "busy\n");
    }

    #[test]
    fn drop_kills_a_server_that_never_became_ready_and_its_sidecar_process() {
        let mut server = Server::new(&SPEC).unwrap();
        server.start_timeout = Duration::ZERO;
        let (mut command, dir) = (script(&server, "exec tail -f /dev/null"), server.dir().to_owned());
        server.spawn_sidecar(&mut command, &dir.join("sidecar.log")).unwrap();
        let error = server.start(&mut command, |_| false).unwrap_err().to_string();
        assert!(error.contains("was not ready"), "{error}");
        let processes = [server.process().unwrap(), server.sidecar().unwrap()];
        drop(server);
        assert!(!processes.iter().any(Identity::is_alive));
        assert!(!dir.exists());
    }

    #[test]
    fn drop_kills_a_server_that_the_watchdog_missed() {
        let mut server = Server::new(&SPEC).unwrap();
        let _guard = server.guard.take();
        server.start(&mut script(&server, "exec tail -f /dev/null"), |_| true).unwrap();
        let process = server.process().unwrap();
        drop(server);
        assert!(!process.is_alive());
    }
}
