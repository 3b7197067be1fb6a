//! Downloads an emulator with npm or pip.

use std::path::PathBuf;
use std::process::Command;

use super::{Emulator, URL_VARIABLE};
use crate::cache::{make_base_dir, move_into_place, recreate_dir, remove, staging_path};
use crate::process::run;
use crate::{Result, ServiceError};

/// Downloads an emulator unless it is cached, and returns its directory.
///
/// # Errors
/// Fails if the package manager is not installed or the download fails.
pub fn install(emulator: Emulator, progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let target = make_base_dir()?.join(emulator.name());
    if emulator.is_in(&target) {
        return Ok(target);
    }
    let work = recreate_dir(&staging_path(&target))?;
    let (client, program, needs) = match emulator {
        Emulator::Fauxqs => ("npm", "npm", "Node.js 20 with npm"),
        Emulator::Ministack => ("pip", "python3", "python3 with pip"),
    };
    progress(&format!("{}: downloading with {client}", emulator.name()));
    let mut command = Command::new(program);
    match emulator {
        Emulator::Fauxqs => command
            .args(["install", "--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix"])
            .arg(&work)
            .arg(format!("fauxqs@{}", emulator.version())),
        Emulator::Ministack => command
            .args(["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check"])
            .args(["--root-user-action", "ignore", "--target"])
            .arg(&work)
            .arg(format!("ministack=={}", emulator.version())),
    };
    run(command.current_dir(&work)).map_err(|error| {
        let advice = format!("install {needs}, or set {URL_VARIABLE} to an SQS-compatible server");
        ServiceError::new(format!("{} could not be downloaded ({advice}): {error}", emulator.name()))
    })?;
    move_into_place(&work, &target)?;
    remove(&work)?;
    if emulator.is_in(&target) {
        return Ok(target);
    }
    Err(ServiceError::new(format!("{} has no emulator; the package layout may have changed", target.display())))
}
