//! Runs commands and collects their output for error messages.

use std::fs;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use crate::{Result, ServiceError};

/// Searches the `PATH` for a program.
pub(crate) fn on_path(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Runs a command to completion and returns its output.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error. The message includes the end of its output.
pub fn run(command: &mut Command) -> Result<Output> {
    let label = format!("{:?}", command.get_program());
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| ServiceError::with_context(&format!("can't start {label}"), error))?;
    if output.status.success() {
        return Ok(output);
    }
    let mut printed = String::from_utf8_lossy(&output.stdout).into_owned();
    printed.push_str(&String::from_utf8_lossy(&output.stderr));
    Err(ServiceError::new(format!("{label} failed ({}): {}", output.status, tail(&printed, 1500))))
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
}
