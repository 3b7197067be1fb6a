//! Locates installed programs.

use std::fs;
use std::path::{Path, PathBuf};

/// Homebrew's prefixes on Apple silicon and Intel Macs.
const HOMEBREW_PREFIXES: [&str; 2] = ["/opt/homebrew", "/usr/local"];

/// Searches the `PATH` for a program.
pub(crate) fn on_path(program: &str) -> Option<PathBuf> {
    path_dirs().into_iter().map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Lists the copies of a program on the `PATH`, and then in server directories that the `PATH` often omits.
pub(crate) fn installed(program: &str) -> impl Iterator<Item = PathBuf> {
    let dirs = path_dirs().into_iter().chain(homebrew("bin")).chain(homebrew("sbin")).chain(["/usr/sbin".into()]);
    dirs.map(move |dir| dir.join(program)).filter(|file| file.is_file())
}

/// Resolves a relative path against each of Homebrew's prefixes. The results may not exist.
pub(crate) fn homebrew(path: &str) -> impl Iterator<Item = PathBuf> {
    let configured = std::env::var_os("HOMEBREW_PREFIX").map(PathBuf::from);
    configured.into_iter().chain(HOMEBREW_PREFIXES.map(PathBuf::from)).map(move |prefix| prefix.join(path))
}

/// Lists the entries of a directory, or none if it cannot be read.
pub(crate) fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn path_dirs() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect()
}
