//! Installs packages from conda-forge.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::{move_into_place, on_path, remove, staging_path};
use crate::process::run;
use crate::{Result, ServiceError};

/// Installs packages and their dependencies. Their executables are placed in `bin` under `target`.
///
/// # Errors
/// Fails if `micromamba` is not installed or the packages are unavailable for this platform.
pub(super) fn install(packages: &[&str], target: &Path) -> Result<()> {
    let client = on_path("micromamba").ok_or_else(|| ServiceError::new("`micromamba` is not on the PATH"))?;
    // Installed files embed their absolute path and cannot be moved, so a symlink publishes them atomically.
    let (home, link) = (target.with_extension(format!("home-{}", std::process::id())), staging_path(target));
    remove(&home)?;
    run(Command::new(client)
        .args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"])
        .arg(&home)
        .args(packages))?;
    symlink(&home, &link)
        .map_err(|error| ServiceError::with_context("can't create a symlink to the installation", error))?;
    move_into_place(&link, target)
}
