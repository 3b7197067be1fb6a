//! Identifies a process and sends signals to it.

use std::time::Duration;

use super::command::send_signal;
use super::table::Table;
use super::wait::{HANG_GUARD, wait_until};
use crate::{Result, ServiceError};

/// Identifies a process by PID and start time, so that a reused PID is not mistaken for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The process ID.
    pub pid: u32,
    /// The kernel's start time of the process, in a format that depends on the platform.
    pub started: String,
}

impl Identity {
    /// Returns the identity of a running process, or `None` if the PID is unused or belongs to a zombie.
    #[must_use]
    pub fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, started: Table::preferred().start_time(pid)? })
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        Table::source_of(&self.started).start_time(self.pid).as_ref() == Some(&self.started)
    }

    /// Sends a signal, such as `KILL`, `TERM` or `STOP`. Does nothing if the process has exited.
    ///
    /// # Errors
    /// Fails if the process is running and cannot be signalled.
    pub fn signal(&self, signal: &str) -> Result<()> {
        if !self.is_alive() {
            return Ok(());
        }
        let sent = send_signal(self.pid, signal);
        if sent.is_err() && !self.is_alive() {
            return Ok(());
        }
        sent
    }

    /// Suspends the process with `SIGSTOP` and waits for all its threads to stop. Its connections stay open.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled or does not stop.
    pub fn pause(&self) -> Result<()> {
        self.signal("STOP")?;
        if wait_until(HANG_GUARD, || Table::source_of(&self.started).is_suspended(self.pid)) {
            return Ok(());
        }
        Err(ServiceError::new(format!("process {} has not stopped after {HANG_GUARD:?}", self.pid)))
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

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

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
}
