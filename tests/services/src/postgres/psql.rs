//! Runs SQL with `psql`. This avoids a driver dependency and lets tests act as a producer that uses plain SQL.

use std::path::Path;
use std::process::Command;

use crate::Result;
use crate::process::run;

/// Runs `sql` in the database at `url` and returns the unaligned rows.
pub(super) fn execute(program: &Path, url: &str, sql: &str) -> Result<String> {
    let mut command = Command::new(program);
    command.args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", url, "-c", sql]);
    let output = run(command.env("PGCONNECT_TIMEOUT", "10").current_dir("/"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}
