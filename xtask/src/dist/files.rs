//! The file operations of packaging, with errors that name the file.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::Outcome;
use crate::cargo::output;

/// Creates a directory, without the files of an earlier run.
pub(super) fn empty_dir(dir: &Path) -> Outcome {
    let failed = |error| format!("can't create {}: {error}", dir.display());
    if dir.exists() {
        fs::remove_dir_all(dir).map_err(failed)?;
    }
    fs::create_dir_all(dir).map_err(failed)
}

pub(super) fn read(file: &Path) -> Outcome<String> {
    fs::read_to_string(file).map_err(|error| format!("can't read {}: {error}", file.display()))
}

pub(super) fn write(file: &Path, text: &str) -> Outcome {
    fs::write(file, text).map_err(|error| format!("can't write {}: {error}", file.display()))
}

/// Copies a file into a directory, which is created if it is missing.
pub(super) fn copy_into(dir: &Path, file: &Path) -> Outcome {
    let failed = |error| format!("can't copy {} to {}: {error}", file.display(), dir.display());
    fs::create_dir_all(dir).map_err(failed)?;
    fs::copy(file, dir.join(file.file_name().unwrap_or_default())).map(drop).map_err(failed)
}

/// Lists the names of a directory's files.
pub(super) fn names_in(dir: &Path) -> Outcome<Vec<String>> {
    let failed = |error| format!("can't read {}: {error}", dir.display());
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.path().is_file() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// Writes `NAME.sha256` for these files in `dir`.
pub(super) fn write_checksums(dir: &Path, name: &str, files: &[&str]) -> Outcome {
    let mut command = Command::new(if cfg!(target_os = "macos") { "shasum" } else { "sha256sum" });
    if cfg!(target_os = "macos") {
        command.args(["-a", "256"]);
    }

    let sums = output(command.args(files).current_dir(dir))?;
    write(&dir.join(format!("{name}.sha256")), &sums)
}
