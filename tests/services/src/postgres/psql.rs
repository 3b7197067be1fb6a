//! Runs SQL with `psql`. This avoids a driver dependency and lets tests act as a producer that uses plain SQL.

use std::path::Path;
use std::process::Command;

use crate::Result;
use crate::process::{HANG_GUARD, run};

/// Runs `sql` in the database at `url` and returns the unaligned rows.
pub(super) fn execute(program: &Path, url: &str, sql: &str) -> Result<String> {
    let output = run(command(program, url).args(["-c", sql]))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Returns a command that prints only unaligned rows, and exits at the first error.
pub(super) fn command(program: &Path, url: &str) -> Command {
    let mut command = Command::new(program);
    command.args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", url]);
    command.env("PGCONNECT_TIMEOUT", HANG_GUARD.as_secs().to_string()).current_dir("/");
    command
}
