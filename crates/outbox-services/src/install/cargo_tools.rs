//! Pinned Cargo subcommands.

use std::path::PathBuf;
use std::process::Command;

use crate::cache::make_base_dir;
use crate::packages::conda;
use crate::process::{on_path, run};
use crate::{Result, ServiceError};

const NEXTEST_VERSION: &str = "0.9.132";

/// Must support the toolchain's rustdoc JSON format, which is version 57 in Rust 1.95.
const SEMVER_CHECKS_VERSION: &str = "0.51.0";

/// Returns `cargo-nextest` from the `PATH`, or installs the pinned version into the project's cache.
///
/// # Errors
/// Fails if it can neither be downloaded with `micromamba` nor built with `cargo install`.
pub fn nextest(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    install("nextest", NEXTEST_VERSION, progress)
}

/// Returns `cargo-semver-checks` from the `PATH`, or installs the pinned version into the project's cache.
///
/// # Errors
/// Fails if it can neither be downloaded with `micromamba` nor built with `cargo install`.
pub fn semver_checks(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    install("semver-checks", SEMVER_CHECKS_VERSION, progress)
}

fn install(subcommand: &str, version: &str, progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let name = format!("cargo-{subcommand}");
    if let Some(installed) = on_path(&name) {
        return Ok(installed);
    }
    let target = make_base_dir()?.join(format!("{subcommand}-{}", version.replace('.', "-")));
    let program = target.join("bin").join(&name);
    if program.is_file() {
        return Ok(program);
    }
    progress(&format!("{name} {version}: downloading with micromamba"));
    if let Err(error) = conda(&[&format!("{name}={version}")], &target) {
        progress(&format!("{name}: {error}; building it from source, which takes a few minutes"));
        let mut build = Command::new("cargo");
        build.args(["install", &name, "--locked", "--debug", "--version", version, "--root"]).arg(&target);
        run(build.env("CARGO_PROFILE_DEV_DEBUG", "false")).map_err(|error| {
            ServiceError::with_context(&format!("cannot install {name} (put it on the PATH)"), error)
        })?;
    }
    Ok(program)
}
