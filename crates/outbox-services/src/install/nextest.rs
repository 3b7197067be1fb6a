//! The pinned test runner.

use std::path::PathBuf;
use std::process::Command;

use crate::cache::make_base_dir;
use crate::packages::conda;
use crate::process::{on_path, run};
use crate::{Result, ServiceError};

const VERSION: &str = "0.9.132";

/// Returns `cargo-nextest` from the `PATH`, or installs the pinned version into the project's cache.
///
/// # Errors
/// Fails if it can neither be downloaded with `micromamba` nor built with `cargo install`.
pub fn nextest(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    if let Some(installed) = on_path("cargo-nextest") {
        return Ok(installed);
    }
    let target = make_base_dir()?.join(format!("nextest-{}", VERSION.replace('.', "-")));
    let program = target.join("bin/cargo-nextest");
    if program.is_file() {
        return Ok(program);
    }
    progress(&format!("cargo-nextest {VERSION}: downloading with micromamba"));
    if let Err(error) = conda(&[&format!("cargo-nextest={VERSION}")], &target) {
        progress(&format!("cargo-nextest: {error}; building it from source, which takes a few minutes"));
        let arguments = ["install", "cargo-nextest", "--locked", "--debug", "--version", VERSION, "--root"];
        run(Command::new("cargo").args(arguments).arg(&target)).map_err(|error| {
            ServiceError::with_context(
                "cannot install cargo-nextest (put it on the PATH, or install micromamba)",
                error,
            )
        })?;
    }
    Ok(program)
}
