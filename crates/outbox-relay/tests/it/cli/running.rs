//! Starts `outbox-relay run` as a child process and captures its output.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use outbox_testkit::services::process::wait_until;

use crate::cli::binary::command;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A running relay process whose output is streamed line by line. The process is killed on drop.
pub(crate) struct Running {
    pub(crate) child: Child,
    pub(crate) stdout: Receiver<String>,
    pub(crate) stderr: Receiver<String>,
}

impl Running {
    pub(crate) fn start(directory: &Path, env: &[(&str, &str)]) -> Self {
        let args = ["run", "--set", "admin.listen=127.0.0.1:0", "--set", "log.format=json", "--set", "relay.lease=3s"];
        Self::spawn(command(directory, &args, env))
    }

    pub(crate) fn start_released(directory: &Path, env: &[(&str, &str)]) -> Self {
        Self::spawn(released(directory, "run --set admin.listen=off --set relay.lease=3s", env))
    }

    pub(crate) fn spawn(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::null()).spawn().unwrap();
        let stdout = lines(child.stdout.take().unwrap());
        let stderr = lines(child.stderr.take().unwrap());
        Self { child, stdout, stderr }
    }

    /// Waits for the next JSON log line that has this field.
    pub(crate) fn log_with(&self, field: &str) -> serde_json::Value {
        let deadline = Instant::now() + TIMEOUT;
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
        assert!(wait_until(TIMEOUT, || self.child.try_wait().unwrap().is_some()), "the relay did not exit");
        self.child.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may already have exited
        let _ = self.child.wait();
    }
}

/// The binary of an earlier release, which `cargo xtask compat` builds.
pub(crate) fn released(directory: &Path, args: &str, env: &[(&str, &str)]) -> Command {
    let mut command = Command::new(std::env::var_os("OUTBOX_RELEASED_BIN").unwrap());
    command.args(args.split(' ')).current_dir(directory).env_clear().envs(env.iter().copied());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub(crate) fn lines(from: impl std::io::Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                break;
            }
        }
    });
    receiver
}
