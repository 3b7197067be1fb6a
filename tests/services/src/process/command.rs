//! Runs commands and collects their output for error messages.

use std::fs;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::{Result, ServiceError};

/// Long enough for a large download on a slow connection.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Runs a command to completion and captures its standard output and standard error.
///
/// # Errors
/// Fails if the command cannot be started, runs for more than 15 minutes, or exits with an error. In the last case, the
/// message includes the end of its output.
pub fn run(command: &mut Command) -> Result<Output> {
    run_within(COMMAND_TIMEOUT, command)
}

/// Like [`run`], but kills the command after `limit`.
pub(crate) fn run_within(limit: Duration, command: &mut Command) -> Result<Output> {
    let label = format!("{:?}", command.get_program());
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.map_err(|error| ServiceError::with_context(&format!("can't start {label}"), error))?;
    let pid = child.id();
    let (sender, finished) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let Ok(output) = finished.recv_timeout(limit) else {
        // The thread reaps the child last, so the PID has not been reused.
        send_signal(pid, "KILL")?;
        return Err(ServiceError::new(format!("{label} did not finish within {limit:?}")));
    };
    let output = output.map_err(|error| ServiceError::with_context(&format!("can't wait for {label}"), error))?;
    if output.status.success() {
        return Ok(output);
    }
    let mut printed = String::from_utf8_lossy(&output.stdout).into_owned();
    printed.push_str(&String::from_utf8_lossy(&output.stderr));
    Err(ServiceError::new(format!("{label} failed ({}): {}", output.status, tail(&printed, 1500))))
}

/// Uses the shell builtin: `std` cannot send arbitrary signals, and a `kill` executable may not be installed.
pub(super) fn send_signal(pid: u32, signal: &str) -> Result<()> {
    let operation = format!("can't send {signal} to process {pid}");
    match Command::new("sh").arg("-c").arg(format!("kill -{signal} {pid}")).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(ServiceError::with_context(&operation, String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(ServiceError::with_context(&operation, error)),
    }
}

/// Spawns a server with its output appended to `log`. The server gets its own process group, so that Ctrl-C interrupts
/// only the test run.
pub(crate) fn spawn_server(command: &mut Command, log: &Path) -> Result<Child> {
    let label = format!("can't start {:?}", command.get_program());
    let out = fs::OpenOptions::new().create(true).append(true).open(log);
    let out = out.map_err(|error| ServiceError::with_context(&label, error))?;
    let err = out.try_clone().map_err(|error| ServiceError::with_context(&label, error))?;
    command
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .process_group(0)
        .spawn()
        .map_err(|error| ServiceError::with_context(&label, error))
}

/// Returns the end of a log file, for use in an error message.
pub(crate) fn log_tail(log: &Path) -> String {
    let mut text = String::new();
    match fs::File::open(log).and_then(|mut file| file.read_to_string(&mut text)) {
        Ok(_) => tail(&text, 1500).to_owned(),
        Err(error) => format!("(can't read the log {}: {error})", log.display()),
    }
}

/// Returns at most the last `limit` bytes of `text`, starting at a character boundary.
#[must_use]
pub(crate) fn tail(text: &str, limit: usize) -> &str {
    let mut from = text.len().saturating_sub(limit);
    while !text.is_char_boundary(from) {
        from += 1;
    }
    text[from..].trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_of_a_string_never_starts_inside_a_multibyte_character() {
        assert_eq!(tail("aé", 1), "");
        assert_eq!(tail("aé", 2), "é");
        assert_eq!(tail(" ab ", 10), "ab");
    }

    #[test]
    fn command_that_never_exits_times_out() {
        let result = run_within(Duration::from_millis(10), Command::new("tail").args(["-f", "/dev/null"]));
        assert_eq!(result.unwrap_err().to_string(), r#""tail" did not finish within 10ms"#);
    }
}
