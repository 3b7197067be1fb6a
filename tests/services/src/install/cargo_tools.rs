//! Pinned Cargo subcommands.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::cache::{make_base_dir, remove};
use crate::packages::conda;
use crate::process::{on_path, run_within};
use crate::{Result, ServiceError};

/// The largest tool takes about 20 minutes to build on two cores.
const BUILD_TIMEOUT: Duration = Duration::from_secs(60 * 60);

const VERSIONS: [(&str, &str); 3] = [("deny", "0.19.0"), ("fuzz", "0.13.2"), ("nextest", "0.9.132")];

/// Returns `cargo-nextest`, as [`cargo_tool`] does.
///
/// # Errors
/// Fails if it can neither be downloaded with `micromamba` nor built with `cargo install`.
pub fn nextest(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    cargo_tool("nextest", progress)
}

/// Returns a Cargo subcommand's program from the `PATH`, or installs the pinned version into the project's cache.
///
/// # Errors
/// Fails if no version is pinned, or if it can neither be downloaded with `micromamba` nor built with `cargo install`.
pub fn cargo_tool(subcommand: &str, progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let name = format!("cargo-{subcommand}");
    if let Some(installed) = on_path(&name) {
        return Ok(installed);
    }
    let pinned = VERSIONS.iter().find(|(pinned, _)| *pinned == subcommand);
    let (_, version) = pinned.ok_or_else(|| ServiceError::new(format!("{name} has no pinned version")))?;
    let target = make_base_dir()?.join(format!("{subcommand}-{}", version.replace('.', "-")));
    let program = target.join("bin").join(&name);
    if program.is_file() {
        return Ok(program);
    }
    progress(&format!("{name} {version}: downloading with micromamba"));
    if let Err(error) = conda(&[&format!("{name}={version}")], &target) {
        progress(&format!("{name}: {error}\n{name}: building it from source, which can take 20 minutes"));
        // Cargo's default is a new temporary directory, so a build that timed out would start from nothing.
        let build_dir = target.with_extension("build");
        let mut build = Command::new("cargo");
        build.args(["install", &name, "--locked", "--debug", "--version", version, "--root"]).arg(&target);
        build.arg("--target-dir").arg(&build_dir);
        run_within(BUILD_TIMEOUT, build.env("CARGO_PROFILE_DEV_DEBUG", "false")).map_err(|error| {
            ServiceError::with_context(
                &format!("cannot install {name} (run again to resume, or put it on the PATH)"),
                error,
            )
        })?;
        remove(&build_dir)?;
    }
    Ok(program)
}
