//! Starts `outbox-relay run` as a child process and captures its output.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use outbox_fixtures::wait::{block_until, guard, until};
use tokio::runtime::Builder;

use crate::cli::binary::command;

/// The admin token of a relay that [`Running::start`] starts, unless the test sets a variable for it.
pub(crate) const TOKEN: &str = "operator-0123456789";

/// A running relay process whose output is streamed line by line. The process is killed on drop.
pub(crate) struct Running {
    pub(crate) child: Child,
    pub(crate) stdout: Receiver<String>,
    pub(crate) stderr: Receiver<String>,
}

impl Running {
    /// Starts a relay that cannot lose its lease to a slow machine. It still renews the lease every 5 s.
    pub(crate) fn start(directory: &Path, env: &[(&str, &str)]) -> Self {
        Self::start_with_lease(directory, env, "1h")
    }

    pub(crate) fn start_with_lease(directory: &Path, env: &[(&str, &str)], lease: &str) -> Self {
        let lease = format!("relay.lease={lease}");
        let args = ["run", "--set", "admin.listen=127.0.0.1:0", "--set", "log.format=json", "--set", &lease];
        let mut command = command(directory, &args, env);
        if !env.iter().any(|(name, _)| name.starts_with("OUTBOX__ADMIN__TOKEN")) {
            command.env("OUTBOX__ADMIN__TOKEN", TOKEN);
        }
        Self::spawn(command)
    }

    pub(crate) fn start_released(directory: &Path, env: &[(&str, &str)]) -> Self {
        Self::spawn(released(directory, "run --set admin.listen=off", env))
    }

    pub(crate) fn spawn(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::null()).spawn().unwrap();
        let stdout = lines(child.stdout.take().unwrap());
        let stderr = lines(child.stderr.take().unwrap());
        Self { child, stdout, stderr }
    }

    /// Waits for the next JSON log line that has this field.
    pub(crate) fn log_with(&self, field: &str) -> serde_json::Value {
        let deadline = Instant::now() + guard();
        loop {
            let line = self.stderr.recv_timeout(deadline - Instant::now()).unwrap();
            let line: serde_json::Value = serde_json::from_str(&line).unwrap();
            if !line[field].is_null() {
                return line;
            }
        }
    }

    pub(crate) fn signal(&self, name: &str) {
        let sent = Command::new("sh").args(["-c", &format!("kill {name} {}", self.child.id())]).status().unwrap();
        assert!(sent.success());
    }

    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        block_until("the relay exits", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may already have exited
        let _ = self.child.wait();
    }
}

/// Like `block_until`, but pauses longer between attempts, for a condition that starts a process.
#[track_caller]
pub(crate) fn block_until_command(what: &str, mut condition: impl FnMut() -> bool) {
    let runtime = Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(until(what, async || condition()));
}

/// The binary of an earlier release, which `cargo xtask compat` builds.
pub(crate) fn released(directory: &Path, args: &str, env: &[(&str, &str)]) -> Command {
    let mut command = Command::new(std::env::var_os("OUTBOX_RELEASED_BIN").unwrap());
    command.args(args.split(' ')).current_dir(directory).env_clear().envs(env.iter().copied());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Returns the lines that are not empty. The relay starts its output to a pipe with a line break.
pub(crate) fn lines(from: impl std::io::Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            if !line.is_empty() && sender.send(line).is_err() {
                break;
            }
        }
    });
    receiver
}
