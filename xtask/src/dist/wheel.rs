//! Packs the binary into a Python wheel with maturin, and checks that pip installs it.

use std::path::{Path, PathBuf};
use std::process::Command;

use outbox_services::install;

use super::build::Build;
use super::components::{self, Component};
use super::{archive, build_dir, files, output_dir};
use crate::cargo::{execute, in_workspace, output};
use crate::{Outcome, error_text, progress};

pub(super) fn has_pip() -> bool {
    output(pip().arg("--version")).is_ok()
}

/// Writes the wheel of a finished build and its checksum. Returns the wheel's path.
pub(super) fn pack(build: &Build, components: &[Component]) -> Outcome<PathBuf> {
    let project = build_dir().join("wheel");
    files::empty_dir(&project)?;
    files::write(&project.join("pyproject.toml"), include_str!("pyproject.toml"))?;
    components::write_licences(&project, components)?;

    let maturin = install::maturin(&progress).map_err(error_text)?;
    let mut maturin = in_workspace(Command::new(maturin), &["build", "--out", "out"]);
    execute(build.configure(&mut maturin).current_dir(&project))?;

    // maturin chooses the name, which says what the binary needs from the system.
    let out = project.join("out");
    let name = files::names_in(&out)?.pop().ok_or("maturin wrote no wheel")?;
    files::copy_into(&output_dir(), &out.join(&name))?;
    files::write_checksums(&output_dir(), &name, &[&name])?;
    Ok(output_dir().join(name))
}

/// Checks that pip installs a working command, and that it is the binary in the archive.
pub(super) fn check(wheel: &Path, archive: &Path) -> Outcome {
    let target = build_dir().join("wheel/installed");
    output(pip().args(["install", "--no-index", "--target"]).arg(&target).arg(wheel))?;

    let installed = target.join("bin/outbox-relay");
    output(Command::new(&installed).arg("--version"))?;

    let unpacked = build_dir().join("wheel/unpacked");
    files::empty_dir(&unpacked)?;
    archive::unpack(archive, &unpacked)?;
    output(Command::new("cmp").arg(&installed).arg(unpacked.join("outbox-relay")))?;
    println!("pip installs the archive's binary from {}", wheel.display());
    Ok(())
}

fn pip() -> Command {
    let mut python = Command::new("python3");
    python.args(["-m", "pip"]);
    python
}
